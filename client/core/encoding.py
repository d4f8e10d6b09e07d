"""The logic behind `Client.encode` and `encode_many`, which run either a node's encoder or the user's function."""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from ...common.tasks import offload_if_large
from ...protocol.errors import EdgeCacheError
from ...protocol.features import Features, Source, get_payload
from ...protocol.http import SINCE_HEADER, MediaType
from ...protocol.input_tensor import InputTensor
from ...protocol.keys import DIGEST_BYTES, UNNAMED, EncoderIdentity, FeatureKey
from ..calls import tensors
from ..calls.execution import ON_LOOP
from ..errors import CorruptImage, InconclusiveMiss, NoNodeAnswers, Refused
from ..images.snapshot import KnownFile
from ..read_through.lookup_budget import AdaptiveTimeout
from ..requests import responses
from ..requests.puts import FILL_HEADERS, PutRequest
from ..requests.requests import EncodeRequest, GetRequest, LookupBeforeUpload, Request, SharedMemoryProbe, features_path
from ..transports.default_encoder import EncoderName

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from ...protocol.payload import Payload
    from ..calls.arguments import Encode
    from ..calls.execution import Executor
    from ..calls.options import WarningLog
    from ..images.snapshot import HashedImage, ImageSnapshot
    from ..models import RequestOptions
    from ..read_through.read_through import ReadThroughCache
    from ..requests.bulk import Progress
    from ..requests.pipeline import RequestPipeline
    from ..requests.requests import Exchange
    from ..transports.http import HttpTransport
    from ..transports.socket import SocketTransport

# On a LAN, uploading an image up to this size costs less than first checking whether it is cached.
EAGER_UPLOAD_BYTES_MAX = 64 * 1024
TRACKED_FUNCTIONS_MAX = 64
# A slower model waits for its put, which then adds a few percent at most.
WRITE_BEHIND_MODEL_MAX_S = 0.05
# While a slow model works through a batch, its outputs are stored this often, so that other devices can use them.
STORE_INTERVAL_S = 1.0

# The output of an unnamed function gets a random identity, so that two processes never share it by mistake.
_ANONYMOUS_ENCODER = EncoderIdentity(UNNAMED, "0", secrets.token_bytes(DIGEST_BYTES))


class NodeEncoding:
    """Returns the cached features of an image, and has a node encode it on a miss."""

    def __init__(self, pipeline: RequestPipeline, *, uploads_eagerly: bool) -> None:
        """With `uploads_eagerly`, small images are uploaded without a lookup. A read-only token can only look up."""
        self._pipeline = pipeline
        self._uploads_eagerly = uploads_eagerly
        self._caller = secrets.token_hex(4)

    async def encode(self, image: HashedImage, options: RequestOptions, executor: Executor) -> Features:
        """Return the features of `image`, uploading it to a node's encoder on a miss.

        Raises:
            CorruptImage: If the node cannot decode the image.
            Refused: If no node can encode the image.
            NoNodeAnswers: If no node responds.
        """
        features = await self._find_or_upload(image, options, executor)
        if not options.is_query and (payload := get_query_payload(features)) is not None:
            await self._pipeline.run_with(executor, AddRequest(payload))
        return features

    async def _find_or_upload(self, image: HashedImage, options: RequestOptions, executor: Executor) -> Features:
        hit = None
        if isinstance(image, KnownFile) or image.nbytes > EAGER_UPLOAD_BYTES_MAX or not self._uploads_eagerly:
            lookup: GetRequest
            if self._uploads_eagerly and options.window is None:
                lookup = LookupBeforeUpload(image.digest, options, image.nbytes, self._caller)
            else:  # A folder has no latency budget, and a cloud hit spares it the reading of the file.
                lookup = GetRequest(image.digest, options, no_wait=True)
            with suppress(InconclusiveMiss):
                hit = await self._pipeline.run_with(executor, lookup)
        else:
            hit = await self._pipeline.run_with(executor, SharedMemoryProbe(image.digest, options))
        if hit is not None and _is_requested(hit, options):
            return hit
        image = await image.load(executor)
        try:
            data = await executor.compute(image.file.nbytes, image.file.to_bytes)
            return await self._pipeline.run_with(executor, EncodeRequest(image.digest, data, options, self._caller))
        except Refused as error:
            if error.status == 413 and image.is_pixels:
                remedy = "Downscale the image, or pass the path of a JPEG, which has a higher pixel limit."
                raise Refused(413, f"{error.detail.rstrip('.')}. {remedy}") from None
            if error.status not in (415, 422):
                raise
            raise CorruptImage(error.detail, error.status, code=error.code) from None


