"""Digests the presets' inputs for generated files. As a script, it prints them for whichever Pillow it imports."""

import io
import json
from hashlib import sha256, shake_128

import PIL
from edgecache.encoder.images.decoding import decode_image
from edgecache.encoder.images.preprocessing import preprocess_image
from edgecache.encoder.presets import PRESETS
from PIL import Image

FILES = {
    "tall": ("RGB", (390, 844), "PNG"),
    "wide": ("RGB", (844, 390), "PNG"),
    "sliver": ("RGB", (3, 700), "PNG"),
    "transparent": ("RGBA", (250, 500), "PNG"),
    "jpeg": ("RGB", (300, 650), "JPEG"),
    "heic": ("RGB", (128, 320), "HEIF"),
}


def make_noise(mode, size):
    return Image.frombytes(mode, size, shake_128(b"").digest(len(mode) * size[0] * size[1]))


def digest_inputs(name):
    mode, size, format = FILES[name]
    image, file = make_noise(mode, size), io.BytesIO()
    if format == "HEIF":
        import pillow_heif

        pillow_heif.from_pillow(image).save(file, quality=-1)  # Lossless, so the encoder's release does not matter.
    else:
        image.save(file, format)
    hasher = sha256()
    for preset in ("dinov2-small", "siglip-base", "siglip2-base"):
        settings = PRESETS[preset].preprocessing
        hasher.update(preprocess_image(decode_image(file.getvalue(), settings.side_min), settings))
    return hasher.hexdigest()[:16]


if __name__ == "__main__":
    print(json.dumps([PIL.__version__, {name: digest_inputs(name) for name in FILES}]))
