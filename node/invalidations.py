"""Invalidates an encoder's features on all members, by making another version current or by clearing them."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ..protocol import messages
from ..protocol.errors import EncoderUnavailable
from ..protocol.links import with_derived
from .validity.version_table import Invalidated
from .validity.write_order import clear_name

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from ..protocol.keys import EncoderIdentity
    from .lookup.lookup import Lookup
    from .members.encoder_uses import EncoderUses
    from .members.roster import Roster
    from .peers.writes import WriteSender
    from .placement.cloud_repair import CloudRepair
    from .restart import Lasting
    from .store.tiers import Tiers
    from .validity.sweep import Sweep
    from .validity.version_table import Current
    from .validity.versions import Versions


TELL_TIMEOUT_S = 2.0

_log = logging.getLogger(__name__)


class Invalidations:
    """Changes which versions are current, and drops the features of the others."""

    def __init__(
        self,
        own: Callable[[], Coroutine[Any, Any, EncoderIdentity | None]],
        *,
        versions: Versions,
        store: Tiers,
        roster: Roster,
        uses: EncoderUses,
        sweep: Sweep,
        lasting: Lasting,
        cloud: CloudRepair | None,
        lookup: Lookup,
        sender: WriteSender,
    ) -> None:
        """`own` waits for the identity of this node's encoder."""
        self._own = own
        self._versions = versions
        self._store = store
        self._roster = roster
        self._links = roster.links
        self._gossip = roster.gossip
        self._sweep = sweep
        self._lasting = lasting
        self._cloud = cloud
        self._lookup = lookup
        self._sender = sender
        self._uses = uses
        self._asked_of: set[tuple[int, bytes]] = set()  # for each coming version by its counter: encoders asked for

    async def clear(self, name: str, *, by: str = "") -> int:
        """Delete the features, links and thumbnails of all versions of an encoder, and return the number of copies."""
        _log.info("clearing %s, requested by %s", name, by or "an unknown user")
        known = dict.fromkeys([*self._versions.registry.known(), *(await self._store.encoders_in_cloud() or ())])
        encoders = [each for encoder in known if encoder.name == name for each in with_derived(encoder)]
        dropped = 0
        for each in dict.fromkeys([name, *(encoder.name for encoder in encoders)]):
            dropped += await self._lookup.forget([clear_name(each)], by) or 0
        if self._cloud is not None:
            self._cloud.resume()
        digests = [encoder.digest for encoder in encoders][: messages.KEYS_MAX]
        await asyncio.gather(self._sender.clear_legacy(digests), self._lasting.save_writes())
        return dropped

    # -- which are current ------------------------------------------------------------------------------------------

    async def invalidate(self, name: str, version: str, *, at_once: bool = False, by: str = "") -> Invalidated:
        """Make `version` of encoder `name` current on every member, for a user that the log calls `by`.

        If nodes run that encoder, and none that version yet, it is announced: the first node that runs it makes it
        current. `at_once` does not wait for that.

        `version` may have digits of a fingerprint, to pick one of several encoders with that name and version: features
        of the others go, too.
        """
        if not self._versions.registry.has_name(name):
            with suppress(EncoderUnavailable):
                await self._own()  # otherwise its name would count as a user's encoder
        named = self._versions.registry.of_version(name, version)
        version = named[0].version if named else version
        if not at_once and not await self._is_ready_for(name, version):
            self._versions.table.announce(name, version, by)
            _log.info("%s will be current when a node runs it, requested by %s", f"{name}@{version}", by)
            await self._lasting.save_versions()
            await self._links.tell(messages.State([], [], [], self._gossip.coming()), TELL_TIMEOUT_S)
            running = [
                one for one in self._versions.registry.made_by_nodes(name) if self._versions.table.is_current(one)
            ]
            of_use = {self._versions.registry.shown(one): self._store.count_of(one.digest) for one in running}
            return Invalidated(version, is_current=False, of_use=of_use)
        others = [known for known in self._versions.registry.of_version(name, version) if known not in named]
        self._versions.table.make_current(name, version, by)
        gone = await self._apply_current(name)
        if others:
            gone += sum([await self._store.remove_encoder(other.digest) for other in others])
            if self._cloud is not None:
                self._cloud.remove_encoders(others)
            await self._links.tell(messages.Forget([], [other.digest for other in others]), TELL_TIMEOUT_S)
        return Invalidated(version, is_current=True, forgotten=gone)

    async def _apply_current(self, name: str) -> int:
        """Drop the features of outdated versions here and on all members; how many this node dropped."""
        gone = self._sweep.outdated()
        current = self._versions.table.current()[name]
        _log.info(
            "%s is current now, requested by %s: dropped %d features of other versions",
            f"{name}@{current.version}",
            current.by,
            gone,
        )
        known = [known for known in self._versions.registry.known() if known.name == name]
        if self._cloud is not None:
            self._cloud.remove_encoders(each for each in known if not self._versions.table.is_current(each))
        await self._lasting.save_versions()
        self._gossip.announce_current(name)
        self._roster.spread()
        await self._links.tell(messages.State([], [], self._gossip.current()), TELL_TIMEOUT_S)
        return gone

    # -- which are coming -------------------------------------------------------------------------------------------

    def may_have_come(self) -> bool:
        """Whether a node may run a coming version now; called each second."""
        return any(self._unasked(name, one) for name, one in self._versions.table.coming().items())

    async def take_up(self) -> None:
        """Make the coming versions current that a node runs now.

        A node that runs one does it itself, but nodes of the first release cannot. So this node asks the members once
        for each encoder that may be the coming one.
        """
        for name, one in self._versions.table.coming().items():
            unasked = self._unasked(name, one)
            if unasked and await self._is_run(unasked) and self._versions.table.coming().get(name) == one:
                self._versions.table.has_come(name)
                await self._apply_current(name)
            self._asked_of |= {(one.counter, encoder.digest) for encoder in unasked}
        counters = {one.counter for one in self._versions.table.coming().values()}
        self._asked_of = {asked for asked in self._asked_of if asked[0] in counters}

    def _unasked(self, name: str, coming: Current) -> list[EncoderIdentity]:
        made = self._versions.registry.made_by_nodes(name, coming.version)
        return [
            one
            for one in made
            if one == self._versions.registry.own or (coming.counter, one.digest) not in self._asked_of
        ]

    async def _is_ready_for(self, name: str, version: str) -> bool:
        """Whether `version` of `name` may become current now: users declare that encoder, or a node runs it."""
        if not self._versions.registry.made_by_nodes(name):
            return True
        return await self._is_run(self._versions.registry.made_by_nodes(name, version))

    async def _is_run(self, encoders: Sequence[EncoderIdentity]) -> bool:
        """Whether a node runs one of `encoders`, or may run it: nodes of the first release do not answer that."""
        if self._versions.registry.own in encoders:
            return True
        if not encoders:
            return False
        in_use = await self._uses.of([encoder.digest for encoder in encoders])
        return bool(in_use.run) or not in_use.is_all_run
