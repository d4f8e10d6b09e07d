"""Applies the rule of `common/text_models.py` in the client, so that it also works with nodes that lack it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...common.text_models import SeveralTextModels, encode_with_other_model
from ...common.text_models import may_read_text as may_read_text
from ...protocol.errors import EdgeCacheError
from ...protocol.problems import ProblemCode
from ..errors import CorruptImage, Refused
from .member_models import list_running_models

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ...protocol.features import Features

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
    own_names = [each["name"] for each in fleet["node"].get("weights") or ()]
    try:
        return await encode_with_other_model(
            encode, failure, _find_default_name(fleet), list_running_models(fleet), own_names
        )
    except SeveralTextModels as error:
        raise Refused(400, str(error), code=ProblemCode.AMBIGUOUS_ENCODER) from None


def _find_default_name(fleet: dict[str, Any]) -> str:
    """Return the name of the responding node's default encoder, even if that has not loaded, or an empty string."""
    node = fleet["node"]
    if node.get("encoder"):
        return str(node["encoder"]).partition("@")[0]
    for member in fleet["members"]:
        for state in member.get("encoder_states") or ():
            if member["id"] == node["id"] and state["is_default"]:
                return str(state.get("expected_name", ""))
    return ""
