"""Loads `hf:ID-or-directory` specs: the vision tower of a CLIP, SigLIP, DINOv2, DeiT or ViT model.

transformers resolves the image processor's configuration and its many defaults. The weights are loaded into our own
model (`checkpoint.py`, `vit.py`), so that every optimization applies to these towers too.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
import transformers
from huggingface_hub import HfApi, snapshot_download
from huggingface_hub.errors import (
    GatedRepoError,
    HFValidationError,
    LocalEntryNotFoundError,
    OfflineModeIsEnabled,
    RepositoryNotFoundError,
    RevisionNotFoundError,
)

from ...protocol.errors import EncoderUnavailable, InvalidValue
from ...protocol.keys import ENCODER_NAME_CHARS_MAX, EncoderIdentity
from ..description import Description, compute_fingerprint
from ..images.preprocessing import Preprocessing, parse_preprocessing
from ..spec import PROJECTED_SUFFIX
from . import checkpoint
from .projected import TOKENIZER, TOKENIZER_CONFIG, ProjectedEncoder, Projector
from .torch_encoder import TorchEncoder

# Other weight formats (.bin, .pt) are pickles, which can execute code, so they are never downloaded or opened. Remote
# code (trust_remote_code) is disabled too: transformers would prompt on standard input, which carries the node's
# frames.
_ALLOW_PATTERNS = ["*.json", "*.safetensors"]
# Skip pipeline components, exports and LAION's duplicate OpenCLIP weights (10 GB for the largest model).
_IGNORE_PATTERNS = ["*/*", "open_clip_*"]
_WEIGHTS = "safetensors"
_CONFIG = "config.json"
_PREPROCESSOR_CONFIG = "preprocessor_config.json"
_UNSUPPORTED_WEIGHT_SUFFIXES = (".bin", ".ckpt", ".gguf", ".h5", ".msgpack", ".npz", ".onnx", ".pkl", ".pt", ".pth")


def load(source: str) -> TorchEncoder:
    """Load a vision tower from a directory or from the Hub (ORG/NAME or ORG/NAME@REVISION).

    The features are transformers' `last_hidden_state`, including the class token.

    Raises:
        InvalidValue: If `source` does not contain a usable model.
        EncoderUnavailable: If a download is needed and the Hub is unreachable.
    """
    directory, name, version = _resolve_model(source)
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
    description = _describe_model(directory, name, version, preprocessing, (tokens, dim))
    return TorchEncoder(description, preprocessing, tower)


def load_projected(source: str) -> ProjectedEncoder:
    """Load a CLIP or SigLIP model that embeds images and text in one space. Sources and errors are as for `load`."""
    directory, name, version = _resolve_model(source)
    projector = Projector(directory)
    preprocessing = _load_preprocessing(directory)
    if not preprocessing.height == preprocessing.width == projector.side:
        frame, side = f"{preprocessing.width} × {preprocessing.height}", projector.side
        raise InvalidValue(
            f"its image processor produces images of {frame} pixels, but the model expects {side} × {side}"
        )
    shape = projector.embed_image(np.zeros((1, 3, projector.side, projector.side), np.float32)).shape[1:]
    extra_files = [path for path in (directory / TOKENIZER, directory / TOKENIZER_CONFIG) if path.exists()]
    description = _describe_model(
        directory, name, version, preprocessing, (shape[0], shape[1]), PROJECTED_SUFFIX, extra_files
    )
    return ProjectedEncoder(description, preprocessing, projector)


def _describe_model(
    directory: Path,
    name: str,
    version: str,
    preprocessing: Preprocessing,
    shape: tuple[int, int],
    output: str = "",
    extra_files: Sequence[Path] = (),
) -> Description:
    """Fingerprint the model in `directory` and return its description.

    `output` is the spec suffix of a non-default output. `extra_files` are hashed along with the weights.
    """
    paths = sorted([*checkpoint.find_weight_files(directory), directory / _CONFIG, *extra_files])
    files = [(path.name, _hash_file(path)) for path in paths]
    if output:
        files.append(("output", sha256(output.encode()).digest()))
    fingerprint = compute_fingerprint(files, preprocessing, shape)
    name = "hf:" + re.sub(r"[^!-?A-~]", "-", name)
    return Description(
        EncoderIdentity(name[: ENCODER_NAME_CHARS_MAX - len(output)] + output, version, fingerprint), shape
    )


def _load_preprocessing(directory: Path) -> Preprocessing:
    """Load the model's image processor with transformers and convert its settings. Raises `InvalidValue` on failure."""
    transformers.utils.logging.set_verbosity_error()  # type: ignore[no-untyped-call]
    try:
        processor = transformers.AutoImageProcessor.from_pretrained(directory, trust_remote_code=False)
        return parse_preprocessing(processor.to_dict())
    except InvalidValue:
        raise
    except ImportError as error:  # The cause has the details, such as a torchvision built for another torch.
        raise InvalidValue(f"cannot import transformers' image processors: {error.__cause__ or error}") from error
    # The file may be malformed in any way.
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise InvalidValue(f"its image processor cannot be read: {error}") from error