def _is_requested(hit: Features, options: RequestOptions) -> bool:
    """Return whether `hit` can stand for an encode. A lookup also finds features that no node's encoder produced."""
    if options.encoder is None:
        return EncoderName.from_identity(hit.key.encoder).is_model
    return hit.key.encoder.name != UNNAMED


class SingleModelEncoding:
    """Encodes the images of one call with the encoder of its first result, even if the default changes meanwhile."""

    def __init__(self, encoding: NodeEncoding, options: RequestOptions) -> None:
        self._encoding = encoding
        self._options = options
        self._encoder: EncoderIdentity | None = None

    async def encode(self, image: HashedImage) -> Features:
        features = await self._encoding.encode(image, self._options, ON_LOOP)
        if self._encoder is None:
            self._encoder = features.key.encoder
            name, version = EncoderName.from_identity(self._encoder)
            self._options = replace(self._options, encoder=name, version=version)
        elif features.key.encoder != self._encoder:  # This request was sent before the first result arrived.
            features = await self._encoding.encode(image, self._options, ON_LOOP)
        return features


@dataclass(slots=True)
class _Function:
    """What the client has learned about an `encode` function."""

    timeout: AdaptiveTimeout = field(default_factory=AdaptiveTimeout)
    dimensions: set[int] = field(default_factory=set)
    """The widths of its outputs. A different model may use the same encoder name."""

    def accepts(self, hit: Features) -> bool:
        return not self.dimensions or hit.shape[1] in self.dimensions


class LocalEncoding:
    """Returns the cached features of images, and calls the user's `encode` function for the misses."""

    def __init__(self, cache: ReadThroughCache, pipeline: RequestPipeline, warnings: WarningLog) -> None:
        self.may_defer = True
        """Whether the output of a fast function may be stored after `encode` has returned."""
        self._cache = cache
        self._pipeline = pipeline
        self._warnings = warnings
        self._functions: dict[tuple[str | None, str | None, object], _Function] = {}

    async def encode(self, image: HashedImage, options: RequestOptions, encode: Encode, executor: Executor) -> Features:
        """Return the features of `image`. An unreachable cluster or a rejected request counts as a miss."""
        function = self._get_function(options, encode)
        hit = None if options.encoder is None else await self._cache.find_in_memory(image.digest, options, executor)
        if hit is None:
            hit = (await self._find([image], options, function, executor)).get(image.digest)
        if hit is not None and function.accepts(hit):
            if not options.is_query and (payload := get_query_payload(hit)) is not None:
                await self._try_send(AddRequest(payload), options, executor)
            return hit
        snapshot = await image.load(executor)
        if snapshot.digest != image.digest:  # The file has changed since the lookup.
            return await self.encode(snapshot, options, encode, executor)
        known, started = len(function.dimensions), time.monotonic()
        fill = await self._compute(snapshot, options, encode, function, executor, is_miss=hit is None)
        # A function's first output waits for the node, which may reject it or has to choose the version.
        is_routine = fill.fill and options.version is not None and len(function.dimensions) == known
        is_fast = time.monotonic() - started <= WRITE_BEHIND_MODEL_MAX_S
        defer = self.may_defer and is_routine and is_fast
        fill.replicates_later = is_routine and is_fast
        if options.encoder is not None:
            await (
                self._try_send(fill, options, executor)
                if options.is_query
                else self._cache.store([fill], executor, defer=defer)
            )
        return _wrap_output(image.digest, fill)

    async def encode_group(
        self,
        images: Sequence[HashedImage],
        report: Progress,
        options: RequestOptions,
        encode: Encode,
        executor: Executor,
    ) -> list[Features | Exception]:
        """Return each image's features or error once all are stored, and `report` each image as it finishes.

        The function receives one image at a time, because a model need not be thread-safe.
        """
        function = self._get_function(options, encode)
        images = list(images)
        results: dict[int, Features | Exception] = {}
        fills: dict[int, PutRequest] = {}

        async def store() -> None:
            if options.encoder is not None:
                await self._cache.store(list(fills.values()), executor, defer=False)
            results.update((index, _wrap_output(images[index].digest, fill)) for index, fill in fills.items())
            fills.clear()

        while remaining := [index for index in range(len(images)) if index not in results]:
            # A repeated image waits for the next round, in which it is a hit.
            indexes = sorted({images[index].digest: index for index in reversed(remaining)}.values())
            hits = await self._find([images[index] for index in indexes], options, function, executor)
            stored_at = time.monotonic()
            for index in indexes:
                if (hit := hits.get(images[index].digest)) is not None and function.accepts(hit):
                    results[index] = hit
                    if (payload := get_query_payload(hit)) is not None:
                        await self._try_send(AddRequest(payload), options, executor)
                else:
                    try:
                        snapshot = await images[index].load(executor)
                        if snapshot.digest != images[index].digest:  # The file has changed, so look it up again.
                            images[index] = snapshot
                            continue
                        fills[index] = await self._compute(
                            snapshot, options, encode, function, executor, is_miss=hit is None
                        )
                    except Exception as error:
                        results[index] = error
                if time.monotonic() - stored_at > STORE_INTERVAL_S:
                    await store()
                    stored_at = time.monotonic()
                report(1)
            await store()
        return [results[index] for index in range(len(images))]

    async def _try_send(self, request: Request[Any], options: RequestOptions, executor: Executor) -> None:
        """Send a write whose failure must not fail the call, because the caller has its features."""
        try:
            await self._pipeline.run_with(executor, request)
        except EdgeCacheError as error:
            self._warn_not_cached(options, error)

    def _get_function(self, options: RequestOptions, encode: Encode) -> _Function:
        key = options.encoder, options.version, getattr(encode, "__code__", type(encode))
        function = self._functions.get(key) or _Function()
        if len(self._functions) < TRACKED_FUNCTIONS_MAX:
            self._functions[key] = function
        return function

    async def _find(
        self, images: Sequence[HashedImage], options: RequestOptions, function: _Function, executor: Executor
    ) -> dict[bytes, Features]:
        if options.encoder is None:
            self._warnings.warn_unnamed_encoder()
            return {}
        budget = function.timeout.create_budget(len(images))
        return await self._cache.find([image.digest for image in images], options, budget, executor)

    async def _compute(
        self,
        image: ImageSnapshot,
        options: RequestOptions,
        encode: Encode,
        function: _Function,
        executor: Executor,
        *,
        is_miss: bool,
    ) -> PutRequest:
        """Call `encode` and return the request that stores its output. Raises `InvalidValue` for an invalid one."""
        started, since = time.monotonic(), self._cache.stamp_of_miss(image.digest, options)
        output = await image.encode_with(partial(executor.call_user, encode), executor)
        function.timeout.record(1, time.monotonic() - started)
        tensor, note = tensors.convert_encoder_output(output)
        function.dimensions.add(tensor.dim)
        fill = (QueryFill if options.is_query else PutRequest)(
            image.digest, tensor, options, note=note, exact=options.min_fidelity == 1.0, fill=is_miss, no_wait=True,
            min_fidelity=options.min_fidelity, since=since, is_of_pixels=image.is_pixels, warnings=self._warnings,
            on_error=partial(self._warn_not_cached, options),
        )  # fmt: skip
        if options.encoder is not None:
            await executor.compute(fill.input_bytes, fill.prepare)
        return fill

    def _warn_not_cached(self, options: RequestOptions, error: Exception) -> None:
        if not isinstance(error, NoNodeAnswers):  # For example, two different encoders share a name.
            detail = error.detail if isinstance(error, Refused) else str(error)
            self._warnings.warn_once(f"the output of encode= for {options.encoder} was not cached", detail)


