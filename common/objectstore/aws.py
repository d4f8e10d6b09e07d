"""Settings for Amazon S3 that the library lacks: the profiles in ~/.aws, and the region that a bucket is in.

The library (obstore) itself reads all settings in the environment: keys, endpoint, region, roles of containers and of
the machine. It knows no profiles. This module reads a profile that has keys, and leaves one that signs in (SSO), takes
on a role or runs a program for its keys to boto3.
"""

from __future__ import annotations

import configparser
import logging
import os
import re
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue

if TYPE_CHECKING:
    from obstore.store import S3Config, S3Credential

PROFILE_USUAL = "default"
# The library asks for new credentials when theirs have less than 5 min left. So it uses each for 5 min, and then gets
# what some tool has renewed in the file by now, or boto3 by SSO (15 min before its end).
CREDENTIALS_LAST_S = 600
REGION_TIMEOUT_S = 5.0

_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ROLES = ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI")
_ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_REGIONS = ("AWS_REGION", "AWS_DEFAULT_REGION")
_AMAZON = "https://s3.us-east-1.amazonaws.com"  # knows the region of every bucket
# A profile with one of these needs more than keys.
_SIGNS_IN = ("role_arn", "sso_session", "sso_start_url", "credential_process", "login_session")

_log = logging.getLogger(__name__)


def s3_options(environment: Mapping[str, str]) -> tuple[S3Config, Callable[[], S3Credential] | None]:
    """The library's settings beside the environment, and a source of credentials; None if the library has its own.

    A profile counts if AWS_PROFILE names it, or if it is the default one and the environment has no credentials.
    InvalidValue if there can be none.
    """
    _check(environment)
    has_keys = any(map(environment.get, _KEYS)) or _is_true(environment, "AWS_SKIP_SIGNATURE")
    has_any = has_keys or any(map(environment.get, _ROLES))
    named = environment.get("AWS_PROFILE") or environment.get("AWS_DEFAULT_PROFILE")
    if named is None and has_any:
        return {}, None
    profile = _profile(environment, named or PROFILE_USUAL)
    if named is not None and not profile and not has_any:
        raise InvalidValue(f"AWS_PROFILE: no profile {named[:80]!a} in {' or '.join(map(str, _files(environment)))}")
    provider = None if has_keys else _provider(environment, profile, named)
    if not has_any and provider is None and _is_true(environment, "AWS_EC2_METADATA_DISABLED"):
        raise InvalidValue("no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE")
    return _place(environment, profile) if named is not None or provider is not None else {}, provider


def region_of(bucket: str, endpoint: str | None, environment: Mapping[str, str]) -> str | None:
    """The region of `bucket`, which S3 gives to anybody who asks; None if it does not. Blocks.

    `endpoint` is that of a profile; None means the environment's, or Amazon's own.
    """
    endpoint = endpoint or next(filter(None, map(environment.get, _ENDPOINTS)), _AMAZON)
    request = urllib.request.Request(f"{endpoint.rstrip('/')}/{bucket}", method="HEAD")
    try:
        trusted = ssl.create_default_context(cafile=environment.get("AWS_CA_BUNDLE"))
        with urllib.request.urlopen(request, timeout=REGION_TIMEOUT_S, context=trusted) as answer:
            headers = answer.headers
    except urllib.error.HTTPError as error:  # as expected, since the request is not signed
        headers = error.headers
    except (OSError, ValueError):
        return None
    region: str | None = headers.get("x-amz-bucket-region")
    return region


# -- profiles ---------------------------------------------------------------------------------------------------------


class _KeysInFile:
    """Reads the keys of a profile from its file at each call."""

    def __init__(self, environment: Mapping[str, str], name: str) -> None:
        self._environment = environment
        self._name = name

    def __call__(self) -> S3Credential:
        profile = _profile(self._environment, self._name)
        if not _has_keys(profile):
            raise ValueError(f"profile {self._name} has no keys any more")
        return {
            "access_key_id": profile["aws_access_key_id"],
            "secret_access_key": profile["aws_secret_access_key"],
            "token": profile.get("aws_session_token"),
            "expires_at": datetime.now(UTC) + timedelta(seconds=CREDENTIALS_LAST_S),
        }


