"""JPEG files of every kind."""

import io
from pathlib import Path

from PIL import Image

PHOTO = Image.open(Path(__file__).parents[2] / "docs/photos/coffee.jpg").resize((48, 32))
KINDS = {
    "baseline": {},
    "optimized": {"optimize": True, "subsampling": 0, "quality": 95},
    "restarts": {"restart_marker_blocks": 2, "subsampling": 0},
    "progressive": {"progressive": True},
    "progressive restarts": {"progressive": True, "restart_marker_blocks": 2},
}


def save(image=PHOTO, **options):
    file = io.BytesIO()
    image.save(file, "JPEG", **options)
    return file.getvalue()
