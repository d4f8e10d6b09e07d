"""The interface between the HTTP handlers and the node."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.keys import EncoderIdentity
    from ...protocol.messages import Activity
    from ..lookup.lookup import Lookup
    from ..store.tiered_store import TieredStore
    from ..validity.version_table import InvalidationResult
    from ..validity.versions import Versions


class NodeApi(Protocol):
    """The node operations that HTTP handlers use. `Node` and the test fakes implement it."""

    name: str
    id: str
    lookup: Lookup
    stats: Stats
    store: TieredStore
    versions: Versions

    async def own_encoder(self) -> EncoderIdentity | None:
        """Return the node's encoder and register it in `versions`, or return None if the node runs none.

        Waits if the model must be loaded first. Raises `EncoderUnavailable` if loading fails.
        """

    async def fetch_cloud_encoders(self, name: str | None, version: str | None) -> bool | None:
        """Register the cloud tier's encoders that match `name` and `version`. None matches anything.

        Returns whether any encoder was new, or None if the cloud did not respond.
        """

    async def wait_for_initial_sync(self) -> None:
        """Wait after startup until a member has sent its known encoders or the wait times out."""

    async def refresh_encoder_usage(self) -> None:
        """Query which encoders the members run or hold features of, in order to disambiguate a name."""

    async def announce_encoder(self, encoder: EncoderIdentity, dim: int = 0) -> str | None:
        """Announce to all members that a user is storing features of `encoder` with dimension `dim`.

        Returns a warning if its existing features have another dimension. With `--strict-width`, raises
        `DimensionMismatch` instead.
        """

    async def invalidate(self, name: str, version: str, *, immediately: bool, by: str) -> InvalidationResult:
        """Make `version` of encoder `name` current on every member, either immediately or once a node runs it.

        `by` identifies the user in logs.
        """

    async def clear(self, name: str, *, by: str) -> int:
        """Delete all features of the encoder `name` everywhere, and return the number of replicas deleted."""

    def is_serving(self) -> tuple[bool, Mapping[str, str]]:
        """Return whether the node is ready for requests, and the state of each component, for `/readyz`."""

    def cluster(self) -> dict[str, Any]:
        """Return the body of GET /v1/cluster."""

    async def activities(self) -> dict[str, Activity]:
        """Return the activity of this node and of each member that responds in time, by ID."""

    def counters(self) -> dict[str, Any]:
        """Return the body of GET /v1/stats."""
