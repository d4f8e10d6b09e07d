"""Explains why a request to the Hugging Face Hub failed, and repeats it when the Hub permits."""

from __future__ import annotations

import json
import logging
import math
import re
import time
from collections.abc import Callable, Mapping
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from typing import Any, TypeVar

import msgspec
from huggingface_hub import constants

from .download_progress import report_wait

RETRY_DELAYS_S = (1.0, 2.0, 4.0, 8.0)
"""The pauses between consecutive attempts that make no progress. The request fails after the last."""
REQUESTED_WAIT_MAX_S = 330
"""How long a request without progress may wait because the Hub says so. Its rate limits have windows of 300 s."""

_TRANSIENT_STATUSES = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS, *range(500, 600))
_REMEDIES: Mapping[int, str] = {
    HTTPStatus.UNAUTHORIZED: "check HF_TOKEN, or the token that `hf auth login` saved",
    HTTPStatus.FORBIDDEN: "check HF_TOKEN and your proxy",
    HTTPStatus.TOO_MANY_REQUESTS: "try again later, or set HF_TOKEN so that your address's quota does not apply",
}
_EXHAUSTED_QUOTA = re.compile(r";\s*r\s*=\s*0\s*;\s*t\s*=\s*(\d{1,9})\b", re.ASCII)

_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class TransferFailed(Exception):
    """A request failed because of the network or the server, rather than the local disk."""


class Unreachable(TransferFailed):
    """The connection failed or broke off. `has_response` says whether a response had begun."""

    def __init__(self, reason: str, *, has_response: bool = False) -> None:
        super().__init__(reason)
        self.has_response = has_response


class _Refused(TransferFailed):
    """The server responded with an error status."""

    def __init__(self, response: Any) -> None:
        self.status: int = response.status_code
        self.wait_s = _parse_wait_s(self.status, response.headers)
        is_limited = self.status == HTTPStatus.TOO_MANY_REQUESTS
        self.summary = "the Hub's rate limit was reached" if is_limited else "the Hub is unavailable"
        reason = f"the server responded with status {self.status}"
        if is_limited:
            reason = f"{self.summary} (status {self.status})"
        elif message := response.headers.get("X-Error-Message"):
            reason += f" ({message[:200]!a})"
        if self.wait_s is not None:
            reason += f", and it asks to wait {self.wait_s} s"
        remedy = "try again later" if self.status in _TRANSIENT_STATUSES else "check HF_ENDPOINT and your proxy"
        super().__init__(f"{reason}; {_REMEDIES.get(self.status, remedy)}")


def explain_failure(error: Exception, *, has_response: bool = False) -> TransferFailed:
    """Translate an exception of the Hub client, whose HTTP library differs between major versions."""
    from huggingface_hub.errors import HfHubHTTPError  # This imports that library, which only a download needs.

    if isinstance(error, HfHubHTTPError):
        return _Refused(error.response)
    if isinstance(error, json.JSONDecodeError | msgspec.DecodeError):
        return TransferFailed("the response did not come from the Hub's API; check HF_ENDPOINT and your proxy")
    reason = str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__
    if "timed out" in reason:
        reason = f"no data arrived for {constants.HF_HUB_DOWNLOAD_TIMEOUT:g} s (HF_HUB_DOWNLOAD_TIMEOUT)"
    return Unreachable(reason, has_response=has_response)


def call_with_retries(request: Callable[[], _T], get_progress: Callable[[], int] = lambda: 0) -> _T:
    """Return the result of `request`, repeating it after transient failures and when a rate limit has ended.

    The limits on attempts and waiting start again whenever `get_progress` has increased.

    Raises:
        TransferFailed: If `request` raises it and no further attempt is allowed, or if HF_HUB_OFFLINE is set.
    """
    if constants.HF_HUB_OFFLINE:
        raise Unreachable("HF_HUB_OFFLINE is set")
    is_reachable, failures, waited_s = False, 0, 0
    while True:
        progress = get_progress()
        try:
            return request()
        except (Unreachable, _Refused) as error:
            if isinstance(error, _Refused) and error.status not in _TRANSIENT_STATUSES:
                raise
            is_reachable |= isinstance(error, _Refused) or error.has_response
            if not is_reachable:  # A device without a network should learn that at once.
                raise
            failures += 1
            if get_progress() > progress:
                failures, waited_s = 0, 0
            delay_s = RETRY_DELAYS_S[min(max(failures, 1), len(RETRY_DELAYS_S)) - 1]
            if isinstance(error, _Refused) and error.wait_s is not None:
                wait_s = max(error.wait_s + 1, math.ceil(delay_s))  # The Hub may have rounded down.
                waited_s += wait_s
                if waited_s > REQUESTED_WAIT_MAX_S:
                    raise
                _wait(error.summary, wait_s)
            elif failures > len(RETRY_DELAYS_S):
                raise
            elif isinstance(error, _Refused):
                _wait(f"{error.summary} (status {error.status})", delay_s)
            else:
                _log.info("retrying in %g s: %s", delay_s, str(error).partition("; ")[0])
                time.sleep(delay_s)


def _wait(reason: str, wait_s: float) -> None:
    """Sleep while reporting a countdown, so that nobody takes the download for stalled."""
    seconds = math.ceil(wait_s)
    for left_s in range(seconds, 0, -1):
        report_wait(f"{reason}, retrying in {left_s} s")
        if left_s == seconds:  # The report has erased any progress bar.
            _log.warning("%s; waiting %d s", reason, seconds)
        time.sleep(wait_s / seconds)
    report_wait("")


def _parse_wait_s(status: int, headers: Mapping[str, str]) -> int | None:
    """Return the retry delay from the `RateLimit` or `Retry-After` header, or None if there is none."""
    # Every response has a `RateLimit` header, which explains a refusal only if no requests remain.
    resets = _EXHAUSTED_QUOTA.findall(headers.get("RateLimit", ""))
    if resets and status == HTTPStatus.TOO_MANY_REQUESTS:
        return max(map(int, resets))
    retry_after = headers.get("Retry-After", "").strip()
    if re.fullmatch(r"[0-9]{1,9}", retry_after):
        return int(retry_after)
    # Compare a date with the server's clock, because a device without a battery may have any time.
    retry_at, now = parsedate_tz(retry_after), parsedate_tz(headers.get("Date", ""))
    if retry_at is None or now is None:
        return None
    try:
        return max(mktime_tz(retry_at) - mktime_tz(now), 0)
    except (OverflowError, ValueError):
        return None
