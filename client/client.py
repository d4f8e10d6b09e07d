"""The Python client: gets an image's features as arrays, from any node that has them.

    encode   1. a node has them, by the image's digest
             2. a node encodes the image, or, given `encode=`, this process does
             3. the client puts what this process encoded, for the others

Features arrive as the stored payload, which names its image and its encoder and carries a checksum. The client checks
all three: a node can withhold features, but not answer with wrong ones.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..common.network.cluster_key import read_keys
from ..protocol.errors import InvalidValue
from ..protocol.features import Features, given_of
from ..protocol.keys import (
    check_names,
)
from ..protocol.namespaces import Namespace
from ..protocol.texts import file_of
from . import environment, responses, tensors
from .alike import Similar, rank_candidates
from .answers import Holding, Many, Wanted
from .arguments import (
    Digest,
    DigestT,
    Encode,
    check_callable,
    check_share,
    digest_bytes,
    is_digest_given,
    parse_digests,
    version_text,
    whose,
)
from .calls import Calls
from .errors import Refused
from .images.snapshot import ImageLike, held
from .options import OptionResolver, WarningLog
from .read_through import ReadThroughEncoder
from .requests import FILL_HEADERS, JSON_HEADERS, GetManyRequest, GetRequest, LocateRequest, PutRequest, features_path
from .transports.http import Nodes
from .transports.urls import urls_of_members
from .video.key_frames import KeyFrameStore
from .video.reuse import PROMISE
from .video.sampling import FPS
from .video.shared import Shared
from .video.stream import Stream
from .video.watch import Watch

if TYPE_CHECKING:
    from types import TracebackType
    from typing import Self

    from ..common.network.cluster_key import ClusterKey
    from .tensors import FeaturesLike

TIMEOUT_S = 30.0
# Each holds up to 64 MiB of features; the one that was asked for the longest ago goes.
STREAMS_MAX = 64


class Client:
    """Asks the cluster for features. Use it in `async with`, or call `close` at the end.

    Without a `url` it asks the node on this machine, else one that mDNS finds; when that dies, the next. `encoder` and
    `version` name the encoder whose features you want; without them, the node's own. `encode` is your own encoder: the
    client calls it when no node has the features, and when no node answers, so that nothing raises then. Name it by
    `encoder` and `version`, or its features are neither looked up on nodes nor stored there.

    Nodes with a cluster key want a token from other machines: give `cluster_key`, the key's file, or the `token`
    itself. With one, the client asks only the node on this machine or at `url`, and the members that it names: anybody
    can answer mDNS. HTTP is not encrypted, so others on the way to another machine can read the token. With the file,
    features that a node has in memory come over TLS.

    `timeout_s` is for each answer, and an `encode` may need two. It includes the wait for other calls of this client,
    which sends up to 32 encodes and 32 questions at once; further ones wait here, not at the node.

    `namespace` is a secret of 16 to 128 characters: features put or encoded with it are found only with it. Like a
    token, it is sent to the nodes that the client asks.

    What you do not give is taken from the environment, as `edgecache` does: EDGECACHE_URL, and the names of files in
    EDGECACHE_CLUSTER_KEY and EDGECACHE_NAMESPACE.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        encode: Encode | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
        timeout_s: float = TIMEOUT_S,
        cluster_key: str | Path | None = None,
        token: str | None = None,
        namespace: str | None = None,
    ) -> None:
        version = version_text(version)
        check_names(encoder, version)
        check_callable(encode)
        if cluster_key is not None and token is not None:
            raise InvalidValue("a cluster key and a token: which of them?")
        keys: tuple[ClusterKey, ...] = ()
        if cluster_key is not None:
            keys = read_keys(Path(cluster_key))
        elif token is None:
            keys = environment.cluster_keys()
        url = environment.said(environment.URL) if url is None else url
        namespace = environment.namespace() if namespace is None else namespace
        self._nodes = Nodes(url, timeout_s, [key.token for key in keys] if token is None else [token], keys)
        self._pipeline = Calls(self._nodes, fail_open=encode is not None)
        self._encode = encode
        self._warnings = WarningLog()
        scope = None if namespace is None else Namespace(namespace)
        self._options = OptionResolver(encoder, version, scope, self._warnings, has_local_encoder=encode is not None)
        self._read_through = ReadThroughEncoder(self._pipeline, self._warnings)
        self._streams: dict[tuple[str, float], Stream] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections."""
        await asyncio.gather(*(stream.close() for stream in self._streams.values()))
        await self._nodes.close()

    # -- features -----------------------------------------------------------------------------------------------

    async def encode(
        self,
        image: ImageLike,
        *,
        encode: Encode | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
    ) -> Features:
        """The features of `image`: bytes, path, Pillow picture or array of pixels; encoded when no node has them.

        Your `encode` function then gets `image` as it was at this call: a path, or a copy. Without one a node encodes:
        then Refused when it cannot, and NoNodeAnswers. InvalidValue for what is no image, UndecodableImage for a
        picture that cannot be read, OSError for such a file.

        `min_fidelity` is how near features must be to what their encoder made, from 0 to 1; `exact` asks for every bit.
        """
        check_callable(encode)
        encode = encode or self._encode
        options = self._options.resolve(encoder, version, min_fidelity, exact)
        snapshot = await held(image, for_node=encode is None)
        if encode is None:
            return await self._read_through.encode_on_node(snapshot, options)
        return await self._read_through.encode_locally(snapshot, options, encode)

    async def get(
        self,
        digest: Digest,
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
        reuse: float | None = None,
        copy: bool = True,
    ) -> Features | None:
        """The features of the image with that digest; None when no node holds any, or none so near to the original.

        `reuse` also takes those of an earlier image, if a `link` says that they keep this cosine to the image's own.
        Without `copy` they stay in the memory of the node on this device while you hold them, and are decoded when you
        ask: `rows` and `kept` read some of them in microseconds. Where that cannot be, they are copied.
        Refused; NoNodeAnswers, also when just one that may hold them does not answer.
        """
        options = self._options.for_read(encoder, version, min_fidelity, exact, reuse)
        return await self._pipeline.run(GetRequest(digest, options, copy))

    async def get_many(
        self,
        digests: Iterable[DigestT],
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
        reuse: float | None = None,
        copy: bool = True,
    ) -> Many[DigestT]:
        """The features that any node holds, by the digests as you gave them; `copy` as for `get`.

        Refused and NoNodeAnswers.

        `unanswered` of the result has the missing digests whose features a node may hold that does not answer.
        """
        options = self._options.for_read(encoder, version, min_fidelity, exact, reuse)
        return await self._pipeline.run(GetManyRequest(digests, options, copy))

    async def put(
        self,
        digest: Digest,
        array: FeaturesLike,
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        durable: bool = False,
        exact: bool = False,
        note: Mapping[str, object] | None = None,
        fill: bool = False,
    ) -> int:
        """Store features (tokens, dim) made elsewhere; returns how many nodes now hold them.

        `array` is of numpy or torch, in the type that the model made. `encoder` and `version` say what made it. Nodes
        keep features in 8 bits, unless those lose too much, and bit for bit when `exact`. They always keep `note` bit
        for bit: small arrays and texts by name, such as an image's grid. `durable` waits until the features would
        survive a power cut on the disk of the node that answers. Refused when the cluster does not take them, or not
        durably, InvalidValue for what cannot be kept, NoNodeAnswers.

        `Features` that this client returned are kept as they are, with their encoder and note: under a name of your
        own, for example, for others to find without the picture.

        A put replaces the previous value on every node. Pass `fill=True` if the digest and the encoder determine the
        features, so that there is nothing to replace. A fill contacts only the replicas. It has no effect on names.
        """
        request = self._build_put(digest, array, encoder, version, note, durable=durable, exact=exact, fill=fill)
        return (await self._pipeline.run(request)).copies

    def _build_put(
        self,
        digest: Digest,
        array: FeaturesLike,
        encoder: str | None,
        version: str | int | None,
        note: Mapping[str, object] | None,
        **flags: bool,
    ) -> PutRequest:
        """Validate the arguments of `put` and return a request that holds a private copy of `array`."""
        fidelity = 1.0
        if isinstance(array, Features):
            encoder, version = whose(array) if encoder is None else (encoder, version)
            fidelity, note, array = array.fidelity, array.entries if note is None else note, given_of(array)
        tensor, entries, options = tensors.given(array), tensors.note(note), self._options.resolve(encoder, version)
        return PutRequest(digest, tensor, options, note=entries, fidelity=fidelity, warnings=self._warnings, **flags)

    async def link(
        self,
        digest: Digest,
        earlier: Digest,
        *,
        promise: float = PROMISE,
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> int:
        """Say that the features of `earlier` keep the cosine `promise` to those of the image `digest`.

        Only `get` with `reuse=` follows it: for all others, nobody holds features of `digest`. Returns how many nodes
        have it. Refused, also by older nodes; InvalidValue within a namespace; NoNodeAnswers.

        Store the features of `earlier` first: any later put or delete of them breaks the link.
        """
        check_share("promise", promise)
        return await self._link(self._options.resolve(encoder, version), promise, {}, digest, earlier)

    async def _link(self, ask: Wanted, promise: float, headers: dict[str, str], digest: Digest, earlier: Digest) -> int:
        path, headers = features_path(digest_bytes(digest)), ask.headers() | headers
        query = ask.query() | {"reused_from": digest_bytes(earlier).hex(), "reuse": f"{promise:.9f}"}
        return (await self._nodes.ask("PUT", path, responses.parse_stored, query=query, headers=headers)).copies

    async def has(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> bool:
        """Whether any node holds the features; moves none. Refused and NoNodeAnswers."""
        return await self.held(digest, encoder=encoder, version=version) is not None

    async def held(
        self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None
    ) -> Holding | None:
        """Where the features are, and whose; None if no node holds them. As `has`."""
        return await self._pipeline.run(LocateRequest(digest, self._options.for_read(encoder, version)))

    async def similar(
        self,
        image: ImageLike | Digest | None = None,
        k: int = 10,
        *,
        text: str | None = None,
        among: Iterable[DigestT] | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> Similar:
        """The `k` images most like `image`, among those whose features the members of the cluster hold.

        `image` is a digest, a name, or what `encode` takes, which is encoded first if no node has its features. With
        `text` instead, those that it describes best, if the node's encoder knows texts (`?output=projected`).

        `among` has the digests or names to compare with, which this program then does itself. In a namespace it must:
        nodes do not know what is in one. Refused, also when nobody holds features of `image`; NoNodeAnswers.
        """
        given = image if text is None else file_of(text)
        if given is None or (image is not None and text is not None):
            raise InvalidValue("similar: expected an image or text=, one of them")
        if among is not None:
            return await self._similar_among(given, among, k, encoder, version)
        if not is_digest_given(given):
            given = (await self.encode(given, encoder=encoder, version=version)).key.digest
        ask = self._options.for_read(encoder, version)
        path = f"{features_path(digest_bytes(given))}/similar"
        query = ask.query() | {"k": str(k)}
        return await self._nodes.ask("GET", path, responses.parse_similar, query=query, headers=ask.headers())

    async def _similar_among(
        self,
        image: ImageLike | Digest,
        among: Iterable[DigestT],
        k: int,
        encoder: str | None,
        version: str | int | None,
    ) -> Similar:
        """Fetch the features of `image` and of the candidates in `among`, and return the `k` best matches."""
        spellings, digests = parse_digests(among)
        if not isinstance(k, int) or k < 1:
            raise InvalidValue(f"k {k!a:.80}: expected a whole number from 1 on")
        query: Features | None
        if not is_digest_given(image):
            query = await self.encode(image, encoder=encoder, version=version)
        elif (query := await self.get(image, encoder=encoder, version=version)) is None:
            raise Refused(404, f"nobody holds features of {image if isinstance(image, str) else image.hex()}")
        encoder, version = whose(query)
        fetch = partial(self.get_many, encoder=encoder, version=version, copy=False)
        return await rank_candidates(query, dict(zip(digests, spellings, strict=True)), k, fetch)

    async def forget(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> bool:
        """Forget the features of one encoder, or of every one, on every node; False when no node had any.

        The client's own `encoder` and `version` do not narrow this: only arguments do. Refused and NoNodeAnswers, also
        with `encode=`, since nothing was forgotten then.
        """
        ask = Wanted(encoder, version_text(version), None, self._options.namespace)
        return await self._nodes.ask(
            "DELETE",
            features_path(digest_bytes(digest)),
            responses.parse_deleted,
            query=ask.query(),
            headers=ask.headers(),
        )

    # -- frames -------------------------------------------------------------------------------------------------

    def stream(self, name: str, *, promise: float = PROMISE) -> Stream:
        """The frames of one camera, game or screen: `encode` each; what looks the same has an earlier one's features.

        `promise` is the cosine that those keep to what the encoder would have made. The same `name` and promise are the
        same stream, and devices that use one name share its latest key frames. It asks for the features of this
        client's `encoder`, as `Client.encode` does.
        """
        return self._stream(name, promise, Shared(name, KeyFrameStore(self._pipeline, self._options.for_read)))

    def _stream(self, name: str, promise: float, shared: Shared | None) -> Stream:
        stream = self._streams.pop((name, promise), None) or Stream(
            self.encode, promise, is_probed=self._encode is None, shared=shared
        )
        self._streams[name, promise] = stream
        if len(self._streams) > STREAMS_MAX:
            del self._streams[next(iter(self._streams))]
        return stream

    def watch(
        self,
        source: str | os.PathLike[str],
        *,
        fps: float = FPS,
        promise: float = PROMISE,
        name: str | None = None,
        links: bool = False,
    ) -> Watch:
        """The frames of a film, a camera, a stream or a folder of pictures, with their features: see `Watch`.

        `source` is a path, /dev/video0, rtsp://, rtmp://, http:// or https://. `fps` frames a second are looked at. A
        film waits for the encoder; a camera does not, and what passes meanwhile is left out. With a `name` it is the
        `stream` of that name, on all devices.

        With `links`, other devices find a reused frame's features by its own digest, if they ask with `get(reuse=)`.
        """
        if name is None:
            stream = self._stream(f"watch {os.fspath(source)}", promise, None)
        else:
            stream = self.stream(name, promise=promise)
        link = partial(self._link, self._options.resolve(), promise, FILL_HEADERS)
        return Watch(source, fps, stream, link if links else None)

    # -- the cluster --------------------------------------------------------------------------------------------

    async def invalidate(self, encoder: str, version: str | int | None = None, *, now: bool = False) -> int:
        """Make `version` current, by default the version in use; returns how many older features the node removed.

        Of an encoder that nodes run, a version that none of them runs yet becomes current when one does, and nothing is
        removed before; with `now`, at once.
        """
        return (await self.invalidation(encoder, version, now=now))["forgotten"]  # type: ignore[no-any-return]

    async def invalidation(
        self, encoder: str, version: str | int | None = None, *, now: bool = False, known: bool = False
    ) -> dict[str, Any]:
        """Like `invalidate`; the node's whole answer, whose `detail` says in words what follows.

        With `known`, Refused for a name that no node knows and that is like a known one: it may be mistyped.
        """
        version = version_text(version)
        body: dict[str, Any] = {"encoder": encoder}
        body |= {"version": version} if version is not None else {}
        # Only if they are true: older nodes do not know them.
        body |= {name: True for name, is_true in {"now": now, "known": known}.items() if is_true}
        return await self._nodes.ask(
            "POST",
            "/v1/invalidations",
            responses.parse_invalidation,
            headers=JSON_HEADERS,
            body=json.dumps(body).encode(),
        )

    async def clear(self, encoder: str, *, known: bool = False) -> int:
        """Delete the features of all versions of `encoder` everywhere, and return the number of copies dropped.

        Devices that are off delete theirs when they return. `known` refuses a name that looks like a typo.

        Raises:
            Refused: If this client has a namespace, or if the node runs an older release.
        """
        body = json.dumps({"encoder": encoder, "clear": True, "known": known}).encode()
        headers = JSON_HEADERS | self._options.resolve(encoder).headers()
        try:
            done = await self._nodes.ask(
                "POST", "/v1/invalidations", responses.parse_invalidation, headers=headers, body=body
            )
        except Refused as refusal:
            if refusal.status == 400 and "`clear`" in refusal.detail:
                raise Refused(400, "the node runs an older release that cannot clear an encoder; upgrade it") from None
            raise
        return int(done["forgotten"])

    async def cluster(self) -> dict[str, Any]:
        """The body of GET /v1/cluster: `node`, `members`, `ring`."""
        return await self._nodes.ask("GET", "/v1/cluster", responses.parse_cluster)

    async def stats(self) -> dict[str, Any]:
        """The body of GET /v1/stats."""
        return await self._nodes.ask("GET", "/v1/stats", responses.parse_stats)

    async def members(self) -> tuple[dict[str, Any], dict[str, str]]:
        """The result of `cluster`, and the HTTP url of each living member as seen from here, by its id."""
        cluster = await self.cluster()
        here = self._nodes.known[0]
        return cluster, dict(urls_of_members(cluster, here)) | {cluster["node"]["id"]: here}

    async def stats_of(self, urls: Collection[str]) -> dict[str, Any]:
        """The result of `stats` for the node at each of `urls`, without those that do not answer."""
        return await self._nodes.ask_each(urls, "/v1/stats", responses.parse_stats)
