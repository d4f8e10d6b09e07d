"""A `SyncClient` whose node is a dict, with fault injection. Everything above the HTTP request is real.

As with a real node, results are stored in batches and behind the call. Reading `stored` waits for them.
"""

import asyncio
import json
import threading
import weakref
from functools import partial

import msgspec
from edgecache import NoNodeAnswers, SyncClient
from edgecache.client.models import BatchResult
from edgecache.protocol import payload as payloads
from edgecache.protocol.api import Stored
from edgecache.protocol.features import Features, Source
from edgecache.protocol.http import BATCH_HEAD_LENGTH
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.messages import ClientPut, ClientStored


class FakeClient:
    def __init__(self):
        self._stored = {}
        self.gets = 0
        """The number of digests looked up."""
        self._responses_left = 1 << 30
        self.response_s = 0.0
        self._connect()

    @property
    def stored(self):
        """The features by digest, encoder and version."""
        self.flush()
        return self._stored

    @stored.setter
    def stored(self, stored):
        self.flush()
        self._stored = stored

    @property
    def fails_after(self):
        """The number of further requests that get a response."""
        self.flush()
        return self._responses_left

    @fails_after.setter
    def fails_after(self, requests):
        self.flush()
        self._responses_left = requests

    def flush(self):
        if (queue := self._real._runner.core.read_through.write_behind) is not None:
            queue.flush()

    def _connect(self):
        self._real = SyncClient("http://127.0.0.1:1")
        core = self._real._runner.core
        core.http.request = partial(_request, weakref.proxy(self))

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._real, name)

    def __getstate__(self):
        stored = {key: bytes(features._values.data) for key, features in self.stored.items()}
        return stored, self.gets

    def __setstate__(self, state):
        self.__init__()
        stored, self.gets = state
        for key, data in stored.items():
            self._store(key, data)

    def _store(self, key, data):
        payload, identity = payloads.parse(bytes(data)), EncoderIdentity.declared(*key[1:])
        self._stored[key] = Features(
            payload, FeatureKey(key[0], identity), payload.fidelity, payload.codec.label, Source.MEMORY, ""
        )

    def _store_batch(self, body, encoder, version):
        (head_bytes,) = BATCH_HEAD_LENGTH.unpack_from(body)
        start = BATCH_HEAD_LENGTH.size + head_bytes
        items = msgspec.msgpack.decode(body[BATCH_HEAD_LENGTH.size : start], type=ClientPut).items
        for item in items:
            self._store((item.digest, encoder, version), body[start : start + item.size])
            start += item.size
        return ClientStored([1] * len(items), version)

    async def _respond(self, method, path, parse, *, query=None, body=None, **options):
        if path == "/v1/origins":
            return None
        await asyncio.sleep(self.response_s)
        self._responses_left -= 1
        if self._responses_left < 0:
            raise NoNodeAnswers("it is dead")
        if path == "/v1/stats":
            return {}
        if path == "/v1/cluster":
            return {"encoders": sorted({f"{name}@{version}" for _, name, version in self._stored})}
        if path == "/v1/features:batchPut":
            return self._store_batch(body, query["encoder"], query["version"])
        names = json.loads(body)["digests"] if method == "POST" else [path.rpartition("/")[2]]
        keys = [(bytes.fromhex(name), query["encoder"], query["version"]) for name in names]
        if method == "PUT":
            self._store(keys[0], body)
            return Stored(copies=1)
        if method == "HEAD":
            return self._stored.get(keys[0])
        self.gets += len(keys)
        hits = BatchResult({key[0]: self._stored[key] for key in keys if key in self._stored})
        return hits if method == "POST" else hits.get(keys[0][0])


async def _request(proxy, *arguments, **options):
    try:
        return await FakeClient._respond(proxy, *arguments, **options)
    except ReferenceError:  # A background probe can outlive its client.
        raise NoNodeAnswers("it is gone") from None


def settled():
    """Wait until the results in write-behind queues have been sent."""
    for thread in threading.enumerate():
        if thread.name == "edgecache write-behind":
            thread.join()
