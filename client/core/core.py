"""The state and the operations that `Client`, `SyncClient` and `cached` share.

An operation that takes an `Executor` serves both clients: the executor decides which thread runs its blocking steps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ...common.concurrency_window import SlidingWindow
from ...common.variables import warn_about_unknown_variables
from ...protocol.features import Features, to_input_tensor
from ...protocol.keys import UNNAMED, FeatureKey, parse_encoder
from ...protocol.namespaces import Namespace
from .. import environment
from ..calls import tensors
from ..calls.arguments import Digest, Encode, check_callable, digest_bytes, get_encoder_arguments, normalize_version
from ..calls.execution import ON_LOOP, Executor, TimeSlice
from ..calls.options import OptionResolver, WarningLog
from ..images.snapshot import ImageLike, hash_image, take_snapshot
from ..models import RequestOptions
from ..read_through.read_through import ReadThroughCache
from ..requests import bulk, label_requests, responses
from ..requests.pipeline import RequestPipeline
from ..requests.puts import PutBatch, PutRequest
from ..requests.requests import features_path
from ..transports.http import HttpResponse, HttpTransport
from .encoding import LocalEncoding, NodeEncoding, SingleModelEncoding

if TYPE_CHECKING:
    from pathlib import Path

    from ...protocol.keys import EncoderIdentity
    from ...protocol.labels import ImageLabel
    from ..calls.tensors import FeaturesLike
    from ..requests.bulk import Progress
    from ..transports.default_encoder import EncoderName

_T = TypeVar("_T")


class ClientCore:
    """Assembles the parts of one client in one process. The arguments are those of `Client`."""

    def __init__(
        self,
        url: str | None,
        encode: Encode | None,
        encoder: str | None,
        version: str | int | None,
        timeout_s: float,
        cluster_key: str | Path | None,
        token: str | None,
        namespace: str | None,
    ) -> None:
        encoder, version = parse_encoder(encoder, normalize_version(version))
        check_callable(encode)
        warn_about_unknown_variables()
        url = environment.get_variable(environment.URL) if url is None else url
        namespace = environment.load_namespace() if namespace is None else namespace
        self.namespace = namespace
        tokens, keys = environment.load_credentials(cluster_key, token)
        key_file = environment.find_key_file(cluster_key) if keys else None
        self.http = HttpTransport(url, timeout_s, tokens, keys, key_file)
        self.pipeline = RequestPipeline(self.http, fail_open=encode is not None)
        self.local_encoder = encode
        """The user's `encode` function. Without one, nodes encode the misses."""
        self._warnings = WarningLog()
        scope = None if namespace is None else Namespace(namespace)
        self.options = OptionResolver(encoder, version, scope, self._warnings, has_local_encoder=encode is not None)
        fallback_pipeline = RequestPipeline(self.http, has_fallback=True)
        self.read_through = ReadThroughCache(fallback_pipeline, self.http)
        self.local_encoding = LocalEncoding(self.read_through, fallback_pipeline, self._warnings)
        self._node_encoding = NodeEncoding(self.pipeline, uploads_eagerly=not self.http.is_read_only)
        self._time_slice = TimeSlice()

    async def close(self) -> None:
        """Close all connections."""
        await self.read_through.close()
        await self.http.close()

    async def encode_image(
        self, image: ImageLike, encode: Encode | None, options: RequestOptions, executor: Executor
    ) -> Features:
        """Return the features of `image`. On a miss, the user's function encodes it, or else a node."""
        check_callable(encode)
        encode = encode or self.local_encoder
        snapshot = await hash_image(image, for_node=encode is None, executor=executor)
        if executor is ON_LOOP and self._time_slice.count_call():  # Other tasks can no longer change the image.
            await asyncio.sleep(0)
        if encode is None:
            return await self._node_encoding.encode(snapshot, options, executor)
        return await self.local_encoding.encode(snapshot, options, encode, executor)

    async def encode_many(
        self,
        images: Iterable[ImageLike],
        encode: Encode | None,
        options: RequestOptions,
        progress: Progress | None,
        executor: Executor,
    ) -> list[Features | Exception]:
        """Return each image's features or error, as `Client.encode_many` describes."""
        check_callable(encode)
        encode = encode or self.local_encoder
        # An iterator may overwrite a file to produce its next item, so its files cannot wait until a miss to be read.
        identify = hash_image if isinstance(images, list | tuple) else take_snapshot
        snapshot = partial(identify, for_node=encode is None, executor=executor)
        if encode is not None:
            compute = partial(self.local_encoding.encode_group, options=options, encode=encode, executor=executor)
            return await bulk.encode_all(images, snapshot, compute, progress)
        window = SlidingWindow()
        encoding = SingleModelEncoding(self._node_encoding, replace(options, window=window))
        return await bulk.upload_all(images, snapshot, encoding.encode, window, executor, progress)

    async def put_many(
        self,
        items: object,
        encoder: str | None,
        version: str | int | None,
        progress: Progress | None,
        executor: Executor,
        **flags: bool,
    ) -> list[int | Exception]:
        """Return each item's number of copies or error, as `Client.put_many` describes."""
        self.options.resolve(encoder, version)  # A bad option is the call's error, not each item's.

        def build(digest: Digest, array: FeaturesLike) -> PutRequest:
            return self.build_put(digest, array, encoder, version, None, **flags)

        async def send(batch: PutBatch) -> list[int | Exception]:
            if (queue := self.read_through.write_behind) is not None and queue.pending:
                await executor.block(queue.flush)  # A generator of items may itself have called `encode`.
            return await self.pipeline.run_with(executor, batch, strict=False)

        return await bulk.put_all(items, build, send, executor, progress)

    def build_put(
        self,
        digest: Digest,
        array: FeaturesLike,
        encoder: str | None,
        version: str | int | None,
        note: Mapping[str, object] | None,
        copy: bool = True,
        **flags: Any,
    ) -> PutRequest:
        """Validate the arguments of `put` and return its request. Only a blocking call may skip the `copy`."""
        fidelity = 1.0
        if isinstance(array, Features):
            encoder, version = get_encoder_arguments(array.key.encoder) if encoder is None else (encoder, version)
            if tensors.holds_integers(array):
                flags["min_fidelity"] = 1.0
            fidelity, note, array = array.fidelity, array.entries if note is None else note, to_input_tensor(array)
        tensor = tensors.convert_features(array, copy=copy)
        entries = tensors.convert_note(note)
        options = self.options.resolve(encoder, version)
        if options.encoder is None and self.local_encoder is not None:  # Its reads ignore the cluster's model too.
            options = replace(options, encoder=UNNAMED)
        return PutRequest(digest, tensor, options, note=entries, fidelity=fidelity, warnings=self._warnings, **flags)

    def get_expected_encoder(self) -> EncoderName | None:
        """Return the encoder that the client's node would use for an image. See `DefaultEncoder.get_expected`."""
        if self.local_encoder is not None:
            return None
        options = self.options.resolve(None, None)
        return self.http.default_encoder.get_expected(options.encoder, options.version)

    async def put_link(
        self, options: RequestOptions, promise: float, headers: dict[str, str], digest: Digest, earlier: Digest
    ) -> int:
        """Store a link from `digest` to `earlier` and return the number of nodes that hold it."""
        path, headers = features_path(digest_bytes(digest)), options.headers() | headers
        query = options.query() | {"reused_from": digest_bytes(earlier).hex(), "reuse": f"{promise:.9f}"}
        stored = await self.write_for_encoder(
            "PUT", path, responses.parse_stored, query=query, headers=headers, is_put=True
        )
        return stored.copies

    async def delete(self, digest: Digest, encoder: str | None, version: str | int | None) -> bool | None:
        """Do what `Client.forget` does, but return None if only unreachable storage may have the features."""
        encoder, version = parse_encoder(encoder, normalize_version(version))
        options = RequestOptions(encoder, version, None, self.options.namespace)
        path = features_path(digest_bytes(digest))
        return await self.write(
            "DELETE", path, responses.parse_deleted, query=options.query(), headers=options.headers()
        )

    async def write(self, method: str, path: str, parse: Callable[[HttpResponse], _T], **options: Any) -> _T:
        """Send a request that changes the cache. It takes effect at most once, and never after a later one."""
        return await self.http.request(method, path, parse, write_id=self.http.clock.new_request(), **options)

    async def write_for_encoder(
        self, method: str, path: str, parse: Callable[[HttpResponse], _T], **options: Any
    ) -> _T:
        """Do what `write` does for a request in which an omitted encoder means the default one."""
        return await self.write(method, path, parse, identify=responses.identify_encoder, **options)

    async def send_label(
        self,
        image: FeatureKey | Digest,
        label: ImageLabel,
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> None:
        """Add `label` to a cached image. A key supplies its own encoder, unless `encoder` names one."""
        if isinstance(image, FeatureKey):
            encoder, version = get_encoder_arguments(image.encoder) if encoder is None else (encoder, version)
            image = image.digest
        options = self.options.for_read(encoder, version)
        await label_requests.add_label(self.write_for_encoder, digest_bytes(image), label, options)

    async def send_labels(self, encoder: EncoderIdentity, labels: Sequence[tuple[bytes, ImageLabel]]) -> Sequence[bool]:
        """Add a label to each of several digests, and return which are stored."""
        options = self.options.for_read(*get_encoder_arguments(encoder))
        return await label_requests.add_labels(self.write_for_encoder, labels, options)

    async def fetch_cluster(self) -> dict[str, Any]:
        """Return the body of GET /v1/cluster."""
        return await self.http.request("GET", "/v1/cluster", responses.parse_cluster)
