"""Discovers encoders (the node's own, user-declared ones and those in the cloud) and announces them to members.

Once no member runs an encoder or stores its features, its owner on the hash ring retires it cluster-wide.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from ..protocol import messages
from ..protocol.errors import EncoderUnavailable
from ..protocol.keys import DIGEST_BYTES, UNNAMED
from .validity.errors import AnotherLength

if TYPE_CHECKING:
    from ..protocol.keys import EncoderIdentity
    from .members.encoder_uses import EncoderUses
    from .members.roster import Roster
    from .peers.peer_selector import Neighbourhood
    from .settings import LocalEncoder
    from .store.tiers import Tiers
    from .validity.versions import Versions

# Loading a model saturates a small device's CPU for seconds, so the node connects to its peers first. A request that
# needs the encoder starts it immediately.
ENCODER_DELAY_S = 1.0
TELL_TIMEOUT_S = 2.0
# Devices that are powered on together boot at different speeds, so the first peers found may have no encoder either.
MEET_S = 10.0
MEET_LOOK_S = 0.05
CLOUD_ENCODERS_MAX = 16  # Per query. Encoders that are already known are unaffected.
# How long members' usage reports stay valid. A member may load an encoder at any time.
IN_USE_S = 3.0
LOOK_S = 10.0
# How often an owner rechecks an encoder that is in use elsewhere, which takes one request.
LOOK_AGAIN_S = 60.0

_log = logging.getLogger(__name__)


class KnownEncoders:
    """Loads the local encoder, announces new encoders and retires unused ones."""

    def __init__(
        self,
        own: LocalEncoder | None,
        *,
        versions: Versions,
        store: Tiers,
        roster: Roster,
        uses: EncoderUses,
        neighbourhood: Neighbourhood,
        expects_others: bool = False,
        strict_width: bool = False,
    ) -> None:
        """Set `expects_others` if peer discovery is enabled, so members may exist that have not been found yet."""
        self._meets_until = asyncio.get_running_loop().time() + (MEET_S if expects_others else 0.0)
        self._own = own
        self._strict_width = strict_width
        self._mixed: set[bytes] = set()  # Encoders whose mixed widths have been logged.
        self._versions = versions
        self._store = store
        self._links = roster.links
        self._gossip = roster.gossip
        self._membership = roster.membership
        self._neighbourhood = neighbourhood
        self._uses = uses
        self._asking = asyncio.Lock()
        self._asked_at: tuple[float, int, int] | None = None  # Time, membership version and encoder revision.
        self._look_at = 0.0
        self._used_until: dict[bytes, float] = {}
        self._trouble: str | None = None
        if own is not None and own.known is not None:
            versions.registry.use(own.known.identity, own.known.shape)

    # -- local encoder - -----------------------------------------------------------------------------------------

    @property
    def state(self) -> str:
        """The state of the node's own encoder, for `/readyz`."""
        if self._trouble is not None:
            return f"degraded: {self._trouble}"
        return "none" if self._own is None else "known" if self._versions.registry.own is not None else "loading"

    async def load(self) -> None:
        """Start the node's own encoder after a short delay, and wait until its identity is known."""
        await asyncio.sleep(ENCODER_DELAY_S)
        if self._own is not None:
            await self._own.start()
            try:
                await self.own()
            except EncoderUnavailable as error:
                _log.error("this node cannot encode images: %s", error)
        # Requests never name this encoder, so fetch it now. The cloud's other encoders are fetched on demand.
        await self.ask_cloud_for(UNNAMED, None)

    async def own(self) -> EncoderIdentity | None:
        """Return the local encoder's identity, or None if the node has no encoder.

        Waits for the model to load if necessary. Raises `EncoderUnavailable` if loading fails.
        """
        if self._own is None:
            return None
        try:
            description = await self._own.described()
        except EncoderUnavailable as error:
            self._trouble = str(error)
            raise
        self._trouble = None
        self._versions.registry.use(description.identity, description.shape)
        return description.identity

    # -- others ---------------------------------------------------------------------------------------------------

    async def ask_cloud_for(self, name: str | None, version: str | None) -> bool | None:
        """Register the cloud tier's encoders that match `name` and `version`. None matches anything.

        A new node without an encoder knows only what its peers know, and the cloud may have more. Returns whether any
        encoder was new, or None if the cloud did not respond.
        """
        if (available := await self._store.encoders_in_cloud()) is None:
            return None
        matches = [each for each in available if name is None or each.name == name]
        matches = [each for each in matches if version in (None, each.version) or each.is_spelled(version)][
            :CLOUD_ENCODERS_MAX
        ]
        return sum(map(self._versions.registry.learn, matches)) > 0

    async def introduce(self, encoder: EncoderIdentity, dim: int = 0) -> str | None:
        """Register the `encoder` of a put and, if it is new, announce it to every member.

        `dim` is the feature dimension, or 0 if unknown. If it differs from the encoder's existing features, this
        returns a warning, or raises `DimensionMismatch` with `strict_width`.

        Gossip would take a second or two, but clients may query other members by encoder name as soon as the put is
        acknowledged. Slow members are not awaited: they will read this message before any later request, or get the
        rumor.
        """
        if dim and not self._versions.registry.length(encoder).dim and self._store.memory.count_of(encoder.digest):
            # These entries came from the cloud, or from a member that does not send dimensions.
            self._versions.registry.saw(next(entry for entry in self._store.memory if entry.key.encoder == encoder))
        try:
            is_new = self._versions.registry.bring(encoder, dim)
        except AnotherLength as error:
            # Unreachable members may store thousands of entries, so do not reset the dimension without them.
            if self._membership.gone_ids or await self._uses.is_used(encoder):
                if self._strict_width:
                    raise
                return self._warn_of_widths(encoder, error)
            self._versions.registry.end(encoder)
            is_new = self._versions.registry.bring(encoder, dim)
        if is_new:
            state = messages.State([], [self._gossip.encoder(encoder)], [])
            await self._links.tell(state, TELL_TIMEOUT_S, patience_s=self._neighbourhood.late_after_s)
        return None

    def _warn_of_widths(self, encoder: EncoderIdentity, error: AnotherLength) -> str:
        """Return a warning about mixed feature dimensions, and log it once per encoder."""
        warning = f"stored features of mixed widths, which --strict-width would refuse: {error}"
        if encoder.digest not in self._mixed and len(self._mixed) < messages.ENCODERS_MAX:
            self._mixed.add(encoder.digest)
            _log.warning("%s", warning)
        return warning

    # -- usage tracking -- -----------------------------------------------------------------------------------------

    async def ask_who_runs(self) -> None:
        """Query which encoders the members run or store, to resolve ambiguous names. Recent results are reused."""
        now = asyncio.get_running_loop().time()
        while not self._versions.registry.known() and now < self._meets_until:
            await asyncio.sleep(MEET_LOOK_S)
            now = asyncio.get_running_loop().time()
        async with self._asking:  # Single-flight: concurrent callers share the result.
            if self._is_fresh(now):
                return
            revisions = self._membership.version, self._versions.revision.changes
            in_use = await self._uses.of([known.digest for known in self._versions.registry.known()])
            self._asked_at = now, *revisions
            if in_use.is_all_run or in_use.run:
                self._versions.registry.are_in_use(in_use.run, in_use.held)

    def _is_fresh(self, now: float) -> bool:
        """Return whether the last usage query is recent and neither members nor encoders have changed since."""
        if self._asked_at is None:
            return False
        queried_at, *revisions = self._asked_at
        return now < queried_at + IN_USE_S and revisions == [self._membership.version, self._versions.revision.changes]

    def has_doubts(self, now: float) -> bool:
        """Expire stale usage data and return whether `retire_unused` should run. Call this every second."""
        if self._asked_at is not None and not self._is_fresh(now):
            self._asked_at = None
            self._versions.registry.may_be_in_use()
        if now < self._look_at or self._membership.gone_ids:  # a dead member may return with its features
            return False
        self._look_at = now + LOOK_S
        return bool(self._doubtful(now))

    def _doubtful(self, now: float) -> list[EncoderIdentity]:
        """Return the encoders that this node owns on the ring, does not use, and has not checked recently."""
        self._used_until = {encoder: until for encoder, until in self._used_until.items() if until > now}
        known = [known for known in self._versions.registry.known() if known.digest not in self._used_until]
        elsewhere = [known for known in known if not self._versions.registry.uses(known.digest)]
        return [known for known in elsewhere if self._neighbourhood.is_owner(bytes(DIGEST_BYTES) + known.digest)]

    async def forget_unused(self) -> None:
        """Retire, cluster-wide, the encoders that no member runs or stores features of."""
        now = asyncio.get_running_loop().time
        for encoder in self._doubtful(now()):
            if await self._uses.is_used(encoder):
                self._used_until[encoder.digest] = now() + LOOK_AGAIN_S
            elif not self._membership.gone_ids and not self._versions.registry.uses(encoder.digest):
                _log.info(
                    "retired encoder %s: no node runs it or stores its features", self._versions.registry.shown(encoder)
                )
                self._versions.registry.end(encoder)
