"""Resumable downloads over unreliable connections."""

from __future__ import annotations

import asyncio

from ...compat import aio
from ..transfer_progress import report_progress
from .base import Buffer, ObjectChanged, ObjectStore, ObjectStoreError, RequestRejected

# A connection that delivers nothing for this long counts as broken. Wi-Fi and LTE handovers take one or two seconds.
STALL_TIMEOUT_S = 10.0
# Consecutive attempts without progress. Receiving any data resets the count.
ATTEMPTS_MAX = 3
INITIAL_BACKOFF_S = 0.25


async def download(
    objects: ObjectStore, name: str, start: int = 0, end: int | None = None, *, bytes_max: int
) -> Buffer | None:
    """Download bytes `start` to `end` of an object, or return None if it does not exist.

    An interrupted transfer resumes with exponential backoff. It restarts from the beginning if the object has changed.

    Raises:
        ObjectStoreError: If repeated attempts make no progress, or if the range is larger than `bytes_max`.
    """
    received, etag, attempts, expected = bytearray(), None, 0, None
    while expected is None or len(received) < expected:
        before = len(received)
        try:
            async with aio.timeout(STALL_TIMEOUT_S):
                stream = await objects.open(name, start + before, end, etag)
            if stream is None:
                return None
            etag = stream.etag
            expected = (stream.size if end is None else min(end, stream.size)) - start
            if expected > bytes_max:
                raise ObjectStoreError(f"download is {expected} bytes; the limit is {bytes_max}")
            chunks = aiter(stream.chunks)
            while True:
                async with aio.timeout(STALL_TIMEOUT_S):
                    chunk = await anext(chunks, None)
                if chunk is None:
                    break
                received += chunk
                report_progress()
            if len(received) < expected:
                raise ObjectStoreError(f"received only {len(received)} of {expected} bytes")
        except ObjectChanged as error:
            received, etag, expected = bytearray(), None, None
            attempts += 1
            failure: Exception = error
        except RequestRejected:  # Retrying would not help.
            raise
        except (ObjectStoreError, TimeoutError) as error:
            attempts = attempts + 1 if len(received) == before else 1
            failure = error
        else:
            break
        if attempts >= ATTEMPTS_MAX or (expected is not None and expected > bytes_max):
            raise ObjectStoreError(str(failure) or f"no data received for {STALL_TIMEOUT_S:g} s") from failure
        await asyncio.sleep(INITIAL_BACKOFF_S * 2 ** (attempts - 1))
    return received