def _wrap_output(digest: bytes, fill: PutRequest) -> Features:
    """Wrap the output of a local encoder as lossless `Features`, with the version that the node chose, if any."""
    options, tensor = fill.options, fill.tensor
    if tensor.is_integer:  # A hit has float32 values too.
        tensor = InputTensor(tensor.array())
    is_named = options.encoder is not None
    key = options.declared_key(digest, fill.result.version) if is_named else FeatureKey(digest, _ANONYMOUS_ENCODER)
    return Features(tensor, key, 1.0, tensor.type.label, Source.ENCODER, "", note=fill.note)


def get_query_payload(features: Features) -> Payload | None:
    """Return the stored payload of `features` if it is a query image's. Shared memory never serves those.

    A query image's features are cached, but are not search results until `encode` adds them.
    """
    payload = get_payload(features)
    return payload if payload is not None and payload.is_query and features.converted_from is None else None


class QueryFill(PutRequest):
    """Stores the features that the caller computed for a query image. Only HTTP can mark them as such."""

    def socket_exchanges(self, transport: SocketTransport) -> Iterable[Exchange]:
        return ()


class AddRequest(Request[None]):
    """Makes a query image a search result by sending its payload back as a fill."""

    def __init__(self, payload: Payload) -> None:
        self._payload = payload
        self.result = None

    async def send_http(self, http: HttpTransport) -> None:
        payload = await offload_if_large(self._payload.nbytes, self._payload.to_searchable)
        since = max(payload.stamp, http.clock.latest)
        try:
            await http.request(
                "PUT",
                features_path(payload.key.digest),
                responses.parse_stored,
                headers={"Content-Type": MediaType.PAYLOAD, SINCE_HEADER: str(since), **FILL_HEADERS},
                body=payload.data,
                write_id=http.clock.new_request(),
            )
        except Refused as error:
            if error.status != 403:  # A read-only token still gets its hit.
                raise
