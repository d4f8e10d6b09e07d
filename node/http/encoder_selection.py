"""Resolves the encoder that an HTTP request refers to."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from ...protocol.errors import EdgeCacheError, EncoderUnavailable, InvalidValue
from ...protocol.keys import (
    ENCODER_VERSION_CHARS_MAX,
    UNNAMED,
    VERSION_USUAL,
    EncoderIdentity,
)
from ..lookup.found import Reach
from ..lookup.unanswered import Unanswered
from ..validity.errors import SeveralEncoders, UnknownEncoder
from .query import Ask

if TYPE_CHECKING:
    from .face import NodeFace


class Meant(NamedTuple):
    """The encoders whose features may answer a request, in order of preference."""

    encoders: list[EncoderIdentity]
    trouble: EdgeCacheError | None = None
    """Why the encoder in the request is not among them."""


class Meaning:
    """Finds the encoder that a request means, by the name and version in its query, if any (`docs/identities.md`).

    After a start, if there may be members, this node first waits until one has sent the known encoders. Otherwise the
    same request could mean another encoder a moment later, or on another node.
    """

    def __init__(self, node: NodeFace) -> None:
        self._node = node

    async def of(self, ask: Ask) -> Meant:
        """The encoders whose features may answer a request without an image.

        A request without an encoder gets features of the one that nodes run, or else unnamed features. For a user's
        encoder, name and version are enough, even if this node does not know it.
        """
        encoders: list[EncoderIdentity] = []
        trouble = None
        try:
            encoders.append(await self.encoder(ask))
        except EdgeCacheError as error:
            trouble = error
        name, version = ask.encoder, ask.version
        if name is None:
            encoders += self._node.versions.resolver.unnamed(version)
            name, version = UNNAMED, version or VERSION_USUAL
        is_unknown = isinstance(trouble, UnknownEncoder | Unanswered)
        if is_unknown and not encoders and 0 < len(version or "") <= ENCODER_VERSION_CHARS_MAX:
            encoders.append(EncoderIdentity.declared(name, version or ""))
        if trouble is not None and not encoders:
            raise trouble
        return Meant(encoders, trouble)

    async def encoder(self, ask: Ask) -> EncoderIdentity:
        """The encoder that `ask` means. Waits for the node's own to load only if it could be that one.

        Raises what `Versions.resolve` does, and Unanswered if the cloud or members may know it but do not answer.
        """
        trouble: EdgeCacheError | None = None
        if ask.encoder is None:
            try:
                await self._node.own_encoder()
            except EncoderUnavailable as error:  # other nodes may run one
                trouble = error
        else:
            with suppress(UnknownEncoder):
                return await self._resolved(ask)
            await self.own_or_none()
        if ask.encoder is not None or self._node.versions.registry.own is None:
            await self._node.caught_up()
        try:
            return await self._resolved(ask)
        except UnknownEncoder:
            is_in_cloud = ask.reach is Reach.ANY and await self._node.ask_cloud_for(ask.encoder, ask.version)
            if not is_in_cloud:
                trouble = trouble or self._node.lookup.doubt()
                if trouble is None and is_in_cloud is None:
                    trouble = Unanswered("the cloud does not answer which encoders it knows", is_lasting=True)
                if trouble is not None:
                    raise trouble from None
                raise
        return await self._resolved(ask)

    async def encoder_for_image(self, ask: Ask) -> EncoderIdentity:
        """Like `encoder`, for an image to encode; EncoderUnavailable if no node runs an encoder."""
        if ask.encoder == UNNAMED:
            raise InvalidValue(f"encoder {UNNAMED}: names features put without an encoder, and cannot encode images")
        if ask.encoder is None:
            await self._node.own_encoder()
        else:
            await self.own_or_none()
        with suppress(UnknownEncoder):
            return await self.encoder(ask)
        await self._node.ask_who_runs()  # just after a start, this waits for a member that runs one
        try:
            return await self._resolved(ask)
        except UnknownEncoder as error:
            if ask.encoder is not None:
                raise
            hint = "use a node that runs one, as edgecache-node does after pip install 'edgecache[encoder]'"
            raise EncoderUnavailable(f"{error}: {hint}", retry_after_s=60) from None

    async def own_or_none(self) -> EncoderIdentity | None:
        """The node's own encoder; waits while it loads."""
        with suppress(EncoderUnavailable):
            return await self._node.own_encoder()
        return None

    async def _resolved(self, ask: Ask) -> EncoderIdentity:
        """The encoder that `ask` means, as far as this node knows; if several fit, it asks the members."""
        with suppress(SeveralEncoders):
            return self._node.versions.resolver.resolve(ask.encoder, ask.version)
        await self._node.ask_who_runs()
        return self._node.versions.resolver.resolve(ask.encoder, ask.version)
