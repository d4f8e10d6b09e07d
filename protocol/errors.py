"""Exception types, grouped by cause.

Internal bugs fail assertions. Expected conditions, such as a dead peer, a timeout or a miss, are return values.
Exceptions report faults of the caller (`InvalidValue`, `ImageError`), a peer (`RemoteProtocolError`) or the encoder.
"""

from __future__ import annotations

from typing import Any


class EdgeCacheError(Exception):
    """Base class of all edgecache errors. Messages state the offending value and the limit."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the message and the attributes, so that a worker process can pass the error to its parent.

        By default, unpickling calls the constructor with the message, which fails if it has other parameters.
        """
        return _restore_error, (type(self), self.args), self.__dict__


def _restore_error(kind: type[EdgeCacheError], args: tuple[Any, ...]) -> EdgeCacheError:
    error = kind.__new__(kind)
    error.args = args
    return error


class InvalidValue(EdgeCacheError, ValueError):
    """An argument or setting is invalid."""


class ChatTooLong(InvalidValue):
    """A chat does not fit in the model's context."""

    code = "context_length_exceeded"  # As in OpenAI's API.


class NotSearchable(InvalidValue):
    """An entry that no search can return was given a label."""


class TooManyLabels(EdgeCacheError):
    """An image that has the maximum number of labels was given another."""


class RemoteProtocolError(EdgeCacheError):
    """A peer violated the protocol. The node closes that connection, counts the error and continues."""


class CorruptPayload(RemoteProtocolError):
    """A payload is malformed, is damaged or belongs to another key."""


class ImageError(EdgeCacheError):
    """Base class for images that cannot be encoded."""


class UnsupportedImage(ImageError):
    """The image format is not supported."""


class UndecodableImage(ImageError):
    """The data looks like an image but cannot be decoded."""


class DeadlyImage(UndecodableImage):
    """The image repeatedly crashed the encoder process and is temporarily blocked."""


class ImageTooLarge(ImageError):
    """The image exceeds the byte or pixel limit. Raised before any pixels are allocated."""


class EncoderUnavailable(EdgeCacheError):
    """The encoder has failed, is still starting or is not configured. Retry after `retry_after_s` seconds."""

    def __init__(self, reason: str, retry_after_s: float = 1.0) -> None:
        super().__init__(reason)
        self.retry_after_s = retry_after_s


class EncoderBusy(EncoderUnavailable):
    """The encoder's queue has no room for the image."""


class EncoderOverloaded(EncoderBusy):
    """The encoder has more work than it can finish while its callers wait."""

    @property
    def detail(self) -> str:
        """The explanation that a client receives."""
        return f"The encoder is overloaded: {self}. Send fewer images, raise the timeout or add a device."


class StaysHere(EncoderUnavailable):
    """This node cannot serve the request, and neither it nor the client may take the request to another node."""


class ClusterOverloaded(EncoderOverloaded, StaysHere):
    """Every encoder that may have the image is overloaded, so the client need not try another node."""
