"""The recipes meet their accuracy targets on real weights and photographs."""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
import torch
from edgecache.encoder.hub.preset_download import fetch_preset
from edgecache.encoder.images.decoding import decode_image
from edgecache.encoder.images.preprocessing import preprocess_image
from edgecache.encoder.models import checkpoint
from edgecache.encoder.native import recipes
from edgecache.encoder.native.load import load_tower
from edgecache.encoder.presets import PRESETS
from edgecache.protocol.errors import EncoderUnavailable

from tests.encoder.native.models import noise
from tests.prerequisites import report_missing

PHOTOS = sorted((Path(__file__).parents[3] / "docs" / "photos").glob("*.jpg"))


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("one_thread")
@pytest.mark.parametrize(
    ("name", "holds_int16", "digest"),
    [
        ("dinov2-small", True, "8b81b709c25c1d27"),
        ("siglip-base", False, "49a4f1d649e51071"),
        ("siglip2-base", False, "d2bdb9627901fa59"),
    ],
)
def test_recipes_are_accurate_and_reproducible(name, holds_int16, digest, tmp_path):
    preset = PRESETS[name]
    try:
        directory = fetch_preset(preset)
    except EncoderUnavailable as error:
        report_missing("hub", str(error))
    images = [decode_image(path.read_bytes(), preset.preprocessing.side_min) for path in PHOTOS]
    pixels = np.stack([preprocess_image(image, preset.preprocessing) for image in images])
    with torch.inference_mode():
        expected = checkpoint.load(directory)(torch.from_numpy(pixels))

    lossless = load_tower(directory, (224, 224), recipes.LOSSLESS, tmp_path, name)
    assert ("int16" in lossless.runtime) == holds_int16
    assert torch.cosine_similarity(torch.from_numpy(lossless(pixels)), expected, dim=-1).min() >= 0.9999

    tower = load_tower(directory, (224, 224), preset.recipe, tmp_path, name)
    cosines = torch.cosine_similarity(torch.from_numpy(tower(pixels)), expected, dim=-1).numpy()
    assert cosines.mean() >= 0.998
    assert np.mean(cosines < 0.99) < 0.01
    assert sha256(tower(noise(0, 1, 3, 224, 224))).hexdigest()[:16] == digest
