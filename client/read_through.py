"""The read-through logic behind `Client.encode`.

1. Look up the features by the image's digest.
2. On a miss, upload the image to a node, or call the user's `encode` function in this process.
3. Store locally computed features in the cluster for other clients.
"""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from ..protocol.features import Features, Source
from ..protocol.keys import DIGEST_BYTES, UNNAMED, VERSION_USUAL, EncoderIdentity, FeatureKey, without_fingerprint
from . import tensors
from .errors import InconclusiveMiss, NoNodeAnswers, Refused
from .execution import InlineExecutor
from .puts import PutRequest
from .requests import EncodeRequest, GetRequest, SharedMemoryProbe

if TYPE_CHECKING:
    from ..protocol.input_tensor import InputTensor
    from ..protocol.notes import Note
    from .arguments import Encode
    from .execution import Executor
    from .images.snapshot import ImageSnapshot
    from .models import RequestOptions
    from .options import WarningLog
    from .pipeline import RequestPipeline
    from .write_behind import WriteBehind

# On a LAN, uploading an image up to this size costs less than first checking whether it is cached.
EAGER_UPLOAD_BYTES_MAX = 64 * 1024
TRACKED_FUNCTIONS_MAX = 64
# A slower model waits for its put, which then adds a few percent at most.
WRITE_BEHIND_MODEL_MAX_S = 0.05

# The output of an unnamed function gets a random identity, so that two processes never share it by mistake.
_ANONYMOUS_ENCODER = EncoderIdentity(UNNAMED, "0", secrets.token_bytes(DIGEST_BYTES))
_declared_encoder = lru_cache(TRACKED_FUNCTIONS_MAX)(EncoderIdentity.declared)


class ReadThroughEncoder:
    """Returns the cached features of an image, and computes and caches them on a miss."""

    def __init__(self, pipeline: RequestPipeline, warnings: WarningLog) -> None:
        self._pipeline = pipeline
        self._warnings = warnings
        self._nodes_read_tiff = True
        self.uploads_eagerly = True
        """Whether small images are uploaded without a lookup. A read-only token can only look up."""
        self.write_behind: WriteBehind | None = None
        """The queue for the output of fast models. Only the sync client has one."""
        # The dimensions that each `encode` function has produced. A different model may use the same encoder name.
        self._dimensions: dict[tuple[str | None, str | None, object], set[int]] = {}

    async def encode_on_node(self, image: ImageSnapshot, options: RequestOptions, executor: Executor) -> Features:
        """Return the features of `image`, uploading it to a node's encoder on a miss.

        Raises:
            Refused: If no node can encode the image.
            NoNodeAnswers: If no node responds.
        """
        if not self._nodes_read_tiff:
            image = await image.to_legacy_format(executor) or image
        hit = None
        if image.file.nbytes > EAGER_UPLOAD_BYTES_MAX or not self.uploads_eagerly:
            with suppress(InconclusiveMiss):
                hit = await self._pipeline.run_with(executor, GetRequest(image.digest, options, no_wait=True))
        else:
            hit = await self._pipeline.run_with(executor, SharedMemoryProbe(image.digest, options))
        if hit is not None and hit.key.encoder.name != UNNAMED:  # Unnamed features did not come from a node's encoder.
            return hit
        try:
            data = await executor.compute(image.file.nbytes, image.file.to_bytes)
            return await self._pipeline.run_with(executor, EncodeRequest(image.digest, data, options))
        except Refused as error:
            if error.status == 413 and image.is_pixels:
                remedy = "Downscale the image, or pass the path of a JPEG, which has a higher pixel limit."
                raise Refused(413, f"{error.detail.rstrip('.')}. {remedy}") from None
            if error.status != 415 or (fallback := await image.to_legacy_format(executor)) is None:
                raise
        self._nodes_read_tiff = False  # The next grayscale image is then uploaded only once.
        return await self.encode_on_node(fallback, options, executor)

    async def encode_locally(
        self, image: ImageSnapshot, options: RequestOptions, encode: Encode, executor: Executor
    ) -> Features:
        """Return the features of `image`, calling `encode` and storing its output on a miss.

        A cluster that is unreachable or rejects the request counts as a miss.
        """
        if options.encoder is None:
            self._warnings.warn_unnamed_encoder()
            tensor, note = tensors.convert_encoder_output(await _call_encoder(encode, image, executor))
            return _wrap_output(tensor, note, FeatureKey(image.digest, _ANONYMOUS_ENCODER))
        function = options.encoder, options.version, getattr(encode, "__code__", type(encode))
        hit, is_reachable = None, True
        queue = self.write_behind if isinstance(executor, InlineExecutor) else None
        if queue is not None and image.digest in queue.pending:
            await executor.wait(queue.flush())
        try:
            hit = await self._pipeline.run_with(executor, GetRequest(image.digest, options, no_wait=True))
        except (Refused, InconclusiveMiss):
            pass
        except NoNodeAnswers:
            is_reachable = False
        if hit is not None and (function not in self._dimensions or hit.shape[1] in self._dimensions[function]):
            return hit
        started = time.monotonic()
        tensor, note = tensors.convert_encoder_output(await _call_encoder(encode, image, executor))
        # A function's first output waits for the node, which may reject it or has to choose the version.
        is_routine = hit is None and options.version is not None and tensor.dim in self._dimensions.get(function, ())
        if not is_routine or time.monotonic() - started > WRITE_BEHIND_MODEL_MAX_S:
            queue = None
        if function in self._dimensions or len(self._dimensions) < TRACKED_FUNCTIONS_MAX:
            self._dimensions.setdefault(function, set()).add(tensor.dim)
        version = options.version
        if is_reachable:
            exact = options.min_fidelity == 1.0
            request = PutRequest(
                image.digest, tensor, options, note=note, exact=exact, fill=hit is None, warnings=self._warnings
            )
            await executor.compute(request.input_bytes, request.prepare)
            if queue is None or not queue.offer(image.digest, request):
                version = await self._try_store(request, executor) or version
        version = VERSION_USUAL if version is None else without_fingerprint(version)
        return _wrap_output(tensor, note, FeatureKey(image.digest, _declared_encoder(options.encoder, version)))

    async def _try_store(self, request: PutRequest, executor: Executor) -> str | None:
        """Run a best-effort put. Return the encoder version that the node used, or None if the put failed."""
        try:
            return (await self._pipeline.run_with(executor, request)).version
        except Refused as error:  # For example, two different encoders share a name.
            request.warn_not_cached(error)
        except NoNodeAnswers:
            pass
        return None


async def _call_encoder(encode: Encode, image: ImageSnapshot, executor: Executor) -> object:
    """Call the user's encoder on `image` and return its output."""
    return await image.encode_with(partial(executor.call_user, encode), executor)


def _wrap_output(tensor: InputTensor, note: Note, key: FeatureKey) -> Features:
    """Wrap the output of a local encoder as lossless `Features`."""
    return Features(tensor, key, 1.0, tensor.type.label, Source.ENCODER, "", note=note)
