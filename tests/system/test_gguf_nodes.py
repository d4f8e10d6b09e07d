"""Real nodes with a `gguf:` encoder. `make test-kiosk` runs these tests."""

import signal
import subprocess
import sys

import numpy as np
import psutil
import pytest
from edgecache import Refused, SyncClient, cache_info, cached
from edgecache.protocol.keys import digest_of

from tests.kiosks import WIDE, by_digest, by_url, load_llama, to_data_url, turn
from tests.small_vlm import draw_png
from tests.system.nodes import NODE, Nodes, edgecache, until

pytest.importorskip("llama_cpp", reason="`make test-kiosk` runs this")
from edgecache.encoder.runtimes.mtmd import find_gpu

from tests.gguf_models import save_model, save_tower

ENCODER = "gguf:qwen3vl"


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    nodes = Nodes(tmp_path)
    yield nodes
    nodes.kill_all()


@pytest.fixture
def spec(tmp_path):
    return save_model(tmp_path, "qwen3vl")


def ask(llama, image):
    return llama.create_chat_completion([turn("user", image, "What?")], max_tokens=4, temperature=0)["usage"]


def test_kiosk_answers_about_a_catalog_and_an_upload_until_they_are_invalidated(nodes, spec, tmp_path):
    server = nodes.start("--no-mdns", "--encoder", spec)
    kiosk = nodes.start("--no-mdns", "--no-encoder", "--seed", server.peer)
    kiosk.until_members(2)
    (tmp_path / "wide.png").write_bytes(WIDE)
    assert edgecache("put", str(tmp_path / "wide.png"), url=server.url).returncode == 0
    status = edgecache("status", url=server.url).stdout
    assert (ENCODER in status, "llama.cpp" in status) == (True, True)
    (worker,) = psutil.Process(server.process.pid).children()
    assert not [each.path for each in worker.memory_maps() if "libtorch" in each.path or each.path.endswith("vl.gguf")]
    with SyncClient(kiosk.url) as client:
        llama = cached(load_llama(tmp_path / "qwen3vl.gguf"), encoder=ENCODER, client=client)
        assert ask(llama, by_digest(WIDE))["completion_tokens"]
        assert ask(llama, by_url(to_data_url(draw_png(64, 64))))["completion_tokens"]
        assert (cache_info(llama).hits, cache_info(llama).misses) == (1, 1)
        assert edgecache("clear", "--encoder", ENCODER, "--yes", url=server.url).returncode == 0
        with pytest.raises(Refused, match="no node holds"):
            ask(llama, by_digest(WIDE))


def test_crash_in_llama_cpp_costs_only_the_worker(nodes, spec):
    node = nodes.start("--no-mdns", "--encoder", spec)
    with SyncClient(node.url) as client:
        expected = client.encode(WIDE).array
        (worker,) = psutil.Process(node.process.pid).children()
        worker.send_signal(signal.SIGABRT)
        until(lambda: not worker.is_running(), "the worker's end")
        assert np.array_equal(client.get(digest_of(WIDE)).array, expected)
        node.until_loaded()
        assert client.encode(draw_png(64, 64)).shape == (4 * 16, 64)


def test_retrained_tower_does_not_serve_its_earlier_tokens(nodes, spec, tmp_path):
    arrays = []
    for seed in 0, 1:
        save_tower(tmp_path / "qwen3vl-mmproj.gguf", "qwen3vl", seed=seed)
        node = nodes.start("--no-mdns", "--encoder", spec, "--data-dir", str(tmp_path / "data"), "--disk", "64MiB")
        with SyncClient(node.url) as client:
            arrays.append(client.encode(WIDE, encoder=ENCODER).array)
        node.terminate()
    assert not np.allclose(*arrays, atol=0.1)


def test_library_serves_a_kiosk_without_an_encoder(nodes, spec, tmp_path):
    (tmp_path / "catalog").mkdir()
    (tmp_path / "catalog/wide.png").write_bytes(WIDE)
    (tmp_path / "bucket").mkdir()
    program = "from edgecache.encoder.workbench.start import main; raise SystemExit(main())"
    arguments = "library", "build", tmp_path / "catalog", "--to", f"file://{tmp_path}/bucket", "--encoder", spec
    subprocess.run([sys.executable, "-c", program, *arguments], check=True, capture_output=True)
    node = nodes.start("--no-mdns", "--no-encoder", "--cloud", f"file://{tmp_path}/bucket")
    with SyncClient(node.url) as client:
        llama = cached(load_llama(tmp_path / "qwen3vl.gguf"), encoder=ENCODER, client=client)
        assert ask(llama, by_digest(WIDE))["completion_tokens"]


def test_node_does_not_start_without_the_requested_gpu(spec, tmp_path):
    missing = "mps" if find_gpu() == "cuda" else "cuda"
    flags = [
        "--device",
        missing,
        "--encoder",
        spec,
        "--no-mdns",
        "--listen",
        "127.0.0.1:0",
        "--data-dir",
        tmp_path / "n",
    ]
    result = subprocess.run([sys.executable, "-c", NODE, *flags], capture_output=True, text=True, check=False)
    assert (result.returncode, "a build of llama-cpp-python" in result.stderr) == (1, True)
