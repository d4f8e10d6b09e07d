"""Tests the handshake that obtains a local node's shared memory."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Any

import pytest
from edgecache.client.transports.shared_memory import attach_memory


async def test_client_can_close_just_as_the_response_arrives() -> None:
    errors: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    address = f"\0edgecache-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX) as node:
        node.bind(address)
        node.listen()
        attach_task = asyncio.create_task(attach_memory(address, "n1"))
        await asyncio.sleep(0)
        connection, _ = node.accept()
        with connection:
            connection.send(b"\0")
            await asyncio.sleep(0)  # The next loop iteration has seen the response but not yet resolved the future.
            attach_task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await attach_task
    assert errors == []
