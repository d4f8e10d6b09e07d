"""Common architectures with random weights, for measuring speed when no trained model is available.

    edgecache-encoder bench --encoder module:edgecache.encoder.workbench.shapes:vit_s16 --images DIR

Their fidelity results do not transfer to trained models, because random weights produce very similar tokens.
"""

from __future__ import annotations

import torch

from ...protocol.keys import EncoderIdentity
from ..description import Description
from ..images.preprocessing import Preprocessing
from ..models.torch_encoder import TorchEncoder
from ..models.vit import VisionTransformer, VitShape

_IMAGENET = Preprocessing(224, 224, (0.485, 0.456, 0.406), (0.229, 0.224, 0.225), shorter_side=256)


def vit_s16() -> TorchEncoder:
    """Return a random ViT-S/16 (as in DeiT-S or DINOv2 S/16): 22 million parameters and 197 × 384 features."""
    return _create_random_encoder("vit-s16", dim=384, heads=6)


def vit_b16() -> TorchEncoder:
    """Return a random ViT-B/16: 86 million parameters and 197 × 768 features."""
    return _create_random_encoder("vit-b16", dim=768, heads=12)


def _create_random_encoder(name: str, dim: int, heads: int) -> TorchEncoder:
    torch.manual_seed(0)
    shape = VitShape(
        image_side=224, stem=(), patch_side=16, dim=dim, depth=12, heads=heads, classes=0, class_tokens=1, norm_eps=1e-6
    )
    identity = EncoderIdentity.declared(f"random/{name}", "0")
    return TorchEncoder(Description(identity, (197, dim)), _IMAGENET, VisionTransformer(shape).eval())
