"""AWS profile support and bucket region discovery, which obstore lacks.

obstore reads keys, endpoints, regions and container or instance roles from the environment, but ignores ~/.aws. This
module reads profiles with static keys and delegates those that use SSO, an assumed role or a credential process to
boto3.
"""

from __future__ import annotations

import configparser
import logging
import os
import re
import ssl
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta, timezone
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue
from ..extras import install_command

if TYPE_CHECKING:
    from obstore.store import S3Config, S3Credential

DEFAULT_PROFILE = "default"
# obstore refreshes credentials that expire within 5 minutes, so this TTL causes a refresh every 5 minutes. That picks
# up keys rotated in the file and SSO credentials, which boto3 renews 15 minutes before they expire.
CREDENTIALS_TTL_S = 600
REGION_TIMEOUT_S = 5.0

_KEY_VARS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ROLE_VARS = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)
_ENDPOINT_VARS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_REGION_VARS = ("AWS_REGION", "AWS_DEFAULT_REGION")
_AMAZON = "https://s3.us-east-1.amazonaws.com"  # Reports the region of any bucket.
# A profile with any of these settings requires boto3.
_BOTO3_SETTINGS = ("role_arn", "sso_session", "sso_start_url", "credential_process", "login_session")

_log = logging.getLogger(__name__)


def load_s3_options(environment: Mapping[str, str]) -> tuple[S3Config, Callable[[], S3Credential] | None]:
    """Return the S3 settings and credential provider from the AWS profile. A provider of None selects obstore's own.

    The profile is the one named by AWS_PROFILE, or the default profile if the environment has no credentials.

    Raises:
        InvalidValue: If a setting is malformed or no source of credentials is available.
    """
    _validate_environment(environment)
    has_keys = any(map(environment.get, _KEY_VARS)) or _is_true(environment, "AWS_SKIP_SIGNATURE")
    has_credentials = has_keys or any(map(environment.get, _ROLE_VARS))
    explicit_name = environment.get("AWS_PROFILE") or environment.get("AWS_DEFAULT_PROFILE")
    if explicit_name is None and has_credentials:
        return {}, None
    profile = _load_profile(environment, explicit_name or DEFAULT_PROFILE)
    if explicit_name is not None and not profile and not has_credentials:
        raise InvalidValue(
            f"AWS_PROFILE: no profile {explicit_name[:80]!a} in {' or '.join(map(str, _config_paths(environment)))}"
        )
    provider = None if has_keys else _create_provider(environment, profile, explicit_name)
    if not has_credentials and provider is None and _is_true(environment, "AWS_EC2_METADATA_DISABLED"):
        raise InvalidValue("no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE")
    if explicit_name is None and provider is None:
        return {}, None
    return _region_and_endpoint(environment, profile), provider


