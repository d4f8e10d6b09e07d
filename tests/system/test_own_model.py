"""Devices without torch share a fine-tuned `int8:` model across kernels, and upgrade it as the manual says."""

import re

import pytest

from tests.encoder.native.models import save_with_processor
from tests.system.nodes import edgecache, photo, until


@pytest.mark.soak
@pytest.mark.unforked
def test_devices_share_and_upgrade_a_model(nodes, tmp_path):
    def start(name, *flags, query_gain=1):
        home = tmp_path / name
        home.mkdir(exist_ok=True)
        hidden = ["torch", "transformers"]
        if name == "slow":
            hidden.append("edgecache.encoder.native._vit")
        (home / "sitecustomize.py").write_text(f"import sys\nsys.modules.update(dict.fromkeys({hidden}))")
        model = save_with_processor(home / "shelf", query_gain=query_gain)
        flags += "--no-mdns", "--name", name, "--data-dir", str(home / "data"), "--encoder", f"int8:{model}"
        node = nodes.start(*flags, environment={"PYTHONPATH": str(home), "XDG_CACHE_HOME": str(home)})
        node.until_loaded()
        return node

    def assert_shared(writer, reader):
        reader.until_members(2)
        miss, hit = (node.request("POST", "/v1/features", photo(0)) for node in (writer, reader))
        assert miss.headers["edgecache-source"] == "encoder" != hit.headers["edgecache-source"]
        assert miss.body == hit.body
        return miss.body

    fast = start("fast")
    slow = start("slow", "--seed", fast.peer)
    old = assert_shared(fast, slow)
    for text in (slow.log.read_text(), " ".join(edgecache("status", url=slow.url).stdout.split())):
        assert "(numpy, recipe fast, probe cosine 0.99" in text

    fast.terminate()
    fast = start("fast", "--seed", slow.peer, query_gain=2)
    until(lambda: "local~" in edgecache("status", url=fast.url).stdout, "both fingerprints are known")
    version = re.search(r"encoder +int8:shelf@(local~\w+)", edgecache("status", url=fast.url).stdout)[1]
    slow.terminate()
    slow = start("slow", "--seed", fast.peer, query_gain=2)
    result = edgecache("invalidate", "--encoder", "int8:shelf", "--version", version, url=fast.url)
    assert result.returncode == 0, result.stderr
    assert f"{version} is accepted; refused: local~" in result.stdout
    assert assert_shared(slow, fast) != old
