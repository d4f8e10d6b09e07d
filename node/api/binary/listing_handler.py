"""Lists this node's entries for a member."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from ....protocol import messages
from ....protocol.listing import DISK_OPENING_ROWS, pack_rows
from .response import PeerResponse

if TYPE_CHECKING:
    from ...listing.local_lister import LocalLister
    from ...validity.persistent_state import PersistentState
    from .responder import Responder


class ListingHandler:
    def __init__(self, lister: LocalLister, persistence: PersistentState) -> None:
        self._lister = lister
        self._persistence = persistence

    def register(self, responder: Responder) -> None:
        responder.add_handler(messages.ListEntries, self._respond)

    async def _respond(self, request: messages.ListEntries, _: memoryview) -> PeerResponse:
        if (rows := await self._lister.list_rows(request)) is None:
            rows = DISK_OPENING_ROWS
        elif self._persistence.has_hidden_entries:
            rows = msgspec.structs.replace(rows, is_partial=True)
        blob = pack_rows(rows)
        return PeerResponse(messages.Listed(), (blob,), len(blob))
