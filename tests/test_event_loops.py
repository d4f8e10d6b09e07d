"""No event loop outlives the test file that started it."""

import asyncio
import threading

import pytest
from edgecache import SyncClient
from edgecache.client.sync import get_runner
from edgecache.integrations.shared_clients import get_shared_client

from tests.event_loops import find_loop_threads, stopping_event_loops

NOWHERE = "http://127.0.0.1:1"


def test_importing_the_test_files_starts_no_event_loop():
    assert not find_loop_threads()


def test_open_clients_are_closed_and_not_shared_again():
    with stopping_event_loops():
        own, shared = SyncClient(NOWHERE), get_shared_client(NOWHERE, 1.0)
    assert get_runner(own).loop.is_closed()
    assert get_runner(shared).loop.is_closed()
    with stopping_event_loops():
        assert get_shared_client(NOWHERE, 1.0) is not shared


def test_another_running_loop_fails_only_the_block_that_started_it():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="forgotten")

    def start():
        thread.start()
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()

    try:
        with pytest.raises(AssertionError, match="forgotten"), stopping_event_loops(timeout_s=0):
            start()
        with stopping_event_loops(timeout_s=0):
            pass
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
