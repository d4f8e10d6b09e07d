"""Classifies obstore errors and reduces them to one-line messages.

An obstore error consists of a summary that ends with the server's response (XML for all three providers), followed by a
debug dump of its causes. Users need only the reason, such as an incorrect clock.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum

SAID_CHARS_MAX = 300


class Kind(StrEnum):
    """The category of a failure, which determines how it is handled."""

    WEATHER = "weather"
    """The store is unreachable, is throttling requests or returned an unrecognized error. Retrying may help."""
    CREDENTIALS = "credentials"
    """The credentials are missing, unknown or expired, or clock skew has invalidated the request signature."""
    RIGHT = "right"
    """The credentials are valid but lack a permission."""
    BUCKET = "bucket"
    """The bucket does not exist."""
    REGION = "region"
    """The bucket is in another region."""
    ARCHIVED = "archived"
    """A lifecycle rule has moved the object to archival storage, from which a restore takes hours."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The parsed cause of a failed object store request."""

    kind: Kind
    said: str
    """A one-line explanation for the user."""
    right: str = ""
    """The missing permission, if the provider reported it."""
    region: str = ""
    """The bucket's actual region, if the provider reported it."""


# Error codes of S3, compatible stores and Google Cloud Storage, followed by those of Azure.
_MEANINGS = {
    "AccessDenied": (Kind.RIGHT, "these credentials lack permission for this operation"),
    "InvalidAccessKeyId": (Kind.CREDENTIALS, "the access key is not recognized"),
    "SignatureDoesNotMatch": (Kind.CREDENTIALS, "the secret key does not match the access key"),
    "InvalidToken": (Kind.CREDENTIALS, "the session token is not valid"),
    "ExpiredToken": (Kind.CREDENTIALS, "the session token has expired"),
    "TokenRefreshRequired": (Kind.CREDENTIALS, "the session token has expired"),
    "RequestTimeTooSkewed": (Kind.CREDENTIALS, "the clock of this device is wrong"),
    "RequestExpired": (Kind.CREDENTIALS, "the clock of this device is wrong"),
    "AccountProblem": (Kind.CREDENTIALS, "there is a problem with the account"),
    "NotSignedUp": (Kind.CREDENTIALS, "the account has no object store"),
    "NoSuchBucket": (Kind.BUCKET, "there is no such bucket"),
    "PermanentRedirect": (Kind.REGION, "the bucket is in another region: set AWS_REGION"),
    "AuthorizationHeaderMalformed": (Kind.REGION, "the bucket is in another region: set AWS_REGION"),
    "SlowDown": (Kind.WEATHER, "the store is throttling requests"),
    "InvalidObjectState": (Kind.ARCHIVED, "the object is archived"),
    "AuthenticationFailed": (
        Kind.CREDENTIALS,
        "the account's key is wrong, its token has expired, or the clock of this device is wrong",
    ),
    "AuthorizationPermissionMismatch": (Kind.RIGHT, "these credentials lack permission for this operation"),
    "ContainerNotFound": (Kind.BUCKET, "there is no such container"),
    "ServerBusy": (Kind.WEATHER, "the store is throttling requests"),
    "BlobArchived": (Kind.ARCHIVED, "the object is archived"),
}
_KINDS = {"401": Kind.CREDENTIALS, "403": Kind.RIGHT}
_UNEXPLAINED = {**_KINDS, "400": Kind.CREDENTIALS}  # Responses to HEAD have no body and so no error code.

