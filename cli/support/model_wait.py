"""Shows the progress of a model that a command is waiting for, and keeps the command waiting while it advances."""

from __future__ import annotations

import asyncio
import sys
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from ...client.errors import ModelStalled, NoNodeAnswers, Refused
from ...common.escaping import echo, escape_controls
from ...common.progress import ProgressBar
from ...common.tasks import spawn
from ...protocol.errors import EdgeCacheError
from ...protocol.monitoring import LOAD_FAILED
from ...protocol.name_hints import can_have_name, mentions
from ...protocol.phases import Phase

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping

    from ...client.client import Client

POLL_INTERVAL_S = 1.0
# Without a terminal, a line is printed at most this often.
LINE_INTERVAL_S = 5.0
# A model has stalled once its state has not changed for this many timeouts. A download reports each megabyte, whereas
# loading reports nothing: the default timeout gives it the 600 s after which the node itself gives up.
DOWNLOAD_TIMEOUTS_MAX = 3
LOAD_TIMEOUTS_MAX = 20
STALL_S_MIN = 15.0

_T = TypeVar("_T")


class Loading(NamedTuple):
    """A model that is not ready yet. `encoder` is its name, or its spec while that is unknown."""

    node: str
    encoder: str
    phase: str
    state: str

    def __str__(self) -> str:
        return f"{self.encoder} on {self.node}: {self.state}"


def find_loading(fleet: Mapping[str, Any], name: str | None) -> Loading | None:
    """Return the loading model that a request for the encoder `name`, or for the default one, has to wait for.

    `fleet` is the body of GET /v1/fleet. A node that runs the model itself uses it, and any other uses a member's.
    """
    states = [
        (member, state)
        for member in fleet["members"]
        for state in member.get("encoder_states") or ()
        if _may_serve(state, name, fleet.get("encoders", ()))
    ]
    own = [(member, state) for member, state in states if member["id"] == fleet["node"]["id"]]
    loading = [
        Loading(member["name"], state["encoder"], state["phase"], state["state"]) for member, state in own or states
    ]
    if any(each.phase == Phase.READY for each in loading):
        return None
    return next((each for each in loading if each.phase in (Phase.DOWNLOADING, Phase.LOADING)), None)


def _may_serve(state: Mapping[str, Any], name: str | None, known: Iterable[str]) -> bool:
    """Return whether a node makes a request for `name` wait for the encoder with `state`."""
    if name is None:
        return bool(state["is_default"])
    if state["is_identified"]:
        return bool(state["encoder"] == name)
    if expected_name := state.get("expected_name"):
        return bool(expected_name == name)
    is_known = any(each.startswith(f"{name}@") for each in known)
    return can_have_name(state["encoder"], name) and (is_known or mentions(state["encoder"], name))


def _find_failure(fleet: Mapping[str, Any], node: str) -> str:
    """Return why an encoder of `node` last failed to load, or an empty string."""
    issues = [issue for issue in fleet.get("issues", ()) if issue["node"] == node]
    return next((issue["cause"].rstrip(".") for issue in issues if issue.get("code") == LOAD_FAILED), "")


class ModelWait:
    """Runs calls that may have to wait for a model. Concurrent calls share one display."""

    def __init__(self, cache: Client) -> None:
        self._cache = cache
        self._calls = 0
        self._poller: asyncio.Task[None] | None = None
        self._loading: Loading | None = None
        self._seen: set[Loading] = set()  # A download that fails and starts over does not advance.
        self._failure = ""
        self._advanced_at = self._ended_at = self._finished_at = 0.0

    async def run(self, call: Callable[[], Awaitable[_T]]) -> _T:
        """Return the result of `call`, repeating it for as long as it fails only because the model is not ready.

        Raises:
            ModelStalled: If the model stops making progress.
        """
        now = asyncio.get_running_loop().time
        with self._polling():
            while True:
                started_at = now()
                try:
                    result = await call()
                except (NoNodeAnswers, Refused) as error:
                    if isinstance(error, Refused) and error.status not in (404, 429, 503, 504):
                        raise
                    await self._refresh()
                    if self._loading is None and self._ended_at <= started_at:
                        raise
                    self._check_progress(now())
                    await asyncio.sleep(started_at + POLL_INTERVAL_S - now())
                else:
                    self._finished_at = now()
                    if self._loading is None:
                        self._seen.clear()
                    return result

    def _check_progress(self, now: float) -> None:
        if (loading := self._loading) is None:
            return
        timeouts_max = LOAD_TIMEOUTS_MAX if loading.phase == Phase.LOADING else DOWNLOAD_TIMEOUTS_MAX
        if (waited_s := now - self._advanced_at) >= max(STALL_S_MIN, timeouts_max * self._cache.timeout_s):
            cause = f" Its last attempt failed: {self._failure}." if self._failure else ""
            raise ModelStalled(
                f"{loading}, with no progress for {waited_s:.0f} s.{cause} The node keeps trying; repeat the command "
                "when edgecache status on that device shows the model as ready"
            )

    @contextmanager
    def _polling(self) -> Iterator[None]:
        self._calls += 1
        self._poller = self._poller or spawn(self._poll())
        try:
            yield
        finally:
            self._calls -= 1
            if not self._calls:
                self._poller.cancel()
                self._poller = None

    async def _poll(self) -> None:
        """Show the model's state whenever no call has finished for a while."""
        now, display = asyncio.get_running_loop().time, _Display()
        try:
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                if self._loading is not None or now() - self._finished_at >= POLL_INTERVAL_S:
                    await self._refresh()
                    display.show(self._loading, now())
        finally:
            display.show(None, now())

    async def _refresh(self) -> None:
        loading = None
        with suppress(EdgeCacheError):
            fleet = await self._cache.fleet()
            if (loading := find_loading(fleet, self._cache.encoder)) is not None:
                self._failure = _find_failure(fleet, loading.node)
        now = asyncio.get_running_loop().time()
        if loading is None and self._loading is not None:
            self._ended_at = now
        elif loading is not None and loading not in self._seen:
            self._seen.add(loading)
            self._advanced_at = now
        self._loading = loading


class _Display:
    """Shows a model's state on standard error: in place on a terminal, and otherwise as occasional lines."""

    def __init__(self) -> None:
        self._bar: ProgressBar | None = None
        self._printed: Loading | None = None
        self._printed_at = 0.0

    def show(self, loading: Loading | None, now: float) -> None:
        if loading is None:
            if self._bar is not None:
                self._bar.close()
                self._bar = None
        elif sys.stderr.isatty():
            self._bar = self._bar or ProgressBar(total=None)
            self._bar.show_status(f"Waiting for {loading}")
        elif self._printed is None or (loading != self._printed and now - self._printed_at >= LINE_INTERVAL_S):
            self._printed, self._printed_at = loading, now
            echo(escape_controls(f"edgecache: waiting for {loading}"), file=sys.stderr, flush=True)
