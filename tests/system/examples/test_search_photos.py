"""examples/search_photos.py, against a real node."""

import os
import subprocess
from pathlib import Path

from PIL import Image

from tests import forks

SCRIPT = Path(__file__).parents[3] / "examples" / "search_photos.py"
ENCODER = """
import io, numpy
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.texts import is_text, unwrap_text
from PIL import Image

class Colors:
    identity, shape = EncoderIdentity.declared("colors", "1"), (1, 3)

    def encode_batch(self, files):
        images = [Image.new("RGB", (1, 1), unwrap_text(f)) if is_text(f) else Image.open(io.BytesIO(f)) for f in files]
        return [numpy.asarray(image.resize((1, 1)), "f4").reshape(1, 3) for image in images]
"""


def test_example_searches_by_image_and_by_text(nodes, tmp_path, monkeypatch):
    (tmp_path / "colors.py").write_text(ENCODER)
    monkeypatch.chdir(tmp_path)  # where the worker finds the encoder
    flags = "--no-mdns", "--peer-listen", "127.0.0.1:0", "--encoder", "module:colors:Colors"
    node = nodes.start(*flags)
    (tmp_path / "photos").mkdir()
    for color in ("red", "blue"):
        Image.new("RGB", (8, 8), color).save(tmp_path / "photos" / f"{color}.png")
    Image.new("RGB", (8, 8), "navy").save(tmp_path / "query.png")

    def search(*query):
        command = [forks.EDGECACHE.python, SCRIPT, "photos", *query]
        environment = os.environ | {"EDGECACHE_URL": node.url}
        output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=60)
        return output.splitlines()

    assert search("--like", "query.png") == ["1.00  photos/blue.png", "0.00  photos/red.png"]
    assert search("--text", "red") == ["1.00  photos/red.png", "0.00  photos/blue.png"]
