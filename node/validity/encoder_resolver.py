"""Resolves encoder names."""

from __future__ import annotations

from collections.abc import Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING

from ...protocol.keys import (
    UNNAMED,
    VERSION_USUAL,
    EncoderIdentity,
)
from ...protocol.links import is_linker
from .encoder_registry import EncoderRegistry
from .errors import NAMED_MAX, AnotherVersionIsCurrent, SeveralEncoders, UnknownEncoder, format_names
from .version_table import VersionTable

if TYPE_CHECKING:
    pass

PART_CHARS_MIN = 4  # of a name, such as `tiny` for `edgecache/tiny`


class EncoderResolver:
    """Resolves the optional encoder name and version of a request to one identity."""

    def __init__(self, registry: EncoderRegistry, table: VersionTable) -> None:
        self._registry = registry
        self._table = table

    def resolve(self, name: str | None, version: str | None, *, declare: bool = False) -> EncoderIdentity:
        """The identity that a request means by `name` and `version`, either of which it may leave out.

        With `declare`, for features that a user puts, an unknown name and version make a new encoder; features without
        a name are UNNAMED, and answer for no encoder. Raises SeveralEncoders when the request fits more than one,
        UnknownEncoder, or AnotherVersionIsCurrent.
        """
        if name is None and declare:
            return self._unnamed(version)
        if name is None:
            name = self._registry.own.name if self._registry.own is not None else self._usual_name()
        if version is None:
            return self._usual(name, declare)
        named = self._registry.of_version(name, version)
        if named and named[0].version != version:  # `version` has digits of the fingerprint
            self._table.check_current(name, named[0].version)
            return self._one_of(named)
        self._table.check_current(name, version)
        if self._registry.own is not None and self._registry.own.name == name:
            if self._registry.own.version == version:
                return self._registry.own
            if self._table.current_version(name) is None and (declare or not named):
                raise AnotherVersionIsCurrent(
                    f"{name}: requested version {version}, but {self._registry.own.version} is current"
                )
        if named:
            return self._one_of(named)
        if declare:
            return EncoderIdentity.declared(name, version)
        raise UnknownEncoder(
            f"{name}@{version}: this node has not heard of this encoder{self._table.known_encoders_hint(name)}"
        )

    def like(self, name: str) -> list[str]:
        """The known names that a user who wrote `name` may have meant; none if it has had a current version."""
        if self._table.current_version(name) is not None or name in self._table.coming() or name == UNNAMED:
            return []
        names = {known.name.lower(): known.name for known in self._registry.known() if not is_linker(known)}
        wrote = name.lower()
        parts = [known for known in names if len(wrote) >= PART_CHARS_MIN and wrote in known]
        return [names[known] for known in parts or get_close_matches(wrote, names)][:NAMED_MAX]

    def unnamed(self, version: str | None) -> list[EncoderIdentity]:
        """The unnamed identities to try when a request names no encoder and the one that it means has no features."""
        unnamed = [known for known in self._registry.known() if known.name == UNNAMED and self._table.is_current(known)]
        wanted = [known for known in unnamed if version in (None, known.version)]
        return sorted(wanted, key=lambda known: known.version != VERSION_USUAL)

    def _unnamed(self, version: str | None) -> EncoderIdentity:
        if version is None:
            version = self._table.current_version(UNNAMED) or VERSION_USUAL
        self._table.check_current(UNNAMED, version)
        return EncoderIdentity.declared(UNNAMED, version)

    def _usual_name(self) -> str:
        """The name of the encoder that nodes run, even if they are away now; if there is none, the only known name.

        Names that users invent for their own features do not matter while there are features of a node's encoder.
        """
        named = [known for known in self._registry.known() if known.name != UNNAMED and not is_linker(known)]
        known = [known for known in named if self._table.is_current(known)] or named
        run = [known for known in known if not known.is_declared]
        if self._registry.in_use is not None and len({known.name for known in run}) > 1:
            run = [known for known in run if known.digest in self._registry.in_use[0]]
        names = sorted({known.name for known in run or known})
        if len(names) == 1:
            return names[0]
        if run:
            raise SeveralEncoders(f"encoder: missing, and nodes run {format_names(names)}: add encoder=NAME", run)
        if names:
            raise UnknownEncoder(f"encoder: missing, no node runs one, and users have put {format_names(names)}")
        raise UnknownEncoder("this node runs no encoder and has not heard of any")

    def _usual(self, name: str, declare: bool) -> EncoderIdentity:
        """The identity that a name alone means."""
        current = self._table.current_version(name)
        if (
            self._registry.own is not None
            and self._registry.own.name == name
            and current in (None, self._registry.own.version)
        ):
            return self._registry.own
        known = [known for known in self._registry.known() if known.name == name and current in (None, known.version)]
        if known:
            return self._one_of(known)
        if declare:
            return EncoderIdentity.declared(name, current or VERSION_USUAL)
        if current is None:
            raise UnknownEncoder(
                f"{name}: this node has not heard of this encoder{self._table.known_encoders_hint(name)}"
            )
        raise UnknownEncoder(f"{name}: version {current} is current, and this node knows of no encoder that makes it")

    def _one_of(self, meant: Sequence[EncoderIdentity]) -> EncoderIdentity:
        """The likely one of `meant`, which share a name; SeveralEncoders when more than one is likely."""
        likely = self._likely(meant)
        if len(likely) == 1:
            return likely[0]
        name, versions = likely[0].name, [self._registry.version_of(known) for known in likely]
        if len({known.version for known in likely}) == 1:
            shared = (
                f"{likely[0]}: {len(likely)} encoders with different weights, preprocessing or shape have this name"
            )
            raise SeveralEncoders(f"{shared}: add version={format_names(versions, ' or version=')}", likely)
        raise SeveralEncoders(
            f"version: missing, and {name} has versions {format_names(versions)}: add version=V", likely
        )

    def _likely(self, meant: Sequence[EncoderIdentity]) -> Sequence[EncoderIdentity]:
        """Those of `meant` that a member runs now; if none, those that a member has features of; if none, all."""
        if len(meant) > 1 and self._registry.in_use is not None:
            for in_use in self._registry.in_use:
                if likely := [known for known in meant if known.digest in in_use]:
                    return likely
        return meant
