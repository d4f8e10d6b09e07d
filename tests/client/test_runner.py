"""A synchronous client that is left open cleans up after itself and never keeps its program from exiting."""

import asyncio
import gc
import subprocess
import sys

import pytest
from edgecache import SyncClient
from edgecache.client.sync import get_runner

from .helpers import environment_without_certificates

PROGRAM = """
import atexit, sys
{setup}
import edgecache
cache = edgecache.SyncClient(sys.argv[1])
embed = edgecache.cached(abs, name="model", version=1, client=cache)
cache.stats()
"""

DESTRUCTOR = """
class Owner:
    def __del__(self):
        print(embed(-4))
        cache.close()
owner = Owner()
"""

ENDINGS = {
    "left open": ("", ""),
    "left open under gevent": ("import gevent.monkey; gevent.monkey.patch_all()", ""),
    "closed by an exit handler": ("atexit.register(lambda: cache.close())", ""),
    "used by an exit handler": (
        "atexit.register(lambda: (print(cache.stats()['requests'], embed(-4)), cache.close()))",
        "0 4\n",
    ),
}


@pytest.fixture
async def url(node, serve):
    return str((await serve(node)).make_url("/"))


async def run_program(setup, url):
    command = [sys.executable, "-W", "always::ResourceWarning", "-c", PROGRAM.format(setup=setup), url]
    env = environment_without_certificates()
    done = await asyncio.to_thread(subprocess.run, command, env=env, capture_output=True, text=True, timeout=60)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("setup", "output"), ENDINGS.values(), ids=ENDINGS)
async def test_program_exits_quietly(setup, output, url):
    assert await run_program(setup, url) == (0, output, "")


@pytest.mark.slow
async def test_destructor_at_exit_bypasses_the_cache(url):
    status, output, errors = await run_program(DESTRUCTOR, url)
    assert (status, output) == (0, "4\n")
    assert "Traceback" not in errors


async def test_garbage_collection_stops_the_thread_and_closes_its_loop(url):
    def abandon():
        cache = SyncClient(url)
        assert cache.stats()
        return get_runner(cache)._thread, get_runner(cache).loop

    thread, loop = await asyncio.to_thread(abandon)
    gc.collect()
    await asyncio.to_thread(thread.join, 60)
    assert not thread.is_alive()
    assert loop.is_closed()
