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
