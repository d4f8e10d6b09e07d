"""Reads a piece of a state from whichever member holds it. This node keeps no copy."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from ...common.tasks import race_staggered
from ...protocol import messages
from ...protocol.states import StatePiece
from ..discovery.node_id import NodeId

if TYPE_CHECKING:
    from ..peers.peer_client import PeerClient
    from .state_store import StateStore

# How long a member may stay silent. A kiosk does not wait for this, because it prefills meanwhile.
SILENCE_S: Final = 5.0


class _NotHeld(Exception):
    """A member lacks the state, or has not responded."""


class StateReader:
    def __init__(self, me: NodeId, store: StateStore, peers: PeerClient) -> None:
        self._me = me
        self._store = store
        self._peers = peers

    async def read(self, digest: bytes, start: int, size_bytes: int, holder: str | None) -> StatePiece | None:
        """Return a piece from `holder`, or without one from any member. Return None if none has sent it."""
        if holder in (None, self._me) and (found := await self._store.read(digest, start, size_bytes)) is not None:
            return StatePiece(*found, self._me)
        # No directory lists states, so all members are asked.
        nodes = self._peers.peer_ids() if holder is None else [holder]
        able = [node for node in nodes if self._peers.capabilities(node) & messages.SHARED_STATES and node != self._me]
        attempts = [partial(self._ask, node, digest, start, size_bytes) for node in able]
        with suppress(_NotHeld):
            return await race_staggered(attempts, gap_s=0) if attempts else None
        return None

    async def _ask(self, node: NodeId, digest: bytes, start: int, size_bytes: int) -> StatePiece:
        piece = await self._peers.get_piece(node, digest, start, size_bytes, SILENCE_S)
        if piece is None:
            raise _NotHeld
        return piece
