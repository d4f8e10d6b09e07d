"""A bulk image outlasts the client's timeout for as long as its job advances."""

from types import SimpleNamespace

import pytest
from edgecache.client.errors import NoNodeAnswers
from edgecache.client.models import RequestOptions
from edgecache.client.requests.requests import EncodeRequest
from edgecache.common.concurrency_window import SlidingWindow


async def test_image_is_repeated_until_no_other_finishes_within_a_timeout():
    window, attempts = SlidingWindow(), []

    async def time_out(*arguments, body, **options):
        attempts.append(body)
        if len(attempts) < 4:
            window.adapt(8)
        raise NoNodeAnswers("no response")

    request = EncodeRequest(bytes(32), b"image", RequestOptions(None, None, None, window=window))
    with pytest.raises(NoNodeAnswers):
        await request.send_http(SimpleNamespace(request=time_out, timeout_s=30, clock=SimpleNamespace(is_set=False)))
    assert attempts == [b"image"] * 4
