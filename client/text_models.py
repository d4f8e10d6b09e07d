"""Chooses the model for a search by text when the default one cannot read text."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ..protocol.errors import EdgeCacheError
from ..protocol.pooling import DINOV2_SMALL
from ..protocol.problems import ProblemCode
from .errors import CorruptImage, Refused
from .member_models import list_running_models

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ..protocol.features import Features
    from .transports.default_encoder import EncoderName

    EncodeText = Callable[[str | None, str | None], Awaitable[Features]]


def may_read_text(name: str) -> bool:
    """Return False if the encoder `name` is known to read only images. Any other has to be tried."""
    if name.startswith("hf:"):
        return name.endswith("?output=projected")
    return name.partition("?")[0] not in (DINOV2_SMALL, "edgecache/tiny") and not name.startswith(("vit:", "onnx:"))


async def encode_text(encode: EncodeText, fetch_fleet: Callable[[], Awaitable[dict[str, Any]]]) -> Features:
    """Return the features of a text from the default model, or else from the only running one that reads text.

    Raises:
        Refused: If no model reads text, or if several do.
    """
    try:
        return await encode(None, None)
    except Refused as refusal:
        if not isinstance(refusal, CorruptImage) and refusal.status not in (400, 503):
            raise
        failure = refusal
    running: list[EncoderName] = []
    with suppress(EdgeCacheError):
        fleet = await fetch_fleet()
        running = list_running_models(fleet)
        default = fleet["node"].get("encoder")
        if default and may_read_text(default.partition("@")[0]) and not isinstance(failure, CorruptImage):
            running = []  # It is only unavailable, and another model would search other images.
    results = {}
    for model in running:
        if may_read_text(model.name):
            with suppress(CorruptImage):
                results[model] = await encode(model.name, model.version)
    if len(results) > 1:
        names = " and ".join(sorted(map(str, results)))
        detail = f"the default model cannot read text, but {names} can: add encoder=NAME"
        raise Refused(400, detail, code=ProblemCode.AMBIGUOUS_ENCODER)
    if not results:
        raise failure
    return results.popitem()[1]
