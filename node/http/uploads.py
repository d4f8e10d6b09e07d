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
    """Convert an uploaded body to a payload for the image `digest` and the encoder in `query`.

    Raises `Problem` for an unsupported media type (415) or an invalid body (422), and propagates the errors of
    `EncoderResolver.resolve`.
    """
    media_type = _kind(declared, body)
    if media_type == Form.PAYLOAD:
        return await _payload(body, digest, ask, versions)
    key = ask.key(digest, versions.resolver.resolve(ask.encoder, ask.version, declare=True))
    min_fidelity = max(ask.min_fidelity, payloads.FIDELITY_USUAL)

    def build_payload() -> Payload:
        if media_type == UNBOUND:
            unbound = payloads.parse(body)
            return unbound.under(key if unbound.is_open else FeatureKey(key.digest, key.encoder))
        tensor, metadata = (
            safetensors_features(body)
            if media_type == Form.SAFETENSORS
            else (Given.of_one_image(npy_array(body)), NOTHING)
        )
        return payloads.encode(tensor, key, min_fidelity=min_fidelity, exact=ask.exact, note=metadata)

    try:
        payload = await aside(len(body), build_payload)
    except (NotATensor, InvalidValue, CorruptPayload) as error:
        raise Problem(422, str(error)) from None
    if ask.exact and payload.fidelity < 1:
        raise Problem(422, f"exact: the client has already rounded these features (fidelity {payload.fidelity:.6f})")
    return _fitting(payload, versions)


async def _payload(body: bytes, digest: bytes, ask: Ask, versions: Versions) -> Payload:
    """Parse a serialized payload. Raises `Problem` (422) if it is corrupt or has the wrong image or encoder."""
    try:
        payload = await aside(len(body), payloads.parse, body)
    except CorruptPayload as error:
        raise Problem(422, str(error)) from None
    if payload.key.digest != ask.kept_as(digest):
        raise Problem(422, "payload: its header has another image's digest")
    encoder = payload.key.encoder
    matches_fingerprint = ask.version is not None and encoder.is_spelled(ask.version)
    if ask.encoder not in (None, encoder.name) or not (matches_fingerprint or ask.version in (None, encoder.version)):
        raise Problem(422, f"payload: its header names {encoder}")
    if matches_fingerprint or encoder in versions.registry.known():
        versions.table.check_current(encoder.name, encoder.version)
    elif (known := versions.resolver.resolve(encoder.name, encoder.version, declare=True)) in versions.registry.known():
        exact_query = f"encoder={encoder.name}&version={encoder.version_with(FINGERPRINT_DIGITS_MIN)}"
        raise Problem(
            422,
            f"payload: its {encoder} differs in weights, preprocessing or shape from this node's {known.name}@"
            f"{known.version_with(FINGERPRINT_DIGITS_MIN)}; to store both, use {exact_query}",
        )
    return _fitting(payload, versions)


def _fitting(payload: Payload, versions: Versions) -> Payload:
    """Return `payload`, or raise `Problem` (422) if its encoder produces a different shape."""
    if not versions.registry.fits(payload):
        shape = (payload.tokens, payload.dim)
        raise Problem(422, f"features of shape {shape}: {payload.key.encoder} produces {versions.registry.own_shape}")
    return payload


def _kind(declared: str, body: bytes) -> str:
    """Return the declared media type, or sniff `body` if it is generic. Raises `Problem` if it is unsupported."""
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
