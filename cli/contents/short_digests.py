"""Explains why a command does not take a short digest in some place, or finds no image for it."""

from __future__ import annotations

import re
import sys

from ...protocol.short_digests import DIGITS_MAX, DIGITS_MIN, NO_MATCH, NOT_SHA256, is_short_digest
from ..support.terminal import short_digest

_MD5_DIGITS = 32
_TOO_SHORT_DIGEST = re.compile(rf"(?:sha256:)?[0-9a-fA-F]{{5,{DIGITS_MIN - 1}}}", re.ASCII)
_OTHER_CHECKSUM = re.compile(r"\\?(?:[0-9a-fA-F]{32}|[0-9a-fA-F]{40}) [ *]|(?:MD5|SHA1) ?\(.*\) ?=", re.ASCII)


def describe_unusable(text: str) -> str:
    """Explain why `text` was not expanded although it resembles a short digest, or return "" if it does not."""
    if is_short_digest(text):
        return "a short digest works only as an argument of get or has; a list needs all 64 hexadecimal digits"
    if _TOO_SHORT_DIGEST.fullmatch(text):
        return f"expected a file or 64 hexadecimal digits; get and has also take the first {DIGITS_MIN} to {DIGITS_MAX}"
    if _OTHER_CHECKSUM.match(text):
        return f"expected a line from sha256sum; {NOT_SHA256}"
    return ""


def describe_no_match(short: str, *, has_cloud: bool) -> str:
    """Return the message for a short digest that no device has. A terminal gets only the advice that applies."""
    if not sys.stderr.isatty():
        return NO_MATCH
    message = "not cached"
    if has_cloud:
        message += " on any device; to search the cloud, pass the whole digest"
    if len(short) == _MD5_DIGITS:
        message += f"; {NOT_SHA256}"
    return message


def describe_refused_delete(short: str) -> str:
    """Explain why `rm` does not take a short digest, and how to find the whole one."""
    command = f"edgecache ls -q | grep :{short_digest(short)}"
    return f"a delete needs the whole digest, or the file; to find the digest, run: {command}"
