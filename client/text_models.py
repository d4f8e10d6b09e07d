"""Applies the rule of `common/text_models.py` in the client, so that it also works with nodes that lack it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..common.text_models import SeveralTextModels, encode_with_other_model
from ..common.text_models import may_read_text as may_read_text
from ..protocol.errors import EdgeCacheError
from ..protocol.problems import ProblemCode
from .errors import CorruptImage, Refused
from .member_models import list_running_models

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ..protocol.features import Features

    EncodeText = Callable[[str | None, str | None], Awaitable[Features]]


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
    try:
        fleet = await fetch_fleet()
    except EdgeCacheError:
        raise failure from None
    default = (fleet["node"].get("encoder") or "").partition("@")[0]
    try:
        return await encode_with_other_model(encode, failure, default, list_running_models(fleet))
    except SeveralTextModels as error:
        raise Refused(400, str(error), code=ProblemCode.AMBIGUOUS_ENCODER) from None
