"""Keeps track of encoders, and announces them to all members: the node's own, those of its users, and the cloud's.

When no member runs an encoder or has features of it any more, all forget it: the owner that the ring names for it
starts that.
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

# Reading a model keeps all cores of a small device busy for seconds, so the node meets its peers first. If an image
# comes before that, the encoder starts at once.
ENCODER_DELAY_S = 1.0
TELL_TIMEOUT_S = 2.0
# Devices that are switched on together do not start equally fast: a node without an encoder may first meet others
# without one.
MEET_S = 10.0
MEET_LOOK_S = 0.05
CLOUD_ENCODERS_MAX = 16  # new ones from the cloud for one question; all encoders known before stay known
# The members' answers about encoders that they run are valid for so long: one may have loaded since.
IN_USE_S = 3.0
LOOK_S = 10.0
# How often an owner asks whether an encoder is still in use elsewhere; that takes one question.
LOOK_AGAIN_S = 60.0

_log = logging.getLogger(__name__)


class KnownEncoders:
    """Finds encoders for one node, and announces them to the others."""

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
        """`expects_others`: this node looks for members, and may just not have met any yet."""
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
        self._asked_at: tuple[float, int, int] | None = None  # with the counts of changes then
        self._look_at = 0.0
        self._used_until: dict[bytes, float] = {}
        self._trouble: str | None = None
        if own is not None and own.known is not None:
            versions.registry.use(own.known.identity, own.known.shape)

    # -- the node's own -----------------------------------------------------------------------------------------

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
        # No request names this one, so ask now. The cloud's other encoders are looked up when a request names them.
        await self.ask_cloud_for(UNNAMED, None)

    async def own(self) -> EncoderIdentity | None:
        """The identity of the node's own encoder; waits while a model that must be read loads. EncoderUnavailable."""
        if self._own is None:
            return None
        try:
            described = await self._own.described()
        except EncoderUnavailable as error:
            self._trouble = str(error)
            raise
        self._trouble = None
        self._versions.registry.use(described.identity, described.shape)
        return described.identity

    # -- others ---------------------------------------------------------------------------------------------------

    async def ask_cloud_for(self, name: str | None, version: str | None) -> bool | None:
        """Ask the cloud for encoders of that name and version, or for all; whether it knows one. None: no answer.

        For encoders that this node does not know: a node that has just started without one knows only what its peers
        know, and the cloud may hold more.
        """
        if (there := await self._store.encoders_in_cloud()) is None:
            return None
        listed = [it for it in there if name is None or it.name == name]
        listed = [it for it in listed if version in (None, it.version) or it.is_spelled(version)][:CLOUD_ENCODERS_MAX]
        return sum(map(self._versions.registry.learn, listed)) > 0

    async def introduce(self, encoder: EncoderIdentity, dim: int = 0) -> str | None:
        """Announce to every member the `encoder` of features that a user stores, if it is new to this node.

        The features have `dim` numbers a token (0: unknown). If its other features have a different width, this
        returns a warning, or raises AnotherLength with `strict_width`.

        Rumors would take a second or two, but programs ask other members for the features, by the encoder's name, as
        soon as this node has acknowledged them. It does not wait for a member that answers late: that one hangs, and
        reads this message before any later question for those features, or hears the rumor.
        """
        if dim and not self._versions.registry.length(encoder).dim and self._store.memory.count_of(encoder.digest):
            # These came from the cloud, or from a member that does not send lengths.
            self._versions.registry.saw(next(held for held in self._store.memory if held.key.encoder == encoder))
        try:
            is_news = self._versions.registry.bring(encoder, dim)
        except AnotherLength as error:
            # Members that we cannot reach may hold thousands of features, so do not change the length for all.
            if self._membership.gone_ids or await self._uses.is_used(encoder):
                if self._strict_width:
                    raise
                return self._warn_of_widths(encoder, error)
            self._versions.registry.end(encoder)
            is_news = self._versions.registry.bring(encoder, dim)
        if is_news:
            said = messages.State([], [self._gossip.encoder(encoder)], [])
            await self._links.tell(said, TELL_TIMEOUT_S, patience_s=self._neighbourhood.late_after_s)
        return None

    def _warn_of_widths(self, encoder: EncoderIdentity, error: AnotherLength) -> str:
        warning = f"stored features of mixed widths, which --strict-width would refuse: {error}"
        if encoder.digest not in self._mixed and len(self._mixed) < messages.ENCODERS_MAX:
            self._mixed.add(encoder.digest)
            _log.warning("%s", warning)
        return warning

    # -- which are in use -----------------------------------------------------------------------------------------

    async def ask_who_runs(self) -> None:
        """Ask members which encoders they run, and of which they have features, since a name may fit several."""
        now = asyncio.get_running_loop().time()
        while not self._versions.registry.known() and now < self._meets_until:
            await asyncio.sleep(MEET_LOOK_S)
            now = asyncio.get_running_loop().time()
        async with self._asking:  # calls that come meanwhile share the answer
            if self._is_fresh(now):
                return
            of_what = self._membership.version, self._versions.revision.changes
            in_use = await self._uses.of([known.digest for known in self._versions.registry.known()])
            self._asked_at = now, *of_what
            if in_use.is_all_run or in_use.run:
                self._versions.registry.are_in_use(in_use.run, in_use.held)

    def _is_fresh(self, now: float) -> bool:
        """Whether the members' answers are still valid."""
        if self._asked_at is None:
            return False
        asked_at, *of_what = self._asked_at
        return now < asked_at + IN_USE_S and of_what == [self._membership.version, self._versions.revision.changes]

    def has_doubts(self, now: float) -> bool:
        """Whether there are encoders to check for use; called each second."""
        if self._asked_at is not None and not self._is_fresh(now):
            self._asked_at = None
            self._versions.registry.may_be_in_use()
        if now < self._look_at or self._membership.gone_ids:  # a dead member may return with its features
            return False
        self._look_at = now + LOOK_S
        return bool(self._doubtful(now))

    def _doubtful(self, now: float) -> list[EncoderIdentity]:
        """The encoders that this node owns, does not use itself, and should check now."""
        self._used_until = {encoder: until for encoder, until in self._used_until.items() if until > now}
        known = [known for known in self._versions.registry.known() if known.digest not in self._used_until]
        elsewhere = [known for known in known if not self._versions.registry.uses(known.digest)]
        return [known for known in elsewhere if self._neighbourhood.is_owner(bytes(DIGEST_BYTES) + known.digest)]

    async def forget_unused(self) -> None:
        """Forget, on all members, the encoders that no member runs or has features of."""
        now = asyncio.get_running_loop().time
        for encoder in self._doubtful(now()):
            if await self._uses.is_used(encoder):
                self._used_until[encoder.digest] = now() + LOOK_AGAIN_S
            elif not self._membership.gone_ids and not self._versions.registry.uses(encoder.digest):
                _log.info(
                    "%s is forgotten: no node runs it or has features of it", self._versions.registry.shown(encoder)
                )
                self._versions.registry.end(encoder)
