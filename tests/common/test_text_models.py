from unittest.mock import AsyncMock

import pytest
from edgecache.common.text_models import encode_with_other_model
from edgecache.protocol.errors import EncoderUnavailable

RUNNING = [("dinov2-small", "1"), ("siglip2-base", "1"), ("siglip2-base", "1")]


async def test_unavailable_default_is_replaced_only_if_it_could_never_read_text():
    encode, failure = AsyncMock(return_value="features"), EncoderUnavailable("it is loading")
    with pytest.raises(EncoderUnavailable):
        await encode_with_other_model(encode, failure, "siglip-base", RUNNING)
    assert await encode_with_other_model(encode, failure, "dinov2-small", RUNNING) == "features"
    encode.assert_awaited_once_with("siglip2-base", "1")
