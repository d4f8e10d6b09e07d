"""The part of a node that its HTTP interface uses; `node.Node` implements it, and so do fakes in tests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ..lookup.lookup import Lookup
    from ..validity.version_table import Invalidated
    from ..validity.versions import Versions


class NodeFace(Protocol):
    """One node, as its HTTP interface sees it."""

    name: str
    id: str
    lookup: Lookup
    versions: Versions

    async def own_encoder(self) -> EncoderIdentity | None:
        """The identity of the node's encoder, None if it runs none. Afterwards `versions` knows it.

        Waits while a model that must be read loads; EncoderUnavailable.
        """

    async def ask_cloud_for(self, name: str | None, version: str | None) -> bool | None:
        """Ask the cloud for encoders of that name and version, or for all; whether it knows one. None: no answer."""

    async def caught_up(self) -> None:
        """Wait after a start until a member has sent the known encoders, or until the time for that is over."""

    async def ask_who_runs(self) -> None:
        """Ask members which encoders they run, and of which they have features, since a name may fit several."""

    async def introduce(self, encoder: EncoderIdentity, dim: int = 0) -> str | None:
        """Announce to every member the `encoder` of features that a user stores, with `dim` numbers a token.

        Returns a warning if its other features have a different width, or raises AnotherLength with `--strict-width`.
        """

    async def invalidate(self, name: str, version: str, *, at_once: bool, by: str) -> Invalidated:
        """Make `version` of encoder `name` current on every member: `at_once`, or when a node runs it.

        `by` is what the log calls the user.
        """

    async def clear(self, name: str, *, by: str) -> int:
        """Delete all features of the encoder `name` everywhere, and return the number of copies dropped."""

    def is_serving(self) -> tuple[bool, Mapping[str, str]]:
        """Whether clients should send requests to this node, and the state of each part by name, for `/readyz`."""

    def cluster(self) -> dict[str, Any]:
        """The body of GET /v1/cluster."""

    async def members(self) -> list[dict[str, Any]]:
        """All members as in `cluster`, each with what it has done since its start."""

    def counters(self) -> dict[str, Any]:
        """The body of GET /v1/stats."""
