"""Converts uploaded features into payloads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...common.tasks import aside
from ...protocol import payload as payloads
from ...protocol.errors import CorruptPayload, InvalidValue
from ...protocol.given import Given
from ...protocol.http import UNBOUND, Form
from ...protocol.keys import FINGERPRINT_DIGITS_MIN, FeatureKey
from ...protocol.notes import NOTHING
from ...protocol.tensor_files import NPY_MAGIC, NotATensor, is_safetensors, npy_array, safetensors_features
from .bodies import UNSPECIFIC_TYPES
from .image_checks import how_to_encode
from .problems import Problem

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from ..validity.versions import Versions
    from .query import Ask


async def uploaded(declared: str, body: bytes, digest: bytes, ask: Ask, versions: Versions) -> Payload:
    """The features in `body`, for the image `digest` and the encoder that `ask` names.

    Problem 415 for an unknown media type, 422 for any fault in the bytes; and what `Versions.resolve` raises.
    """
    kind = _kind(declared, body)
    if kind == Form.PAYLOAD:
        return await _payload(body, digest, ask, versions)
    key = ask.key(digest, versions.resolver.resolve(ask.encoder, ask.version, declare=True))
    least = max(ask.min_fidelity, payloads.FIDELITY_USUAL)

    def encoded() -> Payload:
        if kind == UNBOUND:
            unbound = payloads.parse(body)
            return unbound.under(key if unbound.is_open else FeatureKey(key.digest, key.encoder))
        given, note = (
            safetensors_features(body) if kind == Form.SAFETENSORS else (Given.of_one_image(npy_array(body)), NOTHING)
        )
        return payloads.encode(given, key, min_fidelity=least, exact=ask.exact, note=note)

    try:
        payload = await aside(len(body), encoded)
    except (NotATensor, InvalidValue, CorruptPayload) as error:
        raise Problem(422, str(error)) from None
    if ask.exact and payload.fidelity < 1:
        raise Problem(422, f"exact: the client has already rounded these features (fidelity {payload.fidelity:.6f})")
    return _fitting(payload, versions)


async def _payload(body: bytes, digest: bytes, ask: Ask, versions: Versions) -> Payload:
    """The payload `body`; Problem 422 if its image or encoder is not the one that the request or this node means."""
    try:
        payload = await aside(len(body), payloads.parse, body)
    except CorruptPayload as error:
        raise Problem(422, str(error)) from None
    if payload.key.digest != ask.kept_as(digest):
        raise Problem(422, "payload: its header has another image's digest")
    encoder = payload.key.encoder
    is_spelled = ask.version is not None and encoder.is_spelled(ask.version)
    if ask.encoder not in (None, encoder.name) or not (is_spelled or ask.version in (None, encoder.version)):
        raise Problem(422, f"payload: its header names {encoder}")
    if is_spelled or encoder in versions.registry.known():
        versions.table.check_current(encoder.name, encoder.version)
    elif (known := versions.resolver.resolve(encoder.name, encoder.version, declare=True)) in versions.registry.known():
        exactly = f"encoder={encoder.name}&version={encoder.version_with(FINGERPRINT_DIGITS_MIN)}"
        raise Problem(
            422,
            f"payload: its {encoder} has other weights, preprocessing or shape than the one here, {known.name}@"
            f"{known.version_with(FINGERPRINT_DIGITS_MIN)}; to store both, use {exactly}",
        )
    return _fitting(payload, versions)


def _fitting(payload: Payload, versions: Versions) -> Payload:
    if not versions.registry.fits(payload):
        shape = (payload.tokens, payload.dim)
        raise Problem(422, f"features of shape {shape}: {payload.key.encoder} makes {versions.registry.own_shape}")
    return payload


def _kind(declared: str, body: bytes) -> str:
    """The media type of the body: as declared, otherwise by its first bytes."""
    if declared == UNBOUND:
        return UNBOUND
    if declared not in UNSPECIFIC_TYPES:
        try:
            return Form(declared)
        except ValueError:
            raise Problem(
                415, f"Content-Type {declared!a}: expected {', '.join(Form)}{how_to_encode(declared, body)}"
            ) from None
    if body.startswith(NPY_MAGIC):
        return Form.NPY
    if body.startswith(payloads.MAGIC):
        return Form.PAYLOAD
    if is_safetensors(body):
        return Form.SAFETENSORS
    raise Problem(422, f"the body is neither npy nor safetensors{how_to_encode(declared, body)}")
