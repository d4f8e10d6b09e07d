"""Explains an error of an object store on one plain line. Pure.

An error of the library (obstore) has two parts: a sentence that ends with the server's answer, as XML for all three
clouds, and below it what the library knows of the cause. A user needs neither, but one plain reason, such as a wrong
clock.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum

SAID_CHARS_MAX = 300


class Kind(StrEnum):
    """What the node or its user can do about it."""

    WEATHER = "weather"
    """Try again: the store did not answer, is busy, or gave an error that we do not know."""
    CREDENTIALS = "credentials"
    """The credentials are missing, unknown or out of date; or the clock is wrong, which is part of every signature."""
    RIGHT = "right"
    """The store knows the credentials, and they have no right to that."""
    BUCKET = "bucket"
    """There is no such bucket."""
    REGION = "region"
    """The bucket is in another region."""
    ARCHIVED = "archived"
    """A rule has moved the object to storage from which reading takes hours."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """What went wrong at a store, or on the way to it."""

    kind: Kind
    said: str
    """The reason for a user, on one line."""
    right: str = ""
    """The missing right, if the cloud names it."""
    region: str = ""
    """The region of the bucket, if the cloud says that it is in another one."""


# By the codes of the clouds: Amazon's, which others use too, and Google's; then Azure's.
_MEANINGS = {
    "AccessDenied": (Kind.RIGHT, "these credentials have no right to that"),
    "InvalidAccessKeyId": (Kind.CREDENTIALS, "the access key is not known there"),
    "SignatureDoesNotMatch": (Kind.CREDENTIALS, "the secret key is not that of the access key"),
    "InvalidToken": (Kind.CREDENTIALS, "the session token is not valid"),
    "ExpiredToken": (Kind.CREDENTIALS, "the session token has expired"),
    "TokenRefreshRequired": (Kind.CREDENTIALS, "the session token has expired"),
    "RequestTimeTooSkewed": (Kind.CREDENTIALS, "the clock of this device is wrong"),
    "RequestExpired": (Kind.CREDENTIALS, "the clock of this device is wrong"),
    "AccountProblem": (Kind.CREDENTIALS, "something is wrong with the account"),
    "NotSignedUp": (Kind.CREDENTIALS, "the account has no object store"),
    "NoSuchBucket": (Kind.BUCKET, "there is no such bucket"),
    "PermanentRedirect": (Kind.REGION, "the bucket is in another region: AWS_REGION names it"),
    "AuthorizationHeaderMalformed": (Kind.REGION, "the bucket is in another region: AWS_REGION names it"),
    "SlowDown": (Kind.WEATHER, "it asks for fewer requests"),
    "InvalidObjectState": (Kind.ARCHIVED, "the object is archived"),
    "AuthenticationFailed": (
        Kind.CREDENTIALS,
        "the account's key is wrong, its token has expired, or the clock of this device is wrong",
    ),
    "AuthorizationPermissionMismatch": (Kind.RIGHT, "these credentials have no right to that"),
    "ContainerNotFound": (Kind.BUCKET, "there is no such container"),
    "ServerBusy": (Kind.WEATHER, "it asks for fewer requests"),
    "BlobArchived": (Kind.ARCHIVED, "the object is archived"),
}
_KINDS = {"401": Kind.CREDENTIALS, "403": Kind.RIGHT}
_UNEXPLAINED = {**_KINDS, "400": Kind.CREDENTIALS}  # for answers to HEAD: only a GET gets an explanation

_STATUS = re.compile(r"non-2xx status code: (\d{3})")
_CODE = re.compile(r"<Code>\s*(\w+)\s*</Code>|\(code: (\w+)\)")  # the latter for one of many objects to delete
_MESSAGE = re.compile(r"<Message>\s*([^<\n]+)")
_REGION = re.compile(r"<Region>\s*([a-z0-9-]{1,40})\s*</Region>|expecting '([a-z0-9-]{1,40})'")
# `… is not authorized to perform: s3:ListBucket on …`, `… does not have storage.objects.get access to …`
_RIGHT = re.compile(r"to perform: ([\w:]+)|does not have ([\w.]+) access")
_SERVER = re.compile(r"Error performing [A-Z]+ (\w+://[^/\s]+)")
_CAUSE = re.compile(r'(?:message|error): "([^"]+)"|InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)')
# How a connection ended of which the system has no message.
_ENDS = {
    "TimedOut": "no answer in time",
    "IncompleteMessage": "it broke off the connection",
    "IncompleteBody": "it broke off the connection",
}
_END = re.compile(rf"\b({'|'.join(_ENDS)})\b")
# For an answer that no object store gives, such as the web page of a console, or one that is no HTTP.
_NO_STORE = re.compile(r"Header missing from response|Got invalid \w+ response|hyper::Error\(\s*Parse\(")
# Where a machine in each cloud gets the credentials of its own role: elsewhere nobody answers there.
_OF_THE_MACHINE = re.compile(r"latest/(?:api/token|meta-data)|computeMetadata/|metadata/identity/")
_PROVIDER = re.compile(r"credential provider: (?:\w+: )?([^\n]+)")


def understood(text: str) -> Refusal:
    """Explain an error of the library by its whole text."""
    sentence, _, causes = text.partition("\n\nDebug source:")
    if _OF_THE_MACHINE.search(sentence):
        none = "no credentials: none are in the environment, and this machine has no role that gives it some"
        return Refusal(Kind.CREDENTIALS, none)
    if (reason := _first(_PROVIDER, sentence)) is not None:
        return Refusal(Kind.CREDENTIALS, _plain(f"no credentials: {reason}"))
    code = "PermanentRedirect" if "redirect without LOCATION" in sentence else _first(_CODE, sentence)
    status = _first(_STATUS, sentence)
    if code is None and status is None:
        return Refusal(Kind.WEATHER, _plain(_unanswered(sentence, causes)))
    if code is None:
        said = f"HTTP status {status}{': it asks for fewer requests' if status in ('429', '503') else ''}"
        return Refusal(_UNEXPLAINED.get(status or "", Kind.WEATHER), said)
    usual = _KINDS.get(status or "", Kind.WEATHER)
    kind, meaning = _MEANINGS.get(code, (usual, _first(_MESSAGE, sentence) or f"HTTP status {status}"))
    right, region = _first(_RIGHT, sentence) or "", _first(_REGION, sentence) or ""
    return Refusal(kind, _plain(f"{code}: {meaning}"), right, region)


def _unanswered(sentence: str, causes: str) -> str:
    """Why no object store has answered."""
    server, found = _first(_SERVER, sentence), _CAUSE.findall(causes)
    if _NO_STORE.search(sentence + causes):
        return "what answers there is no object store: is it the right address and port?"
    if not found and (end := _first(_END, causes)) is not None:
        return f"{server or 'the object store'}: {_ENDS[end]}"
    if server is None or not found:
        return sentence.partition("\n")[0]
    message, certificate = found[-1]
    return (
        f"{server}: {message or f'its certificate is not trusted ({certificate}): AWS_CA_BUNDLE names its authority'}"
    )


def _first(pattern: re.Pattern[str], text: str) -> str | None:
    """The first group of the first match that has one."""
    match = pattern.search(text)
    return None if match is None else next((group for group in match.groups() if group), None)


def _plain(text: str) -> str:
    shown = "".join(c if c.isprintable() else " " for c in text)
    return shown if len(shown) <= SAID_CHARS_MAX else f"{shown[:SAID_CHARS_MAX]}…"
