"""AWS profiles, credentials, regions and endpoints, tested against a server on loopback."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from edgecache.common.extras import install_command
from edgecache.common.objectstore.aws import load_s3_options
from edgecache.common.objectstore.base import ObjectStore, ObjectStoreError, RequestRejected
from edgecache.common.objectstore.factory import open_object_store
from edgecache.protocol.errors import InvalidValue

from tests.common.objectstore.s3 import S3

KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


@pytest.fixture
def without_keys(s3: S3, monkeypatch: pytest.MonkeyPatch) -> S3:
    """Unset the keys, as on a device that was set up only with `aws configure`."""
    for name in KEYS:
        monkeypatch.delenv(name)
    return s3


def open_store() -> ObjectStore:
    return open_object_store("s3://bucket/prefix")


def credentials(directory: Path, profile: str, key_id: str, *more: str) -> None:
    lines = [f"[{profile}]", f"aws_access_key_id = {key_id}", "aws_secret_access_key = secret", *more]
    (directory / "credentials").write_text("\n".join(lines))


@pytest.mark.parametrize("name", ["AWS_PROFILE", "AWS_DEFAULT_PROFILE", None])
async def test_keys_region_and_endpoint_of_a_profile_are_used(
    without_keys: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str | None
) -> None:
    profile = "robots" if name is not None else "default"
    if name is not None:
        monkeypatch.setenv(name, profile)
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    credentials(tmp_path, profile, "AKPROFILE")
    section = f"profile {profile}" if name is not None else profile
    settings = f"region = eu-west-1\nservices = house\n[services house]\ns3 =\n  endpoint_url = {without_keys.url}\n"
    (tmp_path / "config").write_text(f"[{section}]\n{settings}")
    without_keys.key_ids, without_keys.region = {"AKPROFILE"}, "eu-west-1"
    await open_store().put("a", b"features")
    assert without_keys.held == {"prefix/a": b"features"}


async def test_environment_keys_override_profile(s3: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    credentials(tmp_path, "robots", "AKPROFILE")
    monkeypatch.setenv("AWS_PROFILE", "robots")
    await open_store().put("a", b"features")
    assert s3.names() == ["prefix/a"]


async def test_empty_variable_counts_as_unset(
    without_keys: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in (*KEYS, "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_PROFILE"):
        monkeypatch.setenv(name, "")
    credentials(tmp_path, "default", "AKIDEVICE")
    await open_store().put("a", b"features")
    assert without_keys.tokens == {None}


def test_a_token_that_is_renewed_in_the_file_is_used(without_keys: S3, tmp_path: Path) -> None:
    credentials(tmp_path, "default", "AKFIRST", "aws_session_token = first")
    _, provider = load_s3_options(os.environ)
    assert provider is not None
    assert provider()["token"] == "first"
    credentials(tmp_path, "default", "AKSECOND", "aws_session_token = second")
    assert (provider()["access_key_id"], provider()["token"]) == ("AKSECOND", "second")


async def test_credential_process_is_delegated_to_boto3(
    without_keys: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("boto3")
    monkeypatch.setenv("AWS_PROFILE", "signed-in")
    credentials = {"Version": 1, "AccessKeyId": "AKPROGRAM", "SecretAccessKey": "secret", "SessionToken": "token"}
    (tmp_path / "credentials.json").write_text(json.dumps(credentials))
    (tmp_path / "config").write_text(f"[profile signed-in]\ncredential_process = cat {tmp_path}/credentials.json\n")
    without_keys.key_ids = {"AKPROGRAM"}
    await open_store().put("a", b"features")
    assert without_keys.tokens == {"token"}


async def test_sign_in_failure_is_reported_on_one_line(
    without_keys: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("boto3")
    monkeypatch.setenv("AWS_PROFILE", "signed-in")
    (tmp_path / "config").write_text("[profile signed-in]\ncredential_process = false\n")
    with pytest.raises(RequestRejected, match="no credentials: ") as raised:
        await open_store().put("a", b"features")
    assert "\n" not in str(raised.value)


def test_missing_boto3_is_reported(
    without_keys: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "boto3", None)
    (tmp_path / "config").write_text("[default]\nsso_session = home\n[profile other]\nrole_arn = arn\n")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "false")
    assert load_s3_options(os.environ) == ({}, None)  # The machine may have an instance role.
    assert install_command("aws") in caplog.text
    monkeypatch.setenv("AWS_PROFILE", "other")
    with pytest.raises(InvalidValue, match=r"pip install .*boto3"):
        open_store()


def test_missing_profile_or_credentials_are_rejected(
    without_keys: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(InvalidValue, match="no credentials for S3: set AWS_ACCESS_KEY_ID"):
        open_store()
    monkeypatch.setenv("AWS_PROFILE", "nobody")
    with pytest.raises(InvalidValue, match=f"no profile 'nobody' in {tmp_path}/config or"):
        open_store()


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("AWS_ENDPOINT_URL", "nas:9000", "AWS_ENDPOINT_URL: 'nas:9000': expected http:// or https://"),
        ("AWS_SECRET_ACCESS_KEY", "secret\r", "AWS_SECRET_ACCESS_KEY contains non-ASCII or control characters"),
    ],
)
def test_malformed_variable_is_reported(
    s3: S3, monkeypatch: pytest.MonkeyPatch, name: str, value: str, reason: str
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(InvalidValue, match=reason) as raised:
        open_store()
    assert "secret" not in str(raised.value)


async def test_region_redirect_is_followed(s3: S3, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    s3.region = "eu-central-1"
    objects = open_store()
    await objects.put("packs/a/b", b"features")
    assert [name async for name, _, _ in objects.list("packs/a/")] == ["packs/a/b"]
    assert [name async for name, _, _ in open_store().list("packs/a/")] == ["packs/a/b"]
    assert caplog.text.count("set AWS_REGION=eu-central-1 to save a request") == 2


async def test_a_bucket_in_an_unknown_region_is_an_error(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    s3.region = ""
    with pytest.raises(ObjectStoreError, match="another region: set AWS_REGION"):
        await open_store().put("a", b"features")
