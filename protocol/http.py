"""Media types, headers and size limits of the HTTP API."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from .keys import (
    DIGEST_BYTES,
    EncoderIdentity,
    FeatureKey,
    OpenKey,
)
from .payload import PAYLOAD_BYTES_MAX

if TYPE_CHECKING:
    pass


# A batch may name 1,024 images. Those of a ViT-B/16 have 196 × 768 float32 each: 588 MiB.
BATCH_BYTES_MAX = 640 * 1024 * 1024


class Form(StrEnum):
    """The media types of one image's features. A caller without a preference gets the first."""

    NPY = "application/x-npy"
    SAFETENSORS = "application/vnd.safetensors"
    PAYLOAD = "application/vnd.edgecache.payload"


# A client that reads every stored payload sends `Accept: application/vnd.edgecache.payload;version=2`. Others get
# payloads of format version 1.
VERSION_2 = ";version=2"


# The Python client puts features that it quantised as a payload without a key: the request names the key.
UNBOUND = "application/vnd.edgecache.features"
UNBOUND_KEY = FeatureKey(bytes(DIGEST_BYTES), EncoderIdentity.declared("unbound", "0"))
# For what others may find as a similar picture; of a name, the request has only the digest.
FILL_HEADER = "EdgeCache-Fill"  # Not a query parameter, because older nodes refuse those that they do not know.
UNBOUND_OPEN_KEY = OpenKey(UNBOUND_KEY.digest, UNBOUND_KEY.encoder)


class BatchForm(StrEnum):
    """The media types of a batch: safetensors files of float32 tensors, or of stored payloads as bytes."""

    SAFETENSORS = "application/vnd.safetensors"
    PAYLOADS = "application/vnd.edgecache.payloads"


# Features of a photograph of 12 megapixels take up to 770 MB as float32, and the plain pixels of a picture of 64
# megapixels up to 256 MB. A small device accepts less: only what it could keep, but any picture that it could encode.
BODY_BYTES_MAX = 2 * PAYLOAD_BYTES_MAX
PICTURE_BYTES_MAX = 256 * 1024 * 1024


NAMESPACE_HEADER = "EdgeCache-Namespace"  # a header, since queries end up in logs


PROBLEM_TYPE = "application/problem+json"
# With the value `never` on a 503, it asks the client not to send the image to another node.
DELEGATE_HEADER = "EdgeCache-Delegate"
