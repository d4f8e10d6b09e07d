"""Fake models for nodes that run several encoders."""

from __future__ import annotations

import asyncio
from hashlib import sha256

from edgecache.protocol.errors import EncoderUnavailable, UnsupportedImage
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.phases import Phase, describe_phase
from edgecache.protocol.texts import is_text

from tests.fakes import FakeEncoder

SECOND = EncoderIdentity("second", "1", sha256(b"second").digest())
THIRD = EncoderIdentity("third", "1", sha256(b"third").digest())


class Model(FakeEncoder):
    """A secondary encoder. Without `is_loaded`, it describes itself once `loads` is set."""

    def __init__(self, identity=SECOND, *, is_loaded=True, encode_s=0.0):
        super().__init__(identity, is_loaded=is_loaded)
        self.spec, self.idle_for_s, self.encode_s = f"module:{identity.name}:make", 0.0, encode_s
        self.loads = asyncio.Event()
        self.starts = 0

    async def start(self):
        self.starts += 1

    async def describe(self):
        if self.known is None and self.load_error is None:
            await self.loads.wait()
        return await super().describe()

    async def encode(self, image):
        await asyncio.sleep(self.encode_s)
        return await super().encode(image)

    def unload(self):
        self.idle_for_s = 0.0
        self.status |= describe_phase(Phase.UNLOADED)


def broken(identity=SECOND):
    model = Model(identity, is_loaded=False)
    model.load_error = EncoderUnavailable("no weights")
    model.status |= describe_phase(Phase.FAILED, "no weights")
    return model


def refuse_texts(encoder):
    encode = encoder.encode

    async def encode_images(file):
        if is_text(file):
            raise UnsupportedImage("this model cannot embed text")
        return await encode(file)

    encoder.encode = encode_images
