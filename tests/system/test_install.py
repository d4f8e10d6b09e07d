"""The last commit, installed outside the checkout on conda-forge's Python 3.10, works in a keyed cluster."""

import os
import shutil
import subprocess
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from edgecache.common.network.cluster_key import create_key_file

ROOT = Path(__file__).parents[2]
CONDA = os.environ.get("CONDA", "micromamba")
ISOLATED = {"PYTHONPATH": "", "PYTHONNOUSERSITE": "1"}

pytestmark = [
    pytest.mark.soak,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not shutil.which(CONDA) or not (ROOT / ".git").exists(), reason=f"needs {CONDA} and a clone"),
]


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_installed_node_shares_real_features(source, nodes, tmp_path):
    def run(*command):
        return subprocess.check_output(command, cwd=tmp_path, env=os.environ | ISOLATED, text=True)

    commands, url = tmp_path / "conda" / "bin", f"git+{ROOT.as_uri()}"
    run(CONDA, "create", "-qy", "-p", commands.parent, "--override-channels", "-c", "conda-forge", "python=3.10", "pip")
    if source == "wheel":
        run(commands / "pip", "wheel", "--no-deps", url)
        url = next(tmp_path.glob("*-cp310-cp310-*.whl")).as_uri()
    run(commands / "pip", "install", "--no-compile", f"edgecache[images] @ {url}")
    extensions = "import edgecache.encoder.native._vit, edgecache.protocol._native as n; print(n.__file__)"
    assert Path(run(commands / "python", "-c", extensions)).is_relative_to(commands.parent)
    run(commands / "edgecache-encoder", "download", "dinov2-small")

    create_key_file(key := tmp_path / "key")
    flags = "--cluster-key", str(key), "--no-mdns", "--encoder", "dinov2-small"
    member = nodes.start(*flags)
    installed = nodes.start(*flags, "--seed", member.peer, executable=commands / "edgecache-node", environment=ISOLATED)
    installed.until_members(2)
    member.until_members(2)
    assert installed.get("/v1/cluster").json()["node"]["secured"]

    photos = sorted((ROOT / "docs" / "photos").glob("*.jpg"))[:2]
    for photo, (encoder, reader) in zip(photos, [(installed, member), (member, installed)], strict=True):
        run(
            commands / "edgecache",
            "--url",
            encoder.url,
            "--cluster-key",
            key,
            "encode",
            photo,
            "-o",
            f"{photo.stem}.npy",
        )
        shared = reader.get(f"/v1/features/{sha256(photo.read_bytes()).hexdigest()}").array()
        assert shared.shape == (257, 384)
        assert np.array_equal(shared, np.load(tmp_path / f"{photo.stem}.npy"))
