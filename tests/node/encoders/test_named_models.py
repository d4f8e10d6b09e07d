"""A node knows the name of a spec with `?name=` or `~` even if its real worker cannot load the model."""

import io
import shutil

import pytest
from edgecache import Refused
from edgecache.encoder.worker.worker import EncoderWorker
from edgecache.protocol.keys import digest_of
from PIL import Image

from tests.encoder.native.models import save_with_processor


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["int8:~/current?name=shelf", "int8:~/shelf"])
async def test_failed_retraining_keeps_its_name_and_gets_no_old_features(spec, cluster, connect, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    save_with_processor(tmp_path / "v1", depth=1)
    for training in ("v2", "shelf"):
        shutil.copytree(tmp_path / "v1", tmp_path / training)
        (tmp_path / training / "model.safetensors").write_text("truncated")
    (tmp_path / "current").symlink_to("v2")
    file = io.BytesIO()
    Image.radial_gradient("L").save(file, "PNG")
    image = file.getvalue()
    member = await cluster.start("member", encoder=EncoderWorker("int8:~/v1?name=shelf", threads=1))
    cache = await connect(await cluster.start("board", encoder=EncoderWorker(spec, threads=1)), member)
    old = (await (await connect(member)).encode(image)).key.encoder
    for encoder in (None, "int8:shelf", "int8:shelf@local"):
        with pytest.raises(Refused, match=r"model\.safetensors cannot be read"):
            await cache.encode(image, encoder=encoder)
    assert await cache.has(digest_of(image), encoder=f"int8:shelf@{old.exact_version}")
