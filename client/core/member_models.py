"""Reads which models the members run from the body of GET /v1/fleet."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...protocol.phases import Phase
from ..transports.default_encoder import EncoderName

if TYPE_CHECKING:
    from collections.abc import Mapping


def list_models(member: Mapping[str, Any]) -> list[EncoderName]:
    """Return the encoders that `member` runs, starting with its default."""
    names = [member.get("encoder"), *(member.get("secondary_encoders") or ())]
    return [EncoderName.parse(name) for name in names if name]


def list_running_models(fleet: Mapping[str, Any]) -> list[EncoderName]:
    return list(dict.fromkeys(model for member in fleet["members"] for model in list_models(member)))


def may_run(fleet: Mapping[str, Any], model: EncoderName) -> bool:
    """Return whether a member runs `model` or may be about to. A member reports a load before it lists the model."""
    states = [state for member in fleet["members"] for state in member.get("encoder_states") or ()]
    loaded = [EncoderName(state["encoder"], state["exact_version"]) for state in states if state.get("exact_version")]
    return has_unidentified_models(fleet) or any(map(model.matches, [*list_running_models(fleet), *loaded]))


def has_absent_members(fleet: Mapping[str, Any]) -> bool:
    """Return whether a member is away, or too slow to report what it runs."""
    return any(member.get("state") != "alive" or member.get("requests") is None for member in fleet["members"])


def has_unidentified_models(fleet: Mapping[str, Any]) -> bool:
    """Return whether a member is loading a model whose name is not known yet."""
    states = [state for member in fleet["members"] for state in member.get("encoder_states") or ()]
    return any(not state["is_identified"] and state["phase"] != Phase.FAILED for state in states)


def list_exact_models(member: Mapping[str, Any]) -> list[EncoderName]:
    """Do what `list_models` does, with each fingerprint."""
    states = [state for state in member.get("encoder_states") or () if state.get("exact_version")]
    exact = [EncoderName(state["encoder"], state["exact_version"]) for state in states]
    return [next(filter(model.matches, exact), model) for model in list_models(member)]
