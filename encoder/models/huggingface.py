"""Loads a Hugging Face CLIP, SigLIP, DINOv2, DeiT or ViT model in torch float32, the reference for other runtimes.

transformers resolves the image processor's configuration and its many defaults. The weights are loaded into our own
model (`checkpoint.py`, `vit.py`), so that every optimization applies to these towers too.
"""

from __future__ import annotations

from pathlib import Path

import torch

from ...protocol.errors import InvalidValue
from ..hub.model import resolve_model
from ..images.preprocessing import Preprocessing, parse_preprocessing
from ..spec import PROJECTED_SUFFIX
from . import checkpoint
from .pretrained import load_processor
from .projected import ProjectedEncoder, Projector
from .torch_encoder import TorchEncoder
from .variants import check_is_projectable, hash_variant


def load(source: str, name: str = "") -> TorchEncoder:
    """Load a vision tower from a directory or from the Hub (ORG/NAME or ORG/NAME@REVISION).

    The features are transformers' `last_hidden_state`, including the class token. `name` is the spec's `?name=`.

    Raises:
        InvalidValue: If `source` does not contain a usable model.
        EncoderUnavailable: If a download is needed and the Hub is unreachable.
    """
    model = resolve_model(source, name)
    directory = model.directory
    tower = checkpoint.load(directory)
    preprocessing = _load_preprocessing(directory)
    if min(preprocessing.height, preprocessing.width) < tower.shape.patch_side:
        frame, patch = f"{preprocessing.width} × {preprocessing.height}", tower.shape.patch_side
        raise InvalidValue(f"its image processor produces images of {frame} pixels, but a patch is {patch} × {patch}")
    if preprocessing.height == preprocessing.width != tower.shape.image_side:
        tower.set_side(preprocessing.height)
    blank = torch.zeros(1, 3, preprocessing.height, preprocessing.width)
    with torch.inference_mode():
        _, tokens, dim = tower(blank).shape
    description = model.describe(hash_variant(model), preprocessing, (tokens, dim))
    return TorchEncoder(description, preprocessing, tower)


def load_projected(source: str, name: str = "") -> ProjectedEncoder:
    """Load a CLIP or SigLIP model that embeds images and text in one space. Sources and errors are as for `load`."""
    model = resolve_model(source, name)
    directory = model.directory
    check_is_projectable(model)
    projector = Projector(directory)
    preprocessing = _load_preprocessing(directory)
    if not preprocessing.height == preprocessing.width == projector.side:
        frame, side = f"{preprocessing.width} × {preprocessing.height}", projector.side
        raise InvalidValue(
            f"its image processor produces images of {frame} pixels, but the model expects {side} × {side}"
        )
    with torch.inference_mode():
        _, tokens, dim = projector(torch.zeros(1, 3, projector.side, projector.side)).shape
    digests = hash_variant(model, PROJECTED_SUFFIX)
    description = model.describe(digests, preprocessing, (tokens, dim), PROJECTED_SUFFIX)
    return ProjectedEncoder(description, preprocessing, projector)


def _load_preprocessing(directory: Path) -> Preprocessing:
    """Load the model's image processor with transformers and convert its settings. Raises `InvalidValue` on failure."""
    try:
        return parse_preprocessing(load_processor(directory).to_dict())
    except InvalidValue:
        raise
    except ImportError as error:  # The cause has the details, such as a torchvision built for another torch.
        raise InvalidValue(f"cannot import transformers' image processors: {error.__cause__ or error}") from error
    # The file may be malformed in any way.
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise InvalidValue(f"its image processor cannot be read: {error}") from error