def explain_endpoint(bucket: str, endpoint: str | None, environment: Mapping[str, str]) -> str:
    """Return advice if the endpoint ends in `bucket`, as on R2's dashboard, so that each path has that name twice.

    `endpoint` is the profile's. A proxy may really serve a store under such a path, so this is no reason to refuse it.
    """
    setting = "the AWS profile's endpoint_url"
    if endpoint is None:
        setting = next(filter(environment.get, _ENDPOINT_VARS), "")
        endpoint = environment.get(setting, "")
    is_bucket_added = not _is_true(environment, "AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
    if is_bucket_added and urllib.parse.urlsplit(endpoint).path.rstrip("/").endswith(f"/{bucket}"):
        return f"{setting} ends in the bucket's name, which is the likely cause: remove /{bucket} from it"
    return ""


def discover_region(bucket: str, endpoint: str | None, environment: Mapping[str, str]) -> str | None:
    """Look up the region of `bucket` with a blocking, unsigned HEAD request. Return None if that fails.

    If `endpoint` is None, the request goes to the endpoint in the environment, or else to Amazon S3.
    """
    endpoint = endpoint or next(filter(None, map(environment.get, _ENDPOINT_VARS)), _AMAZON)
    request = urllib.request.Request(f"{endpoint.rstrip('/')}/{bucket}", method="HEAD")
    try:
        context = ssl.create_default_context(cafile=environment.get("AWS_CA_BUNDLE"))
        with urllib.request.urlopen(request, timeout=REGION_TIMEOUT_S, context=context) as response:
            headers = response.headers
    except urllib.error.HTTPError as error:  # Expected for an unsigned request.
        headers = error.headers
    except (OSError, ValueError):
        return None
    region: str | None = headers.get("x-amz-bucket-region")
    return region


# -- profiles ---------------------------------------------------------------------------------------------------------


class _FileCredentialProvider:
    """A credential provider that rereads a profile's static keys on every call."""

    def __init__(self, environment: Mapping[str, str], name: str) -> None:
        self._environment = environment
        self._name = name

    def __call__(self) -> S3Credential:
        profile = _load_profile(self._environment, self._name)
        if not _has_keys(profile):
            raise ValueError(f"profile {self._name} no longer has access keys")
        return {
            "access_key_id": profile["aws_access_key_id"],
            "secret_access_key": profile["aws_secret_access_key"],
            "token": profile.get("aws_session_token"),
            "expires_at": datetime.now(timezone.utc) + timedelta(seconds=CREDENTIALS_TTL_S),
        }


class _LazyBoto3Provider:
    """A credential provider backed by boto3. It signs in on first use, because the network may be down at startup."""

    def __init__(self, name: str) -> None:
        """Prepare a session for the profile `name`. Raises `ModuleNotFoundError` if boto3 is not installed."""
        import boto3
        from obstore.auth import boto3 as obstore_boto3

        self._create_session = partial(boto3.Session, profile_name=name)
        self._provider_factory = partial(
            obstore_boto3.Boto3CredentialProvider, ttl=timedelta(seconds=CREDENTIALS_TTL_S)
        )
        self._provider: Callable[[], S3Credential] | None = None

    def __call__(self) -> S3Credential:
        self._provider = self._provider or self._provider_factory(self._create_session())
        return self._provider()


def _create_provider(
    environment: Mapping[str, str], profile: Mapping[str, str], explicit_name: str | None
) -> Callable[[], S3Credential] | None:
    """Return a credential provider for `profile`, or None if it has no usable credentials.

    Raises `InvalidValue` if an explicitly named profile requires boto3 and boto3 is not installed.
    """
    name = explicit_name or DEFAULT_PROFILE
    if not any(key in profile for key in _BOTO3_SETTINGS):
        return _FileCredentialProvider(environment, name) if _has_keys(profile) else None
    try:
        return _LazyBoto3Provider(name)
    except ModuleNotFoundError:
        message = f"AWS profile {name!a} requires boto3, which is not installed: {install_command('aws')}"
        if explicit_name is not None:
            raise InvalidValue(message) from None
        _log.warning("%s; trying this machine's role instead", message)
        return None


def _has_keys(profile: Mapping[str, str]) -> bool:
    return bool(profile.get("aws_access_key_id") and profile.get("aws_secret_access_key"))


def _region_and_endpoint(environment: Mapping[str, str], profile: Mapping[str, str]) -> S3Config:
    """Return the profile's region and endpoint, omitting any that the environment overrides."""
    config: S3Config = {}
    if "region" in profile and not any(map(environment.get, _REGION_VARS)):
        config["region"] = profile["region"]
    is_ignored = _is_true(environment, "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
    if "endpoint_url" in profile and not is_ignored and not any(map(environment.get, _ENDPOINT_VARS)):
        config["endpoint"] = _validate_endpoint("endpoint_url", profile["endpoint_url"])
    return config


def _validate_environment(environment: Mapping[str, str]) -> None:
    """Raise `InvalidValue` for a malformed AWS variable that would make every request fail."""
    for name in filter(environment.get, _ENDPOINT_VARS):
        _validate_endpoint(name, environment[name])
    for name in filter(environment.get, (*_KEY_VARS, "AWS_SESSION_TOKEN", *_REGION_VARS)):
        if not (environment[name].isascii() and environment[name].isprintable()):  # Never echo a possible secret.
            raise InvalidValue(f"{name} contains non-ASCII or control characters. Check for Windows line endings.")


def _validate_endpoint(name: str, url: str) -> str:
    if re.fullmatch(r"(?i)https?://[\x21-\x7e]+", url) is None:
        raise InvalidValue(f"{name}: {url[:80]!a}: expected http:// or https:// and the address of the store")
    return url


def _config_paths(environment: Mapping[str, str]) -> tuple[Path, Path]:
    """Return the paths of the AWS config file and the shared credentials file."""
    return (
        Path(os.path.expanduser(environment.get("AWS_CONFIG_FILE") or "~/.aws/config")),
        Path(os.path.expanduser(environment.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials")),
    )


def _load_profile(environment: Mapping[str, str], name: str) -> dict[str, str]:
    """Return a profile's merged settings, or an empty dict if it does not exist.

    The credentials file takes priority.
    """
    settings, keys = map(_read_ini, _config_paths(environment))
    profile = settings.get(f"profile {name}") or (settings.get(name) if name == DEFAULT_PROFILE else None) or {}
    s3_section = settings.get(f"services {profile.get('services')}", {}).get("s3", "")
    for line in s3_section.splitlines():  # The lines nested under `s3 =`.
        key, _, value = line.partition("=")
        if key.strip() == "endpoint_url":
            profile = {**profile, "endpoint_url": value.strip()}
    return {**profile, **keys.get(name, {})}


def _read_ini(path: Path) -> dict[str, dict[str, str]]:
    """Return the sections of an INI file, or an empty dict if it is missing or unreadable."""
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
