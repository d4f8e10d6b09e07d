"""The synchronous client in a worker that gevent patches after the import, as `gunicorn --preload -k gevent` does."""

import asyncio
import sys

import pytest

from ..helpers import environment_without_certificates

WORKER = """
import asyncio, os, signal, sys, time
import edgecache

os.environ["EDGECACHE_URL"], is_warm = sys.argv[1], sys.argv[2] == "warm"

def length(image):
    time.sleep(0.02)
    return [float(len(image))]

embed = edgecache.cached(length, name="early", version="1")
client = edgecache.SyncClient()
if is_warm:
    embed(b"before the fork")
if os.fork():
    sys.exit(bool(os.wait()[1]))

import gevent.monkey
gevent.monkey.patch_all()
signal.alarm(30)
os.environ["EDGECACHE_DISK"] = "64MiB"  # Other settings need another shared client, which the requests race to create.

def handle(size):
    late = edgecache.cached(length, name="late", version="1")
    assert embed(bytes(size)) == late(bytes(size)) == [size]
    assert client.stats()

for _ in range(2):
    gevent.joinall([gevent.spawn(handle, size) for size in range(1, 7)], raise_error=True)
asyncio.run(asyncio.sleep(0.01))
client.close()
print(embed.cache_info().hits, flush=True)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("parent", ["cold", "warm"])
async def test_concurrent_requests_of_a_preloaded_worker_hit(parent, node, serve, tmp_path):
    (tmp_path / "worker.py").write_text(WORKER)
    url = str((await serve(node)).make_url("/"))
    command = sys.executable, tmp_path / "worker.py", url, parent
    worker = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, env=environment_without_certificates()
    )
    assert (await worker.communicate())[0] == b"6\n"