def _resolve_model(source: str) -> tuple[Path, str, str]:
    """Locate or download a model and return its directory, name and version (the Hub commit or "local")."""
    if Path(source).is_dir():
        directory = Path(source).resolve()
        if missing := _find_missing(directory):
            raise InvalidValue(_explain_missing(str(directory), missing, [path.name for path in directory.iterdir()]))
        return directory, directory.name, "local"
    repository, at, revision = source.partition("@")
    if at and not revision:
        raise InvalidValue(f"{source!a}: expected a branch, tag or commit after the @")
    try:
        directory = _fetch_snapshot(repository, revision or None)
    except HFValidationError as error:
        raise InvalidValue(f"neither a directory nor a model ID: {error}") from error
    except GatedRepoError as error:
        raise InvalidValue(f"{repository} is gated: accept its terms on the hub, and set HF_TOKEN") from error
    except RepositoryNotFoundError as error:
        raise InvalidValue("no such directory, and no such model on the hub; a private one needs HF_TOKEN") from error
    except RevisionNotFoundError as error:
        raise InvalidValue(f"{repository} has no branch, tag or commit {revision!a} on the hub") from error
    return directory, repository, directory.name


def _fetch_snapshot(repository: str, revision: str | None) -> Path:
    """Return the directory of a Hub snapshot, downloading files only if the cached copy is missing or incomplete."""
    fetch = partial(snapshot_download, repository, allow_patterns=_ALLOW_PATTERNS, ignore_patterns=_IGNORE_PATTERNS)
    label = f"{repository} at revision {revision or 'main'}"
    cached: Path | None = None
    try:
        # Do not check for updates. Devices must start offline, and a push to the repository must not change a fleet's
        # encoder.
        cached = Path(fetch(revision=revision, local_files_only=True))
        if not _find_missing(cached):
            return cached
    except LocalEntryNotFoundError as error:
        if path := getattr(error, "snapshot_path", None):  # The snapshot is partially cached.
            cached = Path(path)
    try:
        # If another program downloaded only the weights, try to fetch the rest from the same commit first.
        can_resume = cached is not None and _is_on_hub(repository, cached.name) and any(cached.glob("*.safetensors"))
        for candidate in [cached.name, revision] if cached is not None and can_resume else [revision]:
            _check_family(Path(fetch(revision=candidate, allow_patterns=[_CONFIG])))
            directory = Path(fetch(revision=candidate))
            if not (missing := _find_missing(directory)):
                return directory
        names = HfApi().list_repo_files(repository, revision=directory.name)
    except (InvalidValue, RepositoryNotFoundError, RevisionNotFoundError):
        raise
    except Exception as error:  # The Hub's HTTP client, and hence its exceptions, differ between major versions.
        if cached is None:
            raise EncoderUnavailable(
                f"no such directory, not in the cache, and the hub cannot be reached: {error}"
            ) from error
        if not (missing := _find_missing(cached)):
            return cached
        problem = _explain_missing(
            f"{label} in the cache", missing, [path.name for path in cached.iterdir()], repository
        )
        if isinstance(error, OfflineModeIsEnabled):
            raise InvalidValue(f"{problem}; HF_HUB_OFFLINE prevents downloading the rest") from error
        raise EncoderUnavailable(f"{problem}; the hub cannot be reached: {error}") from error
    raise InvalidValue(_explain_missing(label, missing, names, repository))


def _check_family(directory: Path) -> None:
    """Raise `InvalidValue` if `config.json` names an unsupported model, to avoid downloading gigabytes of weights."""
    if (directory / _CONFIG).exists():
        checkpoint.detect_family(checkpoint.read_config(directory))


def _is_on_hub(repository: str, commit: str) -> bool:
    """Return whether the Hub still has `commit`. Unlike a download, this fails fast if the Hub is unreachable."""
    try:
        HfApi().model_info(repository, revision=commit)
    except RevisionNotFoundError:
        return False
    return True


def _find_missing(directory: Path) -> str:
    """Return the name of the first required model component missing from `directory`, or "" if it is complete."""
    if not any(directory.glob("*.safetensors")):
        return _WEIGHTS
    if missing := checkpoint.find_missing_shards(directory):
        return ", ".join(missing)
    if not (directory / _CONFIG).exists():
        return _CONFIG
    if (directory / _PREPROCESSOR_CONFIG).exists():
        return ""
    try:  # transformers 5 stores all processor settings in one file.
        processor = msgspec.json.decode((directory / "processor_config.json").read_bytes(), type=dict[str, Any])
    except (OSError, msgspec.MsgspecError):
        processor = {}
    return "" if "image_processor" in processor else _PREPROCESSOR_CONFIG


def _explain_missing(label: str, missing: str, names: list[str], repository: str = "") -> str:
    """Return an error message and remedy for a model that has the files `names` but lacks `missing`."""
    if missing == _PREPROCESSOR_CONFIG:
        return f"{label} lacks {missing}, which defines the preprocessing: copy it from the base model"
    if missing != _WEIGHTS:
        return f"{label} lacks {missing}"
    unsupported = (
        ", ".join(sorted(name for name in names if name.endswith(_UNSUPPORTED_WEIGHT_SUFFIXES))) or "no weights"
    )
    where = f"a revision that has them, as in hf:{repository}@refs/pr/N, or " if repository else ""
    return (
        f"{label} has {unsupported}, expected safetensors (pickles are never read): "
        f"use {where}a directory written by transformers' save_pretrained"
    )


def _hash_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return file_digest(file, "sha256").digest()
