"""With a real model process, a bad file fails alone and a bad model ends the build."""

from contextlib import asynccontextmanager

import pytest
from edgecache.encoder.workbench.library_encoder import EntryEncoder, UnusableWorker
from edgecache.encoder.workbench.library_inputs import ImageReader
from edgecache.encoder.worker.worker import WAITING_IMAGES_MAX
from edgecache.protocol.keys import digest_of

from tests.encoder.workbench.libraries import IDENTITY, SPEC


@asynccontextmanager
async def running(spec=SPEC):
    encoder = EntryEncoder(spec, "cpu", 2, ImageReader())
    try:
        yield encoder
    finally:
        await encoder.close()


async def test_files_that_raise_or_crash_fail_alone_even_in_a_row():
    good = [b"%d" % number for number in range(2 * WAITING_IMAGES_MAX)]
    async with running() as encoder:
        outcomes = await encoder.encode([b"raise", b"crash", b"invalid", b"broken", *good], IDENTITY)
    assert [failure.is_from_model for failure in outcomes[:4]] == [True, True, True, False]
    assert "RuntimeError: no such layer" in outcomes[0].reason
    assert "exit status 9" in outcomes[1].reason
    assert [entry.digest for entry in outcomes[4:]] == list(map(digest_of, good))


async def test_model_that_changes_at_a_restart_is_refused_with_both_names(monkeypatch):
    async with running() as encoder:
        assert await encoder.identify() == IDENTITY
        monkeypatch.setenv("MODEL_VERSION", "2")
        with pytest.raises(UnusableWorker, match=r"for catalog@1~\w+, but a worker has loaded catalog@2~"):
            await encoder.encode([b"crash"], IDENTITY)


async def test_model_that_cannot_load_blames_no_file():
    async with running("module:nowhere:Model") as encoder:
        with pytest.raises(UnusableWorker, match=r"cannot be loaded: .*nowhere"):
            await encoder.encode([b"image"], IDENTITY)


async def test_closed_encoder_starts_no_process():
    async with running() as encoder:
        await encoder.close()
        with pytest.raises(UnusableWorker, match="has ended"):
            await encoder.identify()
