"""Only a version's first origin is visible to `get`, and only on a node where no later one has run since."""

import os
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import edgecache
import numpy as np
import pytest
from edgecache import Refused, SyncClient
from edgecache.client.requests.requests import LocateRequest
from edgecache.integrations.plain_functions import first_origin, origin_tracker

from tests.integrations.fake_client import FakeClient, settled
from tests.system.nodes import until

from .helpers import cache as cache
from .helpers import environment as environment
from .helpers import photos as photos
from .helpers import url as url


def define(client, name="model", scale=1, offset=0):
    return edgecache.cached(lambda _: np.full(4, scale + offset, "f4"), name=name, version="1", client=client)


def find_all(client, name, photos):
    """Return the first value of each photograph's result, after checking that all kinds of read agree."""
    paths = list(map(Path, photos))
    found = [client.get(path, encoder=name) for path in paths]
    assert [client.has(path, encoder=name) for path in paths] == [each is not None for each in found]
    return [each and each.array.max() for each in found]


def check_refused(client, name, photo):
    for encoder in name, f"function:{name}":
        for version in None, "1":
            for read in client.get, client.has, client.similar:
                with pytest.raises(Refused, match="Change its version, or undo the edit") as raised:
                    read(Path(photo), encoder=encoder, version=version)
                assert raised.value.status == 409
            with pytest.raises(Refused, match="undo the edit"):
                client.get_many(
                    [sha256(Path(photo).read_bytes()).digest(), bytes(32)], encoder=encoder, version=version
                )


def test_get_is_refused_from_an_edit_until_it_is_undone(cache, url, photos):
    name = os.urandom(8).hex()
    define(cache, name)(photos[0])
    assert find_all(cache, name, photos) == find_all(cache, f"function:{name}", photos) == [1, None]
    with SyncClient(url) as other:
        edited = define(other, name, scale=2)
        assert [edited(photo)[0] for photo in photos * 2] == [2] * 4
        assert edited.cache_info().hits == 2
    check_refused(cache, name, photos[0])
    with SyncClient(url) as other:
        undone = define(other, name)
        assert (undone(photos[0])[0], undone.cache_info().hits) == (1, 1)
    assert find_all(cache, name, photos) == [1, None]


def test_clear_ends_a_refusal_and_makes_the_next_origin_the_first(cache, url, photos):
    name = os.urandom(8).hex()
    define(cache, name)(photos[0])
    cache.stats()  # This waits for the result to be stored.
    with SyncClient(url) as other:
        edited = define(other, name, scale=2)
        edited(photos[0])
        assert other.forget(Path(photos[0]), encoder=name)
        edited.cache_clear()
        assert find_all(other, name, photos) == [None, None]
        edited(photos[1])
        assert find_all(other, name, photos) == [None, 2]


def test_service_that_keeps_running_ends_the_refusal_of_a_trial(cache, url, photos, monkeypatch):
    monkeypatch.setattr(first_origin, "ANNOUNCE_S", 0)
    service = define(cache, name := os.urandom(8).hex())
    service(photos[0])
    cache.stats()
    with SyncClient(url) as other:
        define(other, name, scale=2)(photos[0])
    service(photos[0])

    def is_served():
        with suppress(Refused):
            return cache.has(Path(photos[0]), encoder=name)

    until(is_served, "the end of the refusal")


@pytest.mark.parametrize("is_loaded_first", [False, True])
def test_model_that_was_loaded_before_the_call_is_no_edit(url, photos, is_loaded_first):
    name = os.urandom(8).hex()

    def start(client, *, is_loaded):
        model = np.ones(4, "f4") if is_loaded else None

        def embed(_):
            nonlocal model
            if model is None:
                model = np.ones(4, "f4")
            return 3 * model

        origin_tracker.get_tracker.cache_clear()
        origin_tracker._recent_additions.clear()
        return edgecache.cached(embed, name=name, version="1", client=client)

    for is_loaded, inputs in (is_loaded_first, photos[:1]), (not is_loaded_first, photos), (False, photos):
        with SyncClient(url) as client:
            for photo in inputs:
                start(client, is_loaded=is_loaded)(photo)
            assert find_all(client, name, inputs) == [3] * len(inputs)
    with SyncClient(url) as client:
        assert all(start(client, is_loaded=each).is_cached(photo) for each in (False, True) for photo in photos)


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


def test_other_weights_are_no_reason_to_ignore_a_model(caplog):
    client = FakeClient()
    for model in [pytest.importorskip("torch").nn.Linear(1, 1) for _ in range(2)]:
        edgecache.cached(lambda _: model.weight.item(), name="model", version="1", client=client)(1)  # noqa: B023
    assert "because of model." in caplog.text
    assert "ignore" not in caplog.text