class _BySession:
    """Gets a profile's credentials from boto3, which signs in at the first call: the network may come later."""

    def __init__(self, name: str) -> None:
        """ModuleNotFoundError without boto3."""
        import boto3
        from obstore.auth import boto3 as by_boto3

        self._begin = partial(boto3.Session, profile_name=name)
        self._provider_of = partial(by_boto3.Boto3CredentialProvider, ttl=timedelta(seconds=CREDENTIALS_LAST_S))
        self._provider: Callable[[], S3Credential] | None = None

    def __call__(self) -> S3Credential:
        self._provider = self._provider or self._provider_of(self._begin())
        return self._provider()


def _provider(
    environment: Mapping[str, str], profile: Mapping[str, str], named: str | None
) -> Callable[[], S3Credential] | None:
    name = named or PROFILE_USUAL
    if not any(key in profile for key in _SIGNS_IN):
        return _KeysInFile(environment, name) if _has_keys(profile) else None
    try:
        return _BySession(name)
    except ModuleNotFoundError:
        missing = f"AWS profile {name!a} takes more than keys, and boto3 is not installed: pip install 'edgecache[aws]'"
        if named is not None:
            raise InvalidValue(missing) from None
        _log.warning("%s; trying this machine's role instead", missing)
        return None


def _has_keys(profile: Mapping[str, str]) -> bool:
    return bool(profile.get("aws_access_key_id") and profile.get("aws_secret_access_key"))


def _place(environment: Mapping[str, str], profile: Mapping[str, str]) -> S3Config:
    """The region and endpoint of a profile, unless the environment has others."""
    config: S3Config = {}
    if "region" in profile and not any(map(environment.get, _REGIONS)):
        config["region"] = profile["region"]
    is_ignored = _is_true(environment, "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
    if "endpoint_url" in profile and not is_ignored and not any(map(environment.get, _ENDPOINTS)):
        config["endpoint"] = _checked_endpoint("endpoint_url", profile["endpoint_url"])
    return config


def _check(environment: Mapping[str, str]) -> None:
    """InvalidValue for a setting that would make the library fail in each request."""
    for name in filter(environment.get, _ENDPOINTS):
        _checked_endpoint(name, environment[name])
    for name in filter(environment.get, (*_KEYS, "AWS_SESSION_TOKEN", *_REGIONS)):
        if not (environment[name].isascii() and environment[name].isprintable()):  # not shown: it may be a secret
            raise InvalidValue(f"{name} has characters that cannot belong to it, such as another system's line ends")


def _checked_endpoint(name: str, url: str) -> str:
    if re.fullmatch(r"(?i)https?://[\x21-\x7e]+", url) is None:
        raise InvalidValue(f"{name}: {url[:80]!a}: expected http:// or https:// and the address of the store")
    return url


def _files(environment: Mapping[str, str]) -> tuple[Path, Path]:
    """The file with the settings of all profiles, and the file with their keys."""
    return (
        Path(os.path.expanduser(environment.get("AWS_CONFIG_FILE") or "~/.aws/config")),
        Path(os.path.expanduser(environment.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials")),
    )


def _profile(environment: Mapping[str, str], name: str) -> dict[str, str]:
    """All settings of a profile, from both files; those beside the keys win. Empty if neither file has the profile."""
    settings, keys = map(_read, _files(environment))
    profile = settings.get(f"profile {name}") or (settings.get(name) if name == PROFILE_USUAL else None) or {}
    own_service = settings.get(f"services {profile.get('services')}", {}).get("s3", "")
    for line in own_service.splitlines():  # indented below `s3 =`
        key, _, value = line.partition("=")
        if key.strip() == "endpoint_url":
            profile = {**profile, "endpoint_url": value.strip()}
    return {**profile, **keys.get(name, {})}


def _read(path: Path) -> dict[str, dict[str, str]]:
    parser = configparser.RawConfigParser(strict=False, default_section="")
    try:
        parser.read_string(path.read_text())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, configparser.Error) as error:
        _log.warning("%s cannot be read: %s", path, str(error).partition("\n")[0])
        return {}
    return {section: dict(parser[section]) for section in parser.sections()}


def _is_true(environment: Mapping[str, str], name: str) -> bool:
    return environment.get(name, "").lower() in ("true", "1")
