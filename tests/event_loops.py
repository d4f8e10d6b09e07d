"""Keeps the event loops of one test file from running, and calling patched functions, during the next."""

import asyncio
import sys
import threading
import traceback
import weakref
from contextlib import contextmanager
from unittest.mock import patch

from edgecache.client.runner import ClientRunner
from edgecache.integrations import shared_clients

STOP_TIMEOUT_S = 60.0  # Only a loop that nobody has stopped takes this long.


def find_loop_threads():
    """Return the other threads that are running an asyncio event loop."""
    stacks, found = sys._current_frames(), set()
    for thread in threading.enumerate():
        if thread is threading.current_thread() or thread.ident not in stacks:
            continue
        for frame, _ in traceback.walk_stack(stacks[thread.ident]):
            if frame.f_code is asyncio.BaseEventLoop.run_forever.__code__:
                found.add(thread)
    return found


@contextmanager
def stopping_event_loops(timeout_s=STOP_TIMEOUT_S):
    """Close the synchronous clients that the block creates, and fail if it leaves any other event loop running.

    Tests cannot close every client themselves, because `cached` keeps its own until the process exits.
    """
    earlier, runners, initialize = find_loop_threads(), [], ClientRunner.__init__

    def register(runner, create_client):
        initialize(runner, create_client)
        runners.append(weakref.ref(runner))

    with patch.object(ClientRunner, "__init__", register), patch.object(shared_clients, "_clients", {}):
        yield
        for reference in runners:
            if runner := reference():
                runner.close()
    threads = find_loop_threads() - earlier
    for thread in threads:
        thread.join(timeout_s)  # A client that was garbage collected stops its loop in the background.
    running = [thread.name for thread in threads & find_loop_threads()]
    assert not running, f"These threads still run an event loop: {running}. Stop it in the test that started it."
