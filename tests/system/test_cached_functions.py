"""A cached function in real programs, with real nodes."""

import os
import subprocess

from tests import forks

PROGRAM = """
import multiprocessing, sys
import edgecache, numpy

@edgecache.cached(name="my-model", version="1")
def embed(path):
    print("computed", flush=True)
    return numpy.fromfile(path, "u1")[:6].reshape(1, 2, 3) / numpy.float32(7)

if __name__ == "__main__":
    if sys.argv[1] == "worker":
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            [features] = pool.map(embed, [__file__])
    else:
        features = embed(__file__)
    print(features.tolist(), features.dtype)
    assert "torch" not in sys.modules
"""


def test_worker_on_a_second_node_reuses_a_result_without_torch(nodes, tmp_path):
    one = nodes.start("--no-encoder", "--no-mdns")
    two = nodes.start("--no-encoder", "--no-mdns", "--seed", one.peer)
    two.until_members(2)
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    first, second = (
        subprocess.check_output([forks.EDGECACHE.python, program, mode], env=os.environ | {"EDGECACHE_URL": node.url})
        for node, mode in ((one, "direct"), (two, "worker"))
    )
    assert first == b"computed\n" + second
