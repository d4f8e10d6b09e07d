"""The connection for images is opened once, only to the same process, and reports when an upload has arrived."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.common.network.upload_channel import UploadChannel
from edgecache.protocol import messages
from edgecache.simulations.machines.virtual_time import in_virtual_time

HELLO = Mock(id="peer", boot="1")


def connection(boot="1", *, response_s=5, pong="pong"):
    """Return a connection that drains in 1 s and answers a ping in another."""

    async def request(message, *_):
        return await (asyncio.sleep(1, pong) if isinstance(message, messages.Ping) else asyncio.sleep(response_s, "ok"))

    return Mock(hello=Mock(id="peer", boot=boot), request=request, protocol=Mock(drain=lambda: asyncio.sleep(1)))


@pytest.mark.parametrize(("options", "expected_s"), [({}, [2]), ({"pong": None}, []), ({"response_s": 1.5}, [])])
@in_virtual_time
async def test_upload_is_confirmed_by_a_ping_behind_it_unless_the_response_comes_first(options, expected_s):
    now, uploaded_s = asyncio.get_running_loop().time, []
    channel, started = UploadChannel(HELLO, AsyncMock(return_value=connection(**options))), now()
    assert await channel.request("encode", 10, b"image", lambda: uploaded_s.append(now() - started)) == "ok"
    await asyncio.sleep(10)
    assert uploaded_s == pytest.approx(expected_s)


@pytest.mark.parametrize(("is_open", "dials"), [(True, 1), (False, 2)])
@in_virtual_time
async def test_connection_is_reused_while_it_is_open(is_open, dials):
    channel = UploadChannel(HELLO, dial := AsyncMock(return_value=connection()))
    dial.return_value.protocol.is_open = is_open
    for _ in range(2):
        await channel.request("encode", 10, b"image", Mock())
    assert dial.await_count == dials


@pytest.mark.parametrize("change", ["restarted", "closed"])
@in_virtual_time
async def test_connection_to_another_boot_or_after_closing_is_closed_unused(change):
    dialed = connection("2" if change == "restarted" else "1")
    channel = UploadChannel(HELLO, AsyncMock(return_value=dialed))
    if change == "closed":
        channel.close()
    assert await channel.request("encode", 10, b"image", Mock()) is None
    assert dialed.protocol.close.called
