"""What nodes of earlier releases have stored opens whole.

`released/NAME.tar.xz` is what a node of that release left on its disk and in a directory that was its cloud: features
in each codec and of its own encoder, a version that an invalidation left behind, and an image that was forgotten.
`expected.json` has what the node answered, as the SHA-256 of each npy file; null for what must stay gone.
"""

from __future__ import annotations

import json
import tarfile
from hashlib import sha256
from pathlib import Path

import pytest

from tests.system.nodes import Nodes, until

RELEASED = sorted((Path(__file__).parent / "released").glob("*.tar.xz"))


@pytest.mark.parametrize("archive", RELEASED, ids=lambda archive: archive.name.partition(".")[0])
@pytest.mark.parametrize("place", ["disk", "cloud"])
def test_data_from_earlier_releases_opens_intact(archive: Path, place: str, tmp_path: Path, nodes: Nodes) -> None:
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path, filter="data")
    flags = ["--disk", "16MiB", "--data-dir", str(tmp_path / "data")]
    if place == "cloud":
        flags = ["--cloud", f"file://{tmp_path}/cloud"]
    node = nodes.start("--cluster", "released", "--no-mdns", *flags)
    until(lambda: node.get("/readyz").status == 200, "the node to serve")
    for path, expected in json.loads((tmp_path / "expected.json").read_text()).items():
        answer = node.get(path)
        assert (sha256(answer.body).hexdigest() if answer.status == 200 else None) == expected, (path, answer.status)
        assert expected is None or answer.headers["edgecache-source"] in ("memory", place)
