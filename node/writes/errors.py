"""The errors of puts and deletes."""

from __future__ import annotations

from ...protocol.errors import EdgeCacheError


class NotSaved(EdgeCacheError):
    """A removal has taken effect, but no node could record it, so a restart may undo it."""

    def __init__(self, what: str, cause: str | None) -> None:
        super().__init__(
            f"No node could save the {what} ({cause or 'a write failed'}), so a restart may undo it. "
            "Make --data-dir writable, free some space there and repeat the request."
        )


class WriteTooSlow(EdgeCacheError):
    """No node has accepted a put, because tombstones that are newer than its stamp were discarded meanwhile."""

    def __init__(self) -> None:
        super().__init__(
            "So many writes overtook this put that the nodes cannot tell whether it is outdated, and it may not have "
            "been stored. Send it again."
        )
