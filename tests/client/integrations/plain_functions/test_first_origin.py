"""Only a version's first origin is visible to `get`, and the others are told why."""

import os
from pathlib import Path

import edgecache
import numpy as np
from edgecache import SyncClient
from edgecache.client.integrations.plain_functions import first_origin
from edgecache.client.requests import LocateRequest

from tests.client.integrations.fake_client import FakeClient, settled

from .helpers import cache as cache
from .helpers import environment as environment
from .helpers import photos as photos
from .helpers import url as url


def define(client, name="model", scale=1, offset=0):
    return edgecache.cached(lambda _: np.full(4, scale + offset, "f4"), name=name, version="1", client=client)


def test_get_sees_only_the_first_origin_until_the_version_is_cleared(cache, url, photos):
    name = os.urandom(8).hex()
    define(cache, name)(photos[0])
    cache.stats()  # This waits for the result to be stored.
    with SyncClient(url) as other:
        edited = define(other, name, scale=2)
        assert [edited(photo)[0] for photo in photos * 2] == [2] * 4
        assert edited.cache_info().hits == 2
        assert [other.has(Path(photo), encoder=name) for photo in photos] == [True, False]
        edited.cache_clear()
        edited(photos[1])
        assert other.get(Path(photos[1]), encoder=name).array.max() == 2


def test_each_variable_is_named_once(caplog):
    client = FakeClient()
    for scale, offset in (1, 0), (2, 0), (3, 0), (3, 1), (2, 2):
        define(client, scale=scale, offset=offset)(1)
    assert [text.partition("because of ")[2].partition(".")[0] for text in caplog.messages] == ["scale", "offset"]


def test_record_is_read_once_and_is_no_request(cache, url, monkeypatch):
    located = []
    create = LocateRequest.__init__
    monkeypatch.setattr(LocateRequest, "__init__", lambda *args, **kwargs: located.append(create(*args, **kwargs)))
    name, before = os.urandom(8).hex(), cache.stats()["requests"]
    for device in range(2):
        with SyncClient(url) as client:
            for number in range(3):
                define(client, name)((device, number))
    assert (len(located), cache.stats()["requests"] - before) == (2, 6)


def test_lost_record_is_stored_again(monkeypatch):
    monkeypatch.setattr(first_origin, "REFRESH_S", 0)
    embed = define(client := FakeClient())
    for number in range(2):
        client.stored.clear()
        embed(number)
        settled()
        assert len(client.stored) == 2
