"""An encoder sees the upright image, whether or not it uses edgecache's resize."""

import io
from types import SimpleNamespace

import numpy as np
import pytest
from edgecache.common.exif import ORIENTATION_TAG
from edgecache.encoder.images.preprocessing import Preprocessing
from edgecache.encoder.models.image_encoder import ImageEncoder
from edgecache.encoder.native import kernels
from PIL import Image, ImageOps

from tests.encoder.images.pinned_pixels import make_noise


class UnresizedEncoder(ImageEncoder):
    def prepare_pixels(self, image):
        return np.asarray(image, np.float32)


def make_encoder(kind):
    preprocessing = Preprocessing(20, 17, (0, 0, 0), (1, 1, 1), shorter_side=24)
    return kind(SimpleNamespace(identity=None, shape=None), preprocessing, lambda pixels: pixels)


def make_jpeg(orientation):
    exif, file = Image.Exif(), io.BytesIO()
    exif[ORIENTATION_TAG] = orientation
    make_noise("RGB", (91, 60)).save(file, "JPEG", exif=exif)
    return file.getvalue()


@pytest.mark.parametrize("kind", [ImageEncoder, UnresizedEncoder])
@pytest.mark.parametrize("orientation", range(10))
def test_file_has_the_features_of_its_upright_pixels(kind, orientation):
    encoder, file = make_encoder(kind), make_jpeg(orientation)
    upright = ImageOps.exif_transpose(Image.open(io.BytesIO(file)))
    np.testing.assert_array_equal(encoder.encode_batch([file])[0], encoder.encode_image(upright))


@pytest.mark.skipif(kernels.NAMES == ("numpy",), reason="the C extension is not built")
def test_portrait_is_not_rotated_at_full_size(monkeypatch):
    monkeypatch.delattr(Image.Image, "transpose")
    assert make_encoder(ImageEncoder).prepare_file(make_jpeg(6)).shape == (3, 20, 17)
