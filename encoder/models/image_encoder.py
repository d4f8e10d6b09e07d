"""The decode, preprocess and inference pipeline shared by all runtimes. This module does not import torch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from ...protocol.errors import ImageError, UnsupportedImage
from ...protocol.texts import is_text
from ..description import Description
from ..images.decoding import decode_image
from ..images.preprocessing import Preprocessing, preprocess_image

Tower = Callable[[NDArray[np.float32]], NDArray[np.float32]]
"""Maps pixels (1, 3, height, width) to tokens (1, tokens, dim)."""


class ImageEncoder:
    """Decodes and preprocesses image files, then runs them through a vision tower."""

    runtime = ""
    """The inference library and precision that `edgecache status` shows."""
    device = "cpu"

    def __init__(self, description: Description, preprocessing: Preprocessing, tower: Tower):
        self.identity = description.identity
        self.shape = description.shape
        self.preprocessing = preprocessing
        self._tower = tower
        self._prefetcher = ThreadPoolExecutor(max_workers=1, thread_name_prefix="prepares-images")

    def encode_batch(self, images: Sequence[bytes]) -> list[NDArray[np.float32] | ImageError]:
        """Return float32 features (tokens, dim) for each image file, or an `ImageError` in place of a bad image."""
        features = iter(self._encode_images([file for file in images if not is_text(file)]))
        return [self._try_text(file) if is_text(file) else next(features) for file in images]

    def encode_image(self, image: Image.Image) -> NDArray[np.float32]:
        """Return the features (tokens, dim) of a decoded RGB image."""
        return self.run_tower(self.prepare_pixels(image))

    def encode_text(self, file: bytes) -> NDArray[np.float32]:
        """Return the embedding (1, dim) of a wrapped text. Encoders with a text tower override this."""
        raise UnsupportedImage(
            "this encoder does not accept text: use siglip-base or siglip2-base, "
            "or run CLIP or SigLIP as hf:ID?output=projected"
        )

    def prepare_pixels(self, image: Image.Image) -> NDArray[np.float32]:
        """Return the tower's input (3, height, width) for an RGB image."""
        return preprocess_image(image, self.preprocessing)

    def run_tower(self, pixels: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return the features (tokens, dim) of one image's pixels."""
        features: NDArray[np.float32] = self._tower(pixels[None])[0]
        return features

    def _try_text(self, file: bytes) -> NDArray[np.float32] | ImageError:
        try:
            return self.encode_text(file)
        except ImageError as error:
            return error

    def _encode_images(self, images: Sequence[bytes]) -> list[NDArray[np.float32] | ImageError]:
        # Run images one at a time, because cached features must not depend on the rest of the batch. Batched kernels
        # sum in a different order: with 2, 3 or 8 images, the tiny model's tokens differ by up to 5e-6. The cost is 56
        # ms instead of 35 for 8 images (forward passes, one thread).
        outcomes: list[NDArray[np.float32] | ImageError] = []
        # Prefetch exactly one image during inference, so that memory holds two images rather than eight of 64
        # megapixels. Decoding, resizing and the runtimes all release the GIL.
        upcoming = None
        for index, image in enumerate(images):
            pixels = upcoming.result() if upcoming is not None else self._preprocess(image)
            if index + 1 < len(images):
                upcoming = self._prefetcher.submit(self._preprocess, images[index + 1])
            outcomes.append(pixels if isinstance(pixels, ImageError) else self.run_tower(pixels))
        return outcomes

    def _preprocess(self, image: bytes) -> NDArray[np.float32] | ImageError:
        """Decode and preprocess an image file. An `ImageError` is returned rather than raised."""
        try:
            return self.prepare_pixels(decode_image(image, self.preprocessing.side_min))
        except ImageError as error:
            return error
