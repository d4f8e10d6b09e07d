"""The job that rolls out a real model. Its results are compared with those of transformers."""

from __future__ import annotations

import io
import json
import shutil
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from edgecache import EdgeCacheError, SyncClient
from numpy.typing import NDArray
from PIL import Image

from tests.system.nodes import photo

from .model import NAME, digest_of
from .site import Device, Site

ENCODER = f"int8:{NAME}@local"
SIDE = 64
TOLERANCE = 0.25  # The features have a standard deviation of 1.


@dataclass(frozen=True, slots=True)
class Training:
    directory: Path
    features: dict[bytes, NDArray[np.float32]]
    """By image file."""


class Reader:
    """A program that names the model of its device, and must get the features of the `training` that runs there."""

    def __init__(self, site: Site, device: Device, training: Training) -> None:
        self._site = site
        self._training = training
        self._client: SyncClient = site.connect(device, version=None, encoder=ENCODER)

    def read(self) -> None:
        """Read every image. Given the file at once, a node might run so small a model instead of waiting for a peer."""
        for image, expected in self._training.features.items():
            result = None
            with suppress(EdgeCacheError):
                result = self._client.get(digest_of(image)) or self._client.encode(image)
            self._site.check(result, expected, TOLERANCE)

    def read_during_restart(self) -> None:
        """Read some images while the node is down or loads its model. A miss or an error is then no failure."""
        for image, expected in list(self._training.features.items())[:10]:
            with suppress(EdgeCacheError):
                result = self._client.get(digest_of(image))
                if result is not None:
                    self._site.check_array(result.array, expected, TOLERANCE)


def rollout(site: Site) -> None:
    """Three devices restart with retrained weights under the same name, one at a time. Each has a reader."""
    images = [photo(number, (SIDE, SIDE)) for number in range(60)]
    old = _train(site.directory / "old", images, seed=1)
    new = _train(site.directory / "new", images, seed=2)
    assert all(np.abs(old.features[image] - new.features[image]).max() > 2 * TOLERANCE for image in images)
    devices = [_deploy(site, Device(f"shop-{number}", 64, 64), old) for number in (1, 2, 3)]
    site.start(*devices)
    readers = {device: Reader(site, device, old) for device in devices}

    def read_everywhere() -> None:
        for reader in readers.values():
            reader.read()
            site.settle(quiet_s=1.0)

    read_everywhere()
    for device in devices:
        site.stop(device)
        readers[device].read_during_restart()
        site.launch(_deploy(site, device, new))
        readers[device] = Reader(site, device, new)
        readers[device].read_during_restart()
        site.wait_until_ready()
        read_everywhere()
    site.finish([], quiet_s=2.0)


def _deploy(site: Site, device: Device, training: Training) -> Device:
    """Replace the model's files on `device`, and return the device that runs them."""
    directory = site.directory / "models" / device.name / NAME
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(training.directory, directory)
    return replace(device, encoder=f"int8:{directory}", flags=("--encoder-threads", "1"))


def _train(directory: Path, images: list[bytes], seed: int) -> Training:
    """Save a small ViT with random weights."""
    import torch  # The other jobs are spared these imports.
    from transformers import ViTConfig, ViTModel

    torch.manual_seed(seed)
    config = ViTConfig(
        image_size=SIDE, hidden_size=64, intermediate_size=64, num_hidden_layers=2, num_attention_heads=1
    )
    model = ViTModel(config).eval().requires_grad_(False)
    model.save_pretrained(directory)
    processor = {"image_processor_type": "ViTImageProcessor", "size": {"height": SIDE, "width": SIDE}}
    processor |= {"image_mean": [0.5] * 3, "image_std": [0.5] * 3}
    (directory / "preprocessor_config.json").write_text(json.dumps(processor))
    pixels = torch.tensor(np.stack([Image.open(io.BytesIO(image)) for image in images]))  # (images, side, side, 3)
    features = model(pixels.permute(0, 3, 1, 2) / 127.5 - 1).last_hidden_state.numpy()  # (images, tokens, width)
    return Training(directory, dict(zip(images, features, strict=True)))
