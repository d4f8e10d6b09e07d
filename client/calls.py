"""Asks for features: first the memory of the nearest node, then nodes over HTTP; and checks each answer."""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING

from ..common.tasks import aside
from ..protocol import payload as payloads
from ..protocol.errors import InvalidValue
from ..protocol.features import Features
from ..protocol.http import BATCH_BYTES_MAX, FILL_HEADER, UNBOUND, UNBOUND_OPEN_KEY, VERSION_2, BatchForm, Form
from ..protocol.keys import FeatureKey
from ..protocol.notes import NOTHING
from ..protocol.tensor_files import npy_head
from . import answers
from .answers import Many, Wanted
from .errors import Refused
from .transports.http import Nodes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from ..protocol.given import Given
    from ..protocol.notes import Note
    from .transports.shared_memory import SharedMemory
    from .transports.socket import Found


# Do not wait for nodes that are silent (RFC 7240, 4.3).
NO_WAIT = {"Prefer": "wait=0"}
FILL = {FILL_HEADER: "true"}
JSON_HEADERS = {"Content-Type": "application/json"}


class Calls:
    """Asks `nodes` for the features that a `Wanted` describes."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    async def get(self, digest: bytes, ask: Wanted, *, has_image: bool = False, copy: bool = True) -> Features | None:
        """The features of `digest`, if any node has some; `has_image`: else the caller goes on to encode the image."""
        if (found := await self.near(digest, ask, copy=copy)) is not None:
            return found
        return await self._nodes.ask(
            "GET",
            path_of(digest),
            lambda answer: answers.features_if_any(answer, digest, ask),
            query=ask.query(),
            headers={"Accept": Form.PAYLOAD + VERSION_2, **ask.headers(), **(NO_WAIT if has_image else {})},
            bytes_max=2 * payloads.PAYLOAD_BYTES_MAX,
        )

    async def near(self, digest: bytes, ask: Wanted, *, is_read: bool = False, copy: bool = True) -> Features | None:
        """The features of `digest`, if the node that answered last has them in memory.

        With `is_read` it is asked only where this program reads its memory, and lacks what the answer would tell.
        Without `copy` they stay there, if they can.
        """
        if (direct := self._nodes.direct) is None:
            return None
        memory, meaning = direct.memory, direct.meaning
        found = None
        if memory is not None:
            found = await aside(memory.bytes_of(ask, copy=copy), memory.get if copy else memory.view, digest, ask)
        if found is not None or (is_read and (memory is None or memory.knows(ask))):
            return found
        answer = await direct.look_soon(ask.look(digest))
        found = await aside(_bytes_of(answer), direct.looked.one, answer, digest, ask, copy=copy)
        direct.learn(ask, [] if found is None else [found], meaning)
        return found

    async def get_earlier(self, digest: bytes, ask: Wanted, reuse: float) -> Features | None:
        """The features of an image to which a link of `digest` leads."""
        try:
            return await self._nodes.ask(
                "GET",
                path_of(digest),
                lambda answer: answers.features_of_earlier(answer, digest, ask),
                query=ask.query() | {"reuse": f"{reuse:.9f}"},
                headers={"Accept": Form.PAYLOAD + VERSION_2, **ask.headers()},
                bytes_max=2 * payloads.PAYLOAD_BYTES_MAX,
            )
        except Refused as refusal:
            if refusal.status == 400:  # a node of an older release
                return None
            raise

    async def encode(self, digest: bytes, data: bytes, ask: Wanted) -> Features:
        """The features of the image `data`, encoded by a node if no node has them."""
        return await self._nodes.ask(
            "POST",
            "/v1/features",
            lambda answer: answers.features(answer, digest, ask),
            query=ask.query(),
            headers={"Accept": Form.PAYLOAD + VERSION_2, "Content-Type": "application/octet-stream", **ask.headers()},
            body=data,
            bytes_max=2 * payloads.PAYLOAD_BYTES_MAX,
            is_question=False,
        )

    async def get_many(self, digests: list[bytes], ask: Wanted, *, copy: bool = True) -> Many[bytes]:
        """The features that any node has, by digest; `copy` as for `near`."""
        found: Many[bytes] = Many()
        missing = digests
        if (direct := self._nodes.direct) is not None:
            if (memory := direct.memory) is not None:
                read = memory.get_many if copy else partial(viewed, memory)
                found.update(await aside(len(digests) * memory.bytes_of(ask, copy=copy), read, digests, ask))
                missing = [digest for digest in digests if digest not in found]
            if missing:
                meaning = direct.meaning
                answer = await direct.look_soon(ask.look_many(missing))
                looked = await aside(_bytes_of(answer), direct.looked.many, answer, missing, ask, copy=copy)
                direct.learn(ask, looked.values(), meaning)
                found.update(looked)
                missing = [digest for digest in missing if digest not in found]
        return found.joined(await self._ask_many(missing, ask)) if missing else found

    async def _ask_many(self, digests: list[bytes], ask: Wanted) -> Many[bytes]:
        try:
            return await self._nodes.ask(
                "POST",
                "/v1/features:batchGet",
                lambda answer: answers.many_features(answer, digests, ask),
                query=ask.query(),
                headers={"Accept": BatchForm.PAYLOADS + VERSION_2, **JSON_HEADERS, **ask.headers()},
                body=json.dumps({"digests": [digest.hex() for digest in digests]}).encode(),
                bytes_max=2 * BATCH_BYTES_MAX,
                is_question=False,
            )
        except Refused as refusal:
            if refusal.status == 404:  # no node knows the encoder
                return Many()
            if refusal.status != 413 or len(digests) == 1:
                raise
        half = len(digests) // 2
        return (await self._ask_many(digests[:half], ask)).joined(await self._ask_many(digests[half:], ask))

    async def put(
        self,
        digest: bytes,
        given: Given,
        ask: Wanted,
        *,
        durable: bool = False,
        exact: bool = False,
        note: Note = NOTHING,
        key: FeatureKey = UNBOUND_OPEN_KEY,
        fidelity: float = 1.0,
        fill: bool = False,
    ) -> answers.Stored:
        """Store `given`, whose own fidelity to what the encoder made is `fidelity`."""
        packed = await aside(given.values.nbytes, payloads.encode, given, key, exact=exact, note=note)
        if fidelity < 1.0:
            packed = packed.of_fidelity(payloads.chained(fidelity, packed.fidelity))
        query = ask.query() | ({"durable": "true"} if durable else {})
        send = partial(self._nodes.ask, "PUT", path_of(digest), answers.stored)
        try:
            headers = {"Content-Type": UNBOUND, **ask.headers(), **(FILL if fill else {})}
            return await send(query=query, headers=headers, body=packed.data)
        except Refused as refusal:
            if refusal.status != 415:
                raise
        # A node of the first release takes float32 and quantises it itself, or keeps it exact if 8 bits lose too much.
        if note:
            raise InvalidValue(
                f"note {', '.join(note)[:200]}: the node is of an older release, which keeps none: update it"
            )
        body = npy_head(given.values.shape) + given.array().astype("<f4", copy=False).tobytes()
        headers = {"Content-Type": Form.NPY, **ask.headers()}
        return await send(query=query | ({"min_fidelity": "1"} if exact else {}), headers=headers, body=body)


def viewed(memory: SharedMemory, digests: Iterable[bytes], ask: Wanted) -> dict[bytes, Features]:
    """The features of `digests` that lie in `memory`, where they stay if they can."""
    return {digest: found for digest in digests if (found := memory.view(digest, ask)) is not None}


def _bytes_of(answer: Found | None) -> int:
    """How many bytes it probably takes to decode `answer`."""
    return 0 if answer is None else 4 * len(answer[1])


def path_of(digest: bytes) -> str:
    """The path of the features of an image."""
    return f"/v1/features/{digest.hex()}"
