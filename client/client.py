"""The Python client: gets an image's features as arrays, from any node that has them.

    encode   1. a node has them, by the image's digest
             2. a node encodes the image, or, given `encode=`, this process does
             3. the client puts what this process encoded, for the others

Features arrive as the stored payload, which names its image and its encoder and carries a checksum. The client checks
all three: a node can withhold features, but not answer with wrong ones.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import os
import secrets
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..common.logs import escaped
from ..common.network.cluster_key import read_keys
from ..common.tasks import aside
from ..protocol.errors import InvalidValue
from ..protocol.features import Features, Source, given_of
from ..protocol.http import UNBOUND_KEY, UNBOUND_OPEN_KEY
from ..protocol.keys import (
    DIGEST_BYTES,
    UNNAMED,
    VERSION_USUAL,
    EncoderIdentity,
    FeatureKey,
    check_names,
    without_fingerprint,
)
from ..protocol.names import is_name
from ..protocol.namespaces import Namespace
from ..protocol.texts import file_of
from . import answers, environment, tensors
from .alike import Similar, similar, similar_among
from .answers import Holding, Many, Wanted
from .arguments import (
    Digest,
    DigestT,
    Encode,
    batches,
    check_callable,
    check_share,
    digest_bytes,
    each_digest,
    is_digest_given,
    version_text,
    whose,
)
from .calls import FILL, JSON_HEADERS, Calls, path_of, viewed
from .errors import HolderSilent, NoNodeAnswers, Refused
from .images.snapshot import Held, ImageLike, held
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
    from ..protocol.given import Given
    from ..protocol.notes import Note
    from .tensors import FeaturesLike

TIMEOUT_S = 30.0
# On a LAN, sending a smaller image costs less than asking first whether a node needs it.
ASK_FIRST_BYTES = 64 * 1024
_WARNINGS_MAX = 64
ASKED_MAX = 64
# Each holds up to 64 MiB of features; the one that was asked for the longest ago goes.
STREAMS_MAX = 64

# Features of a function without a name get a random identity, so that two programs never share them by mistake.
_NOBODYS = EncoderIdentity(UNNAMED, "0", secrets.token_bytes(DIGEST_BYTES))

_log = logging.getLogger(__name__)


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
        self._calls = Calls(self._nodes)
        self._encode = encode
        self._encoder = encoder
        self._version = version
        self._namespace = None if namespace is None else Namespace(namespace)
        self._asked = lru_cache(ASKED_MAX, typed=True)(self._asking_anew)  # a program asks the same way each time
        # The widths that each `encode` function has produced. A different model may be using the same encoder name.
        self._own_dims: dict[tuple[str | None, str | None, object], set[int]] = {}
        self._warned: set[str] = set()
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

    _nodes_read_tiff = True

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
        ask = self._ask(encoder, version, 1.0 if exact else min_fidelity)
        given = await held(image, for_node=encode is None)
        if encode is None:
            return await self._encoded_by_a_node(given, ask)
        if ask.encoder is None:
            self._warn_of_no_name()
            made, note = tensors.made(await _called(encode, given))
            return _made_here(made, note, FeatureKey(given.digest, _NOBODYS))
        name = ask.encoder, ask.version, getattr(encode, "__code__", type(encode))
        found = None
        try:
            found = await self._calls.get(given.digest, ask, has_image=True)
            if found is not None and (name not in self._own_dims or found.shape[1] in self._own_dims[name]):
                return found
            is_answered = True
        except (Refused, HolderSilent):
            is_answered = True
        except NoNodeAnswers:
            is_answered = False
        made, note = tensors.made(await _called(encode, given))
        if name in self._own_dims or len(self._own_dims) < _WARNINGS_MAX:
            self._own_dims.setdefault(name, set()).add(made.dim)
        version = ask.version
        if is_answered:
            # The caller has its features, even if storing them for others fails.
            try:
                exact = ask.min_fidelity == 1.0
                stored = await self._calls.put(given.digest, made, ask, exact=exact, note=note, fill=found is None)
                version = self._reported(stored, ask).version or version
            except Refused as refusal:  # for example, two encoders have one name
                self._warn(f"what encode= makes as {ask.encoder} is not kept", refusal.detail)
            except NoNodeAnswers:
                pass
        return _made_here(made, note, FeatureKey(given.digest, _declared(ask.encoder, version)))

    async def _encoded_by_a_node(self, given: Held, ask: Wanted) -> Features:
        if not self._nodes_read_tiff:
            given = await given.for_older_node() or given
        found = await self._calls.near(given.digest, ask, is_read=True)
        if found is None and given.file.nbytes > ASK_FIRST_BYTES:
            with suppress(HolderSilent):
                found = await self._calls.get(given.digest, ask, has_image=True)
        if found is not None and found.key.encoder.name != UNNAMED:  # features without a name belong to no encoder
            return found
        try:
            return await self._calls.encode(given.digest, await aside(given.file.nbytes, given.file.whole), ask)
        except Refused as refusal:
            if refusal.status == 413 and given.is_pixels:
                why = f"{refusal.detail}: give the path of its JPEG, which may have more, or a smaller picture"
                raise Refused(413, why) from None
            if refusal.status != 415 or (older := await given.for_older_node()) is None:
                raise
        self._nodes_read_tiff = False  # so that the next grey picture is sent only once
        return await self._encoded_by_a_node(older, ask)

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
        name, ask = digest_bytes(digest), self._asking(encoder, version, 1.0 if exact else min_fidelity)
        check_share("reuse", reuse)
        try:
            found = await self._calls.get(name, ask, copy=copy)
            return await self._calls.get_earlier(name, ask, reuse) if found is None and reuse is not None else found
        except NoNodeAnswers:
            if self._encode is None:
                raise
            return None

    async def get_many(
        self,
        digests: Iterable[DigestT],
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        copy: bool = True,
    ) -> Many[DigestT]:
        """The features that any node holds, by the digests as you gave them; `copy` as for `get`.

        Refused and NoNodeAnswers.

        `unanswered` of the result has the missing digests whose features a node may hold that does not answer.
        """
        ask, wanted = self._asking(encoder, version, None), each_digest(digests)
        found: Many[DigestT] = Many()
        try:
            for batch in batches(wanted):
                here = await self._calls.get_many(list(dict.fromkeys(batch.values())), ask, copy=copy)
                found.update((given, here[name]) for given, name in batch.items() if name in here)
                found.unanswered |= {given for given, name in batch.items() if name in here.unanswered}
        except NoNodeAnswers:
            if self._encode is None:
                raise
        return found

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
        fidelity = 1.0
        if isinstance(array, Features):
            encoder, version = whose(array) if encoder is None else (encoder, version)
            fidelity, note, array = array.fidelity, array.entries if note is None else note, given_of(array)
        given, beside, ask = tensors.given(array), tensors.note(note), self._ask(encoder, version, None)
        key = UNBOUND_KEY if isinstance(digest, str) and is_name(digest) else UNBOUND_OPEN_KEY
        put = partial(self._calls.put, digest_bytes(digest), given, ask, durable=durable, exact=exact, note=beside)
        try:
            return self._reported(
                await put(key=key, fidelity=fidelity, fill=fill and key is not UNBOUND_KEY), ask
            ).copies
        except NoNodeAnswers:
            if self._encode is None:
                raise
            return 0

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
        return await self._link(self._ask(encoder, version, None), promise, {}, digest, earlier)

    async def _link(self, ask: Wanted, promise: float, headers: dict[str, str], digest: Digest, earlier: Digest) -> int:
        path, headers = path_of(digest_bytes(digest)), ask.headers() | headers
        query = ask.query() | {"reused_from": digest_bytes(earlier).hex(), "reuse": f"{promise:.9f}"}
        return (await self._nodes.ask("PUT", path, answers.stored, query=query, headers=headers)).copies

    async def has(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> bool:
        """Whether any node holds the features; moves none. Refused and NoNodeAnswers."""
        return await self.held(digest, encoder=encoder, version=version) is not None

    async def held(
        self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None
    ) -> Holding | None:
        """Where the features are, and whose; None if no node holds them. As `has`."""
        path, ask = path_of(digest_bytes(digest)), self._asking(encoder, version, None)
        try:
            return await self._nodes.ask("HEAD", path, answers.held, query=ask.query(), headers=ask.headers())
        except NoNodeAnswers:
            if self._encode is None:
                raise
            return None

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
            return await similar_among(self, given, each_digest(among), k, encoder, version)
        if not is_digest_given(given):
            given = (await self.encode(given, encoder=encoder, version=version)).key.digest
        ask = self._asking(encoder, version, None)
        path = f"{path_of(digest_bytes(given))}/similar"
        query = ask.query() | {"k": str(k)}
        return await self._nodes.ask("GET", path, similar, query=query, headers=ask.headers())

    async def forget(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> bool:
        """Forget the features of one encoder, or of every one, on every node; False when no node had any.

        The client's own `encoder` and `version` do not narrow this: only arguments do. Refused and NoNodeAnswers, also
        with `encode=`, since nothing was forgotten then.
        """
        ask = Wanted(encoder, version_text(version), None, self._namespace)
        return await self._nodes.ask(
            "DELETE", path_of(digest_bytes(digest)), answers.is_forgotten, query=ask.query(), headers=ask.headers()
        )

    # -- frames -------------------------------------------------------------------------------------------------

    def stream(self, name: str, *, promise: float = PROMISE) -> Stream:
        """The frames of one camera, game or screen: `encode` each; what looks the same has an earlier one's features.

        `promise` is the cosine that those keep to what the encoder would have made. The same `name` and promise are the
        same stream, and devices that use one name share its latest key frames. It asks for the features of this
        client's `encoder`, as `Client.encode` does.
        """
        return self._stream(name, promise, Shared(name, KeyFrameStore(self._calls, self._asking)))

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
        link = partial(self._link, self._ask(None, None, None), promise, FILL)
        return Watch(source, fps, stream, link if links else None)

    # -- what the nearest node has in memory ------------------------------------------------------------------------

    def _look(
        self,
        digest: Digest,
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
        copy: bool = True,
    ) -> Features | None:
        """As `get`, but only from the memory of the node that answered last. Blocks, on any thread."""
        name, ask = digest_bytes(digest), self._asking(encoder, version, 1.0 if exact else min_fidelity)
        if (direct := self._nodes.direct) is None:
            return None
        if (memory := direct.memory) is not None:
            found = memory.get(name, ask) if copy else memory.view(name, ask)
            if found is not None:
                return found
        meaning = direct.meaning
        found = direct.looked.one(direct.look(ask.look(name)), name, ask, copy=copy)
        direct.learn(ask, [] if found is None else [found], meaning)
        return found

    def _look_many(
        self,
        digests: Iterable[DigestT],
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        copy: bool = True,
    ) -> dict[DigestT, Features]:
        """As `get_many`, but only from the memory of the node that answered last. Blocks, on any thread."""
        ask, direct = self._asking(encoder, version, None), self._nodes.direct
        found: dict[DigestT, Features] = {}
        memory = None if direct is None else direct.memory  # once: it goes when the node ends
        if memory is not None and copy and isinstance(digests, list):
            found = memory.get_together(digests, ask)
            if len(found) == len(digests):
                return found
        wanted = each_digest(digests)
        if direct is None:
            return found
        for batch in batches(
            {given: name for given, name in wanted.items() if given not in found} if found else wanted
        ):
            here: dict[bytes, Features] = {}
            if memory is not None:
                here = memory.get_many(batch.values(), ask) if copy else viewed(memory, batch.values(), ask)
            if names := [name for name in dict.fromkeys(batch.values()) if name not in here]:
                meaning = direct.meaning
                looked = direct.looked.many(direct.look(ask.look_many(names)), names, ask, copy=copy)
                direct.learn(ask, looked.values(), meaning)
                here |= looked
            found |= {given: here[name] for given, name in batch.items() if name in here}
        return found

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
            "POST", "/v1/invalidations", answers.invalidation, headers=JSON_HEADERS, body=json.dumps(body).encode()
        )

    async def clear(self, encoder: str, *, known: bool = False) -> int:
        """Delete the features of all versions of `encoder` everywhere, and return the number of copies dropped.

        Devices that are off delete theirs when they return. `known` refuses a name that looks like a typo.

        Raises:
            Refused: If this client has a namespace, or if the node runs an older release.
        """
        body = json.dumps({"encoder": encoder, "clear": True, "known": known}).encode()
        headers = JSON_HEADERS | self._ask(encoder, None, None).headers()
        try:
            done = await self._nodes.ask("POST", "/v1/invalidations", answers.invalidation, headers=headers, body=body)
        except Refused as refusal:
            if refusal.status == 400 and "`clear`" in refusal.detail:
                raise Refused(400, "the node runs an older release that cannot clear an encoder; upgrade it") from None
            raise
        return int(done["forgotten"])

    async def cluster(self) -> dict[str, Any]:
        """The body of GET /v1/cluster: `node`, `members`, `ring`."""
        return await self._nodes.ask("GET", "/v1/cluster", answers.cluster)

    async def stats(self) -> dict[str, Any]:
        """The body of GET /v1/stats."""
        return await self._nodes.ask("GET", "/v1/stats", answers.stats)

    async def members(self) -> tuple[dict[str, Any], dict[str, str]]:
        """The result of `cluster`, and the HTTP url of each living member as seen from here, by its id."""
        cluster = await self.cluster()
        here = self._nodes.known[0]
        return cluster, dict(urls_of_members(cluster, here)) | {cluster["node"]["id"]: here}

    async def stats_of(self, urls: Collection[str]) -> dict[str, Any]:
        """The result of `stats` for the node at each of `urls`, without those that do not answer."""
        return await self._nodes.ask_each(urls, "/v1/stats", answers.stats)

    # -- steps --------------------------------------------------------------------------------------------------

    def _ask(self, encoder: str | None, version: str | int | None, min_fidelity: float | None) -> Wanted:
        """The `Wanted` of a call: with the encoder and version that it names, else those of this client."""
        version = version_text(version)
        if encoder is None:
            encoder, version = self._encoder, version or self._version
        check_names(encoder, version)
        check_share("min_fidelity", min_fidelity)
        return Wanted(encoder, version, min_fidelity, self._namespace)

    def _asking(self, encoder: str | None, version: str | int | None, min_fidelity: float | None) -> Wanted:
        """Like `_ask`, for a call that only reads.

        If this client has an `encode` function without a name, the call means features put without a name, and not
        those that nodes make.
        """
        try:
            return self._asked(encoder, version, min_fidelity)
        except TypeError:  # something that has no hash: say what is wrong with it
            return self._ask(encoder, version, min_fidelity)

    def _asking_anew(self, encoder: str | None, version: str | int | None, min_fidelity: float | None) -> Wanted:
        ask = self._ask(encoder, version, min_fidelity)
        if self._encode is None or ask.encoder is not None:
            return ask
        self._warn_of_no_name()
        return replace(ask, encoder=UNNAMED)

    def _reported(self, stored: answers.Stored, ask: Wanted) -> answers.Stored:
        if stored.warning:
            self._warn(f"put as {ask.encoder}", escaped(stored.warning))
        return stored

    def _warn_of_no_name(self) -> None:
        self._warn("encode= has no name, so nothing keeps its features", "give encoder= and version= as well")

    def _warn(self, what: str, why: str) -> None:
        """Log `what` once."""
        if what not in self._warned and len(self._warned) < _WARNINGS_MAX:
            self._warned.add(what)
            _log.warning("%s: %s", what, why)


async def _called(encode: Encode, given: Held) -> object:
    """What the user's own encoder makes of `given`. A plain function runs on a thread, since it may take long."""

    async def call(image: ImageLike) -> Any:
        if inspect.iscoroutinefunction(encode):
            return await encode(image)
        made = await asyncio.to_thread(encode, image)
        return await made if inspect.isawaitable(made) else made

    return await given.seen_by(call)


def _made_here(made: Given, note: Note, key: FeatureKey) -> Features:
    return Features(made, key, 1.0, made.type.label, Source.ENCODER, "", note=note)


def _declared(encoder: str, version: str | None) -> EncoderIdentity:
    return EncoderIdentity.declared(encoder, VERSION_USUAL if version is None else without_fingerprint(version))
