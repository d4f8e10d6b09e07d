"""Recognizes the retries of an upload that got no features, so that they count as one request. This does no I/O.

1. A client looks up an image and uploads it while the model is loading. That counts as a miss.
2. The client times out, or the node refuses the image for now.
3. The client starts over, perhaps many times. Its abandoned attempts may still be waiting for the model.

`test_waiting_for_a_model_is_one_miss` plays this. Retries are matched by image, because an encoder that is loading may
have no identity yet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ...common.bounded_dict import BoundedDict
from ...protocol.errors import ImageError

IMAGES_MAX = 1024  # The retries of older images count again.
RETRY_S_MAX = 30.0  # Commands pause for at most 20 s between attempts.


class RetryFilter:
    """Follows the uploads of the images that have missed recently."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._retry_until: BoundedDict[bytes, float | None] = BoundedDict(
            IMAGES_MAX
        )  # By image. None until an upload fails.
        self._uploads: dict[bytes, list[Callable[[], bool]]] = {}  # The server's limit on requests bounds these.

    @contextmanager
    def watch_upload(self, image: bytes, has_client_left: Callable[[], bool]) -> Iterator[None]:
        """Enclose the handling of an upload of the digest `image`."""
        has_failed_before = self._has_failed(image)

        def is_retried() -> bool:
            return has_failed_before or has_client_left()

        uploads = self._uploads.setdefault(image, [])
        uploads.append(is_retried)
        is_answered = False
        try:
            yield
            is_answered = not has_client_left()
        except ImageError:
            is_answered = True
            raise
        finally:
            uploads.remove(is_retried)
            if not uploads:
                del self._uploads[image]
            if is_answered:
                self._retry_until.pop(image, None)
            elif image in self._retry_until:
                self._retry_until[image] = self._clock() + RETRY_S_MAX

    def expect_retry(self, image: bytes) -> None:
        """Note that an upload of `image` was answered, but that its client will have to repeat it."""
        self._retry_until[image] = self._clock() + RETRY_S_MAX

    def tracks_any(self, images: list[bytes]) -> bool:
        """Return whether any of `images` has been missed or is being uploaded. For the others, `admit` ignores hits."""
        return not (self._retry_until.keys().isdisjoint(images) and self._uploads.keys().isdisjoint(images))

    def admit(self, image: bytes, *, is_hit: bool) -> bool:
        """Note a finished lookup of `image`, and return False if it repeats a request that has been counted."""
        is_retry = image in self._retry_until and self._has_failed(image)
        if is_hit and image not in self._uploads:
            self._retry_until.pop(image, None)
        elif not is_retry:
            self._retry_until[image] = None
        return not is_retry

    def _has_failed(self, image: bytes) -> bool:
        until = self._retry_until.get(image)
        if until is not None and self._clock() <= until:
            return True
        return any(is_retried() for is_retried in self._uploads.get(image, ()))
