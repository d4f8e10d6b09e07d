"""examples/museum_guide.py on a kiosk without the photographs, a helper and a bucket."""

import runpy
import sys
from hashlib import sha256
from pathlib import Path

import pytest
from edgecache import SyncClient
from edgecache.encoder.workbench.cli import main as run_workbench
from edgecache.integrations import shared_clients

from tests.small_vlm import draw_png, open_image, save_vlm

SCRIPT = str(Path(__file__).parents[3] / "examples" / "museum_guide.py")
QUESTION = "What is this?"


def answer_uncached(model, processor, file):
    chat = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": QUESTION}]}]
    inputs = processor(text=processor.apply_chat_template(chat), images=[[open_image(file)]], return_tensors="pt")
    answer = model.generate(**inputs, max_new_tokens=40, do_sample=False)[0, inputs["input_ids"].shape[1] :]
    return processor.decode(answer, skip_special_tokens=True).strip()


@pytest.mark.timeout(300)
def test_kiosk_answers_from_a_library_and_through_a_helper(nodes, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    model, processor = save_vlm(tmp_path / "vlm")
    spec, bucket = f"hf:{tmp_path}/vlm", f"file://{tmp_path}/bucket"
    exhibit, snapshot = draw_png(300, 120), draw_png(90, 100, seed=1)
    (tmp_path / "bucket").mkdir()
    (tmp_path / "catalog").mkdir()
    (tmp_path / "catalog/exhibit.png").write_bytes(exhibit)
    (tmp_path / "snapshot.png").write_bytes(snapshot)
    assert run_workbench(["library", "build", str(tmp_path / "catalog"), "--to", bucket, "--encoder", spec]) == 0
    kiosk = nodes.start("--no-mdns", "--no-encoder", "--cloud", bucket)
    monkeypatch.setenv("EDGECACHE_URL", kiosk.url)
    monkeypatch.setattr(shared_clients, "_clients", {})

    def ask(image):
        capsys.readouterr()
        options = ["--model", str(tmp_path / "vlm"), "--encoder", "hf:vlm"]
        monkeypatch.setattr(sys, "argv", [SCRIPT, image, QUESTION, *options])
        runpy.run_path(SCRIPT, run_name="__main__")
        return capsys.readouterr().out.strip()

    assert ask(sha256(exhibit).hexdigest()) == answer_uncached(model, processor, exhibit)

    helper = nodes.start("--no-mdns", "--encoder", spec, "--seed", kiosk.peer)
    kiosk.until_members(2)
    with SyncClient(helper.url) as client:
        client.encode(draw_png(8, 8))  # The helper makes no offer until its model has loaded.
    answer = ask(str(tmp_path / "snapshot.png"))
    assert answer == answer_uncached(model, processor, snapshot)
    assert ask(sha256(snapshot).hexdigest()) == answer

    with SyncClient(kiosk.url) as client:
        assert client.forget(tmp_path / "snapshot.png")
        assert client.has(sha256(exhibit).hexdigest(), encoder="hf:vlm")
    with pytest.raises(SystemExit, match="edgecache put"):
        ask(sha256(snapshot).hexdigest())
