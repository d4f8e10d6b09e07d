"""The client of one run of the `edgecache` command, which never mixes two models."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ...client.calls.execution import ON_LOOP
from ...client.client import Client, get_core
from ...client.core.member_models import has_absent_members, may_run
from ...client.errors import ModelGone, Refused
from ...client.similarity import Similar, wait_for_indexes
from ...client.transports.default_encoder import EncoderName
from ...common.concurrency_window import SlidingWindow
from ...common.progress import ProgressBar
from ...protocol.errors import EdgeCacheError
from ...protocol.features import Source

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ...client.calls.arguments import Encode
    from ...client.images.snapshot import ImageLike
    from ...protocol.features import Features

# A node responds with one of these to an image for an encoder that it does not know, has invalidated or cannot run.
_UNAVAILABLE_STATUSES = (404, 409, 503)
# A terminal shows that a search is running after this long, since the first count can take a node 10 s.
SEARCH_NOTICE_S = 1.0


class CommandClient(Client):
    """Keeps the encoder of its first result, even if its node is restarted with another default."""

    def __init__(self, url: str, **options: Any) -> None:
        super().__init__(url, **options)
        self._http = get_core(self).http
        self._http.default_encoder.keeps_first = True
        self._window: SlidingWindow | None = None
        self._workers: set[str] = set()  # The names of the members that have encoded for this command.

    def start_bulk_job(self) -> SlidingWindow:
        """Give all later images the bulk priority, and return the window that follows the node's suggestions."""
        self._window = SlidingWindow()
        return self._window

    async def encode(
        self,
        image: ImageLike,
        *,
        encode: Encode | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
    ) -> Features:
        """Do what `Client.encode` does. Raises `ModelGone` if the command's model has been replaced."""
        kept = self._http.default_encoder.kept
        if kept is not None and encoder is None:  # With a name, a hit can come from shared memory.
            encoder, version = kept
        options = replace(self._core.options.resolve(encoder, version, min_fidelity, exact), window=self._window)
        try:
            features = await self._core.encode_image(image, encode, options, ON_LOOP)
        except Refused as refusal:
            if (
                kept is not None
                and refusal.status in _UNAVAILABLE_STATUSES
                and (successor := await self._find_successor(kept))
            ):
                old = str(kept)
                new = str(EncoderName.parse(successor))
                if old == new:  # Only the weights differ.
                    old = "@".join(kept)
                    new = successor
                raise ModelGone(
                    f"this command began with {old}, but no member runs that any more, and the default is now {new}. "
                    f"Repeat the command to use {new}, or start a node with the earlier model"
                ) from None
            raise
        if features.source is Source.ENCODER:
            self._workers.add(features.node)
        return features

    async def _wait_for_indexes(self, search: Callable[[], Awaitable[Similar]]) -> Similar:
        """Show the progress instead of timing out, because the user can interrupt a command."""
        with ProgressBar(total=None) as bar:
            notice = asyncio.get_running_loop().call_later(SEARCH_NOTICE_S, bar.show_status, "Searching")

            def report(unread: int) -> None:
                notice.cancel()
                bar.show_status(f"Building the search indexes: {unread:,} entries left")

            try:
                return await wait_for_indexes(search, None, report)
            finally:
                notice.cancel()

    async def _find_successor(self, kept: EncoderName) -> str | None:
        """Return the default model that has replaced `kept`, or None if a member runs `kept` or may return with it."""
        with suppress(EdgeCacheError):
            asked = self._http.nodes.urls[0]
            fleet = await self.fleet()
            if may_run(fleet, kept):
                return None
            # The client may have failed over, or returned to its node, while it waited for the response.
            is_own_node = all(map(self._http.default_encoder.follows, (asked, self._http.nodes.urls[0])))
            defaults = [fleet["node"].get("encoder")] if is_own_node else []
            # A laptop that left last week is no reason to expect the model back.
            workers = [member for member in fleet["members"] if member["name"] in self._workers] or fleet["members"]
            if not has_absent_members({"members": workers}):
                defaults += [member.get("encoder") for member in (*workers, *fleet["members"])]
            return next(filter(None, defaults), None)
        return None
