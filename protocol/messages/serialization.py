"""Serializes messages, and finds the class of each message kind."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final

import msgspec

from ..errors import RemoteProtocolError
from .base import Message, Trait
from .membership import Member


def _find_subclasses(base: type[Message]) -> Iterator[type[Message]]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from _find_subclasses(subclass)


def _find_kinds(trait: Trait) -> frozenset[int]:
    return frozenset(kind for kind, message in MESSAGES.items() if trait in message.traits)


MESSAGES: Final = {message.kind: message for message in _find_subclasses(Message)}
REQUESTS: Final = _find_kinds(Trait.REQUEST)
RESPONSES: Final = _find_kinds(Trait.RESPONSE)
CLIENT_REQUESTS: Final = _find_kinds(Trait.FROM_CLIENT)
CLOUD_NODE_REQUESTS: Final = _find_kinds(Trait.TO_CLOUD_NODE)
WITH_BLOB: Final = _find_kinds(Trait.BLOB)

_encoder = msgspec.msgpack.Encoder()


@cache
def _get_decoder(kind: int) -> msgspec.msgpack.Decoder[Any]:
    """Return the decoder of a message kind. Building all of them at import would slow down every short command."""
    return msgspec.msgpack.Decoder(MESSAGES[kind])


def split_blob(request: Message, sizes: Iterable[int], blob: memoryview) -> list[memoryview]:
    """Return the parts of the blob of `request`, or raise `RemoteProtocolError` unless `sizes` add up."""
    parts, end = [], 0
    for size in sizes:
        parts.append(blob[end : end + size])
        end += size
    if end != len(blob):
        raise RemoteProtocolError(f"{type(request).__name__} lists {end} bytes, but its blob has {len(blob)}")
    return parts


def encode(message: Message | Member) -> bytes:
    """Serialize the fields of a message or Member. The message kind is sent separately, in the frame header."""
    return _encoder.encode(message)


def decode(kind: int, head: bytes | memoryview) -> Message:
    """Parse a message of a known `kind`. Raises `RemoteProtocolError` if `head` is malformed."""
    try:
        message: Message = _get_decoder(kind).decode(head)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:  # Deep nesting causes RecursionError.
        raise RemoteProtocolError(f"{MESSAGES[kind].__name__} cannot be decoded: {error}") from None
    return message