_STATUS = re.compile(r"non-2xx status code: (\d{3})")
_CODE = re.compile(r"<Code>\s*(\w+)\s*</Code>|\(code: (\w+)\)")  # The second form is from bulk deletes.
_MESSAGE = re.compile(r"<Message>\s*([^<\n]+)")
_REGION = re.compile(r"<Region>\s*([a-z0-9-]{1,40})\s*</Region>|expecting '([a-z0-9-]{1,40})'")
# `… is not authorized to perform: s3:ListBucket on …`, `… does not have storage.objects.get access to …`
_RIGHT = re.compile(r"to perform: ([\w:]+)|does not have ([\w.]+) access")
_SERVER = re.compile(r"Error performing [A-Z]+ (\w+://[^/\s]+)")
_CAUSE = re.compile(r'(?:message|error): "([^"]+)"|InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)')
# Connection failures that come without a message from the operating system.
_ENDS = {
    "TimedOut": "the request timed out",
    "IncompleteMessage": "the connection closed unexpectedly",
    "IncompleteBody": "the connection closed unexpectedly",
}
_END = re.compile(rf"\b({'|'.join(_ENDS)})\b")
# Matches responses that are not from an object store, such as a web console's page or non-HTTP data.
_NO_STORE = re.compile(r"Header missing from response|Got invalid \w+ response|hyper::Error\(\s*Parse\(")
# The paths of each provider's instance metadata service, which is unreachable outside that cloud.
_OF_THE_MACHINE = re.compile(r"latest/(?:api/token|meta-data)|computeMetadata/|metadata/identity/")
_PROVIDER = re.compile(r"credential provider: (?:\w+: )?([^\n]+)")


def understood(text: str) -> Refusal:
    """Classify the full text of an obstore error and extract a one-line message from it."""
    summary, _, causes = text.partition("\n\nDebug source:")
    if _OF_THE_MACHINE.search(summary):
        no_credentials = "no credentials: none are set in the environment, and this machine has no instance role"
        return Refusal(Kind.CREDENTIALS, no_credentials)
    if (reason := _first(_PROVIDER, summary)) is not None:
        return Refusal(Kind.CREDENTIALS, _plain(f"no credentials: {reason}"))
    code = "PermanentRedirect" if "redirect without LOCATION" in summary else _first(_CODE, summary)
    status = _first(_STATUS, summary)
    if code is None and status is None:
        return Refusal(Kind.WEATHER, _plain(_unanswered(summary, causes)))
    if code is None:
        message = f"HTTP status {status}{': the store is throttling requests' if status in ('429', '503') else ''}"
        return Refusal(_UNEXPLAINED.get(status or "", Kind.WEATHER), message)
    default_kind = _KINDS.get(status or "", Kind.WEATHER)
    kind, explanation = _MEANINGS.get(code, (default_kind, _first(_MESSAGE, summary) or f"HTTP status {status}"))
    permission, region = _first(_RIGHT, summary) or "", _first(_REGION, summary) or ""
    return Refusal(kind, _plain(f"{code}: {explanation}"), permission, region)


def _unanswered(sentence: str, causes: str) -> str:
    """Return the reason for a failure that has no HTTP status, such as a timeout or a TLS error."""
    server, matches = _first(_SERVER, sentence), _CAUSE.findall(causes)
    if _NO_STORE.search(sentence + causes):
        return "the server is not an object store. Check the address and port."
    if not matches and (failure := _first(_END, causes)) is not None:
        return f"{server or 'the object store'}: {_ENDS[failure]}"
    if server is None or not matches:
        return sentence.partition("\n")[0]
    message, certificate = matches[-1]
    return f"{server}: {message or f'its certificate is not trusted ({certificate}): set AWS_CA_BUNDLE to its CA file'}"


def _first(pattern: re.Pattern[str], text: str) -> str | None:
    """Return the first non-empty group of the first match of `pattern`, or None if there is none."""
    match = pattern.search(text)
    return None if match is None else next((group for group in match.groups() if group), None)


def _plain(text: str) -> str:
    """Replace unprintable characters with spaces and truncate the text to `MESSAGE_CHARS_MAX`."""
    printable = "".join(c if c.isprintable() else " " for c in text)
    return printable if len(printable) <= SAID_CHARS_MAX else f"{printable[:SAID_CHARS_MAX]}…"
