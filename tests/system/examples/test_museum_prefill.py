"""examples/museum_prefill.py on a server, and a kiosk. `make test-kiosk` runs these tests."""

import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from edgecache import SyncClient, cache_info, cached

from tests.kiosks import by_digest, turn
from tests.small_vlm import draw_png
from tests.system.nodes import Nodes, edgecache

pytest.importorskip("llama_cpp", reason="`make test-kiosk` runs this")
from edgecache.integrations.engines import llama_cpp_prefill
from llama_cpp.server.model import LlamaProxy
from llama_cpp.server.settings import ModelSettings

from tests.gguf_models import save_model

SCRIPT = Path(__file__).parents[3] / "examples" / "museum_prefill.py"
ENCODER = "gguf:qwen3vl"
CATALOG = [draw_png(160, 96, seed=seed) for seed in range(9)]
SYSTEM = "You guide the visitors of a museum. " * 40  # Its tokens make the states large.


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    spec = save_model(tmp_path, "qwen3vl")
    nodes = Nodes(tmp_path)
    (tmp_path / "catalog").mkdir()
    for index, file in enumerate(CATALOG):
        (tmp_path / f"catalog/{index}.png").write_bytes(file)

    def start(disk):
        node = nodes.start("--no-mdns", "--encoder", spec, "--disk", disk, "--data-dir", str(tmp_path / "server"))
        monkeypatch.setenv("EDGECACHE_URL", node.url)
        (tmp_path / "digests.txt").write_text(edgecache("put", str(tmp_path / "catalog"), url=node.url).stdout)
        return node

    def prefill():
        command = [sys.executable, SCRIPT, ENCODER, tmp_path / "qwen3vl.gguf", tmp_path / "digests.txt"]
        return subprocess.run([*command, "--system", SYSTEM], capture_output=True, text=True, check=False)

    yield SimpleNamespace(start=start, prefill=prefill, digests=tmp_path / "digests.txt")
    nodes.kill_all()


def test_catalog_is_prefilled_once_for_the_kiosks_of_museum_server(site, tmp_path, monkeypatch):
    server = site.start("64MiB")
    result = site.prefill()
    assert (result.returncode, "9/9" in result.stderr) == (0, True), result.stderr
    assert re.fullmatch(r"9 of 9 photographs .* \([\d.]+ MB\): 9 prefilled, 0 already shared.\n", result.stdout)

    site.digests.write_text(f"{site.digests.read_text() * 2}sha256:{'0' * 64} gone.png\n", "utf-16", newline="\r\n")
    result = site.prefill()
    assert (result.returncode, "sha256:000000000000: " in result.stderr) == (1, True), result.stderr
    assert re.fullmatch(r"9 of 10 photographs .*: 0 prefilled, 9 already shared.\n", result.stdout)

    monkeypatch.setattr(llama_cpp_prefill, "HEAD_START_S", 60)
    settings = ModelSettings(model=str(tmp_path / "qwen3vl.gguf"), logits_all=False, verbose=False)
    with SyncClient(server.url) as client:
        kiosk = cached(LlamaProxy.load_llama_from_model_settings(settings), encoder=ENCODER, client=client)
        chat = [{"role": "system", "content": SYSTEM}, turn("user", by_digest(CATALOG[0]), "What?")]
        kiosk.create_chat_completion(chat, max_tokens=1)
    assert (cache_info(kiosk).shared_states, cache_info(kiosk).prefills) == (1, 0)


@pytest.mark.parametrize("disk", ["0", "16MiB"])
def test_states_that_do_not_fit_name_a_disk_that_holds_them(site, disk):
    server = site.start(disk)
    result = site.prefill()
    assert result.returncode == 1, result.stdout
    (needed,) = re.findall(r"do not fit. Restart the node with --disk (\w+)\.", result.stderr)
    server.terminate()
    server = site.start(needed)
    assert site.prefill().returncode == 0
    assert server.get("/v1/stats").json()["states"]["items"] == len(CATALOG)


def test_file_without_digests_names_the_remedy(site):
    site.digests.write_text("")
    assert "edgecache put" in site.prefill().stderr
