"""A client's way to the cluster: it finds a node, learns of the others from it, and asks the next when one dies."""

from __future__ import annotations

import asyncio
import io
import json
import os
import re
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from errno import ECONNREFUSED
from typing import TYPE_CHECKING, Any, TypeVar

import aiohttp
from yarl import URL

from ...protocol.errors import CorruptPayload, EdgeCacheError, InvalidValue
from ...protocol.http import DELEGATE_HEADER, PROBLEM_TYPE
from ..errors import NO_DETAILS, NoNodeAnswers, Refused
from .socket import Direct, Way
from .urls import HTTP_PORT, checked, urls_of

if TYPE_CHECKING:
    from ...common.network.cluster_key import ClusterKey

DEFAULT_URL = f"http://127.0.0.1:{HTTP_PORT}"
_HTTP_IS_AT = f"a node speaks HTTP at port {HTTP_PORT}, if --listen names no other"

CONNECT_TIMEOUT_S = 1.0
# If a node has not answered by then, the client asks whether it is alive, and again after as long: it may wait for a
# slow cloud or its encoder, or the link may be slow. If it does not say so within CONNECT_TIMEOUT_S, it hangs.
LOOK_AFTER_S = 2.0
_LOOK_MIN_S = 0.02
# A program whose time-out comes so late was itself stalled.
_STALLED_S = 0.05
# The client does not ask a node that hung for this long, so that no second call waits for it.
DOWN_S = 10.0
MDNS_TIMEOUT_S = 3.0
# After a search in vain, no call searches again for this long.
SEARCH_AGAIN_S = 30.0
LEARN_AGAIN_S = 30.0
NODES_MAX = 64
SILENT_NAMED_MAX = 8
# Separate limits, so that a question never waits for encodes. Further calls wait here: a node would refuse them.
QUESTIONS_MAX = 32
ENCODES_MAX = 32

CLUSTER_BYTES_MAX = 4 * 1024 * 1024
_HEALTH_BYTES_MAX = 4096
# aiohttp sends larger ones in pieces only when they come as a file.
_SEND_WHOLE_MAX = 512 * 1024
# A time-out error mentions the wait for other calls of this client from this length on.
WORTH_TELLING_S = 0.1
# aiohttp takes a time-out of 0 for no limit.
_SOON_S = 1e-6
_TOKEN = re.compile(r"[A-Za-z0-9._~+/-]+=*", re.ASCII)  # RFC 6750, 2.1

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Answer:
    """A node's answer: status, headers and the whole body."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        """The body as JSON; CorruptPayload when it is none, which no node sends."""
        try:
            return json.loads(self.body)
        except (ValueError, RecursionError):
            raise CorruptPayload("the answer is not JSON") from None

    def refusal(self) -> Refused:
        """This answer as an error; CorruptPayload when no node refuses like this."""
        if self.headers.get("Content-Type", "").partition(";")[0].strip() != PROBLEM_TYPE:
            without = " without problem details" if self.status >= 300 else ""
            raise CorruptPayload(f"what answers there is no node (status {self.status}{without})")
        try:
            detail = str(self.json()["detail"])
        except (CorruptPayload, KeyError, TypeError):
            # For example, an answer to HEAD has no body.
            detail = NO_DETAILS
            if self.status == 401:
                is_wrong = "invalid_token" in self.headers.get("WWW-Authenticate", "")
                detail = f"the token of its cluster key is {'another' if is_wrong else 'needed'}"
        again = self.headers.get("Retry-After", "")
        return Refused(self.status, detail, float(again) if again.isdecimal() and again.isascii() else None)


@dataclass(frozen=True, slots=True)
class _Request:
    """A request that is sent to one node after the other until one answers."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes | memoryview | None
    bytes_max: int
    is_question: bool


class Nodes:
    """The nodes that a client knows. It asks the one first that answered last."""

    def __init__(
        self, url: str | None, timeout_s: float, tokens: Sequence[str] = (), keys: Sequence[ClusterKey] = ()
    ) -> None:
        """`tokens`: to try at nodes with a cluster key. `keys`: those of the cluster, for a shorter way to them."""
        self._keys = keys
        if url is None and tokens:
            url = DEFAULT_URL  # no search by mDNS: anybody who answers it would get the token
        self._given = None if url is None else checked(url)
        # Several while the cluster's key is being changed; the one that a node accepted last is sent first.
        self._authorizations = [_authorization(token) for token in tokens] or [{}]
        try:
            self._timeout_s = float(timeout_s)
        except (TypeError, ValueError):
            raise InvalidValue(f"timeout_s {timeout_s!a:.80}: expected a number of seconds") from None
        self._known: list[str] = [] if self._given is None else [self._given]
        self._down_until: dict[str, float] = {}
        self._learn_at = 0.0
        self._search_at = 0.0
        self._is_lost = self._given is None
        self._search = asyncio.Lock()
        self._searched_at = 0.0
        self._questions = asyncio.Semaphore(QUESTIONS_MAX)
        self._encodes = asyncio.Semaphore(ENCODES_MAX)
        self._session: aiohttp.ClientSession | None = None
        self.direct: Direct | None = None
        """The shorter way to the node that answered last, if there is one."""
        self._opening: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def known(self) -> tuple[str, ...]:
        """The urls of the nodes to ask, in order."""
        return tuple(self._known)

    async def close(self) -> None:
        """Close all connections; a later request opens new ones."""
        self._leave_direct()
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def ask(
        self,
        method: str,
        path: str,
        read: Callable[[Answer], _T],
        *,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | memoryview | None = None,
        bytes_max: int = CLUSTER_BYTES_MAX,
        is_question: bool = True,
    ) -> _T:
        """What `read` makes of the first good answer.

        Asks the next node when one is dead, hangs, is out of service, or answers what `read` finds CorruptPayload. A
        question is a request that needs no encoding. NoNodeAnswers when no node is left or the time is over; Refused
        with the last node's reason when all are out of service.
        """
        loop = asyncio.get_running_loop()
        begun = loop.time()
        deadline = begun + self._timeout_s
        turns = self._questions if is_question else self._encodes
        request = _Request(method, path, query or {}, headers or {}, body, bytes_max, is_question)
        try:
            async with asyncio.timeout_at(deadline):
                await turns.acquire()
        except TimeoutError:
            raise NoNodeAnswers(f"no answer within {self._timeout_s:g} s, all behind others of this client") from None
        waited_s = loop.time() - begun
        try:
            return await self._ask_in_turn(request, read, deadline)
        except NoNodeAnswers as error:
            if waited_s < WORTH_TELLING_S:
                raise
            why = f"{error}; {waited_s:.1f} of its {self._timeout_s:g} s the call waited for others of this client"
            raise NoNodeAnswers(why) from None
        finally:
            turns.release()

    async def _ask_in_turn(self, request: _Request, read: Callable[[Answer], _T], deadline: float) -> _T:
        loop = asyncio.get_running_loop()
        refusal: Refused | None = None
        failures: list[str] = []
        if self._is_lost:
            await self._find(deadline)
        urls = self._candidates(loop.time())
        away = [f"{url} hung a moment ago" for url in self._known if url not in urls]
        for url in urls:
            asked_at = loop.time()
            left_s = deadline - asked_at
            if not request.is_question and url != urls[-1]:  # an encode may take long, but leaves time for another node
                left_s = min(self._timeout_s / 2, left_s)
            if left_s <= 0:
                break
            target = URL(f"{url}{request.path}", encoded=True).update_query(request.query)
            try:
                sending = self._send(request.method, target, request.headers, request.body, left_s, request.bytes_max)
                answer = await self._watched(url, sending, left_s)
                is_kept_here = answer.headers.get(DELEGATE_HEADER) == "never"
                if answer.status in (429, 503) and not is_kept_here:  # another node may have an encoder, or room
                    refusal = answer.refusal()
                    continue
                if answer.status == 401 and refusal is not None:  # the first node's reason says more
                    continue
                made = read(answer)
            except TimeoutError:
                failures.append(f"{url} did not answer within {loop.time() - asked_at:.1f} s")
                continue
            except (aiohttp.ClientError, OSError, CorruptPayload) as error:
                is_closed = isinstance(error, aiohttp.ClientConnectorError) and error.os_error.errno == ECONNREFUSED
                failures.append(
                    f"{url}: {in_words(error)}{': no node runs there, edgecache-node starts one' if is_closed else ''}"
                )
                continue
            await self._answered(url, deadline)
            return made
        failures += away[:SILENT_NAMED_MAX]
        if refusal is not None:  # a node that is away may have been the one that could
            raise Refused(refusal.status, "; ".join([refusal.detail, *failures]), refusal.retry_after_s)
        self._is_lost = self._given is None  # then the next call looks for others
        raise NoNodeAnswers("; ".join(failures) or f"{', '.join(urls)}: no answer within {self._timeout_s:g} s")

    async def _watched(self, url: str, sending: Coroutine[Any, Any, Answer], timeout_s: float) -> Answer:
        """The result of `sending`; TimeoutError as soon as the node at `url` is known to hang, or after `timeout_s`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        asking = asyncio.ensure_future(sending)
        try:
            while (look_s := min(LOOK_AFTER_S, (deadline - loop.time()) / 2)) > _LOOK_MIN_S:
                done, _ = await asyncio.wait({asking}, timeout=look_s)
                if done:
                    break
                if not await self._is_node(url, deadline - loop.time()) and not asking.done():
                    raise TimeoutError
            return await asking
        finally:
            asking.cancel()

    async def ask_each(self, urls: Collection[str], path: str, read: Callable[[Answer], _T]) -> dict[str, _T]:
        """What `read` makes of each node's answer, by its url; all are asked at once, and those that fail left out."""

        async def ask(url: str) -> _T:
            target = URL(f"{url}{path}", encoded=True)
            async with self._questions:
                return read(await self._send("GET", target, {}, None, CONNECT_TIMEOUT_S, CLUSTER_BYTES_MAX))

        answers = await asyncio.gather(*map(ask, urls), return_exceptions=True)
        for answer in answers:
            if isinstance(answer, BaseException) and not isinstance(
                answer, TimeoutError | aiohttp.ClientError | OSError | EdgeCacheError
            ):
                raise answer
        return {url: answer for url, answer in zip(urls, answers, strict=True) if not isinstance(answer, BaseException)}

    def _candidates(self, now: float) -> list[str]:
        return [url for url in self._known if self._down_until.get(url, now) <= now]

    async def _send(
        self,
        method: str,
        url: URL,
        headers: Mapping[str, str],
        body: bytes | memoryview | None,
        timeout_s: float,
        bytes_max: int,
    ) -> Answer:
        if self._session is None:
            # No compression, since nodes do not compress; and no proxy, since proxies do not know this LAN.
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0),  # it would take the wait for a connection for the node's,
                auto_decompress=False,
                headers={"Accept-Encoding": "identity"},
            )
            self._loop = asyncio.get_running_loop()
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            raise RuntimeError(
                "a Client belongs to the event loop that it was first used in: make one in each, or use SyncClient"
            )
        session, deadline = self._session, loop.time() + timeout_s

        async def send(authorization: Mapping[str, str]) -> Answer:
            left_s = max(deadline - loop.time(), _SOON_S)
            everything = {**headers, **authorization}
            return await self._send_once(session, method, url, everything, body, left_s, bytes_max)

        for authorization in tuple(self._authorizations):
            try:
                answer = await send(authorization)
            except aiohttp.ServerDisconnectedError:
                # The connection was from before the node's restart. aiohttp itself retries all but POST; our POSTs are
                # harmless when repeated.
                if method != "POST":
                    raise
                answer = await send(authorization)
            if answer.status != 401:
                if authorization is not self._authorizations[0]:
                    self._authorizations.remove(authorization)
                    self._authorizations.insert(0, authorization)
                break
        return answer

    async def _send_once(
        self,
        session: aiohttp.ClientSession,
        method: str,
        url: URL,
        headers: Mapping[str, str],
        body: bytes | memoryview | None,
        timeout_s: float,
        bytes_max: int,
    ) -> Answer:
        timeout = aiohttp.ClientTimeout(total=timeout_s, sock_connect=min(CONNECT_TIMEOUT_S, timeout_s))
        data = io.BytesIO(body) if body is not None and len(body) > _SEND_WHOLE_MAX else body
        async with session.request(
            method, url, headers=headers, data=data, timeout=timeout, allow_redirects=False
        ) as response:
            received = bytearray()
            async for chunk in response.content.iter_any():
                received += chunk
                if len(received) > bytes_max:
                    raise CorruptPayload(f"an answer of more than {bytes_max} bytes")
            return Answer(response.status, response.headers, bytes(received))

    async def _answered(self, url: str, deadline: float) -> None:
        """Note that `url` lives: ask it first from now on, and now and then ask it for other members."""
        self._is_lost = False
        if self._known[:1] != [url]:
            self._known = [url, *(other for other in self._known if other != url)]
            self._learn_at = 0.0
        now = asyncio.get_running_loop().time()
        if self.direct is not None and self.direct.is_lost:
            self._leave_direct()
            self._learn_at = 0.0
        if now < self._learn_at or now >= deadline:
            return
        self._learn_at = now + LEARN_AGAIN_S
        patience_s = min(CONNECT_TIMEOUT_S, deadline - now)
        try:
            answer = await self._send("GET", URL(f"{url}/v1/cluster"), {}, None, patience_s, CLUSTER_BYTES_MAX)
            cluster = answer.json()
            others = urls_of(cluster, url)
            way = Way.to(url, cluster, has_key=bool(self._keys))
        except (aiohttp.ClientError, OSError, CorruptPayload):
            return
        if self.direct is None or self.direct.way != way:
            self._leave_direct()
            if way is not None:
                self._opening = asyncio.ensure_future(self._open(Direct(way, self._keys)))
        given = [] if self._given is None else [self._given]
        self._known = list(dict.fromkeys([url, *others, *given]))[:NODES_MAX]

    async def _open(self, direct: Direct) -> None:
        """Use `direct` if the node answers there. No question waits for that."""
        if await direct.open():
            self.direct = direct
            await direct.attach()

    def _leave_direct(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
        direct, self.direct, self._opening = self.direct, None, None
        if direct is not None:
            direct.close()

    async def _find(self, deadline: float) -> None:
        """Add the node on this machine to the known ones, or else those that mDNS finds."""
        asked_at = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout_at(deadline), self._search:
                # If another call searched while this one waited, its result counts for both.
                if self._is_lost and self._searched_at <= asked_at:
                    await self._search_nodes(deadline)
                    self._searched_at = asyncio.get_running_loop().time()
        except TimeoutError:
            raise NoNodeAnswers(f"no node found within {self._timeout_s:g} s") from None
        if not self._known:
            raise NoNodeAnswers(
                f"no node answers at {DEFAULT_URL}, and none was found by mDNS: start edgecache-node, or give a url"
            )

    async def _search_nodes(self, deadline: float) -> None:
        now = asyncio.get_running_loop().time()
        found: list[str] = []
        if self._down_until.get(DEFAULT_URL, now) <= now and await self._is_node(DEFAULT_URL, deadline - now):
            found = [DEFAULT_URL]
        elif now >= self._search_at:
            from ...common.discovery.mdns import (
                find_nodes,  # zeroconf takes 60 ms to import, and most clients need none
            )

            self._search_at = now + SEARCH_AGAIN_S
            left_s = max(deadline - asyncio.get_running_loop().time(), 0.0)
            with suppress(OSError):  # this machine may have no network at all
                found = [url for _, url in await find_nodes(min(MDNS_TIMEOUT_S, left_s))]
        self._known = list(dict.fromkeys([*found, *self._known]))[:NODES_MAX]

    async def _is_node(self, url: str, patience_s: float, *, is_asked_again: bool = False) -> bool:
        loop, patience_s = asyncio.get_running_loop(), min(CONNECT_TIMEOUT_S, patience_s)
        ends = loop.time() + patience_s
        try:
            answer = await self._send("GET", URL(f"{url}/healthz"), {}, None, patience_s, _HEALTH_BYTES_MAX)
            return bool(answer.json()["status"] == "alive")
        except TimeoutError:
            if loop.time() > ends + _STALLED_S and not is_asked_again:  # this program stood still, perhaps not the node
                return await self._is_node(url, patience_s, is_asked_again=True)
            # A call with little time waited less for the node, so the node is also left out for less long.
            self._down_until[url] = loop.time() + DOWN_S * patience_s / CONNECT_TIMEOUT_S
            return False
        except (aiohttp.ClientError, OSError, CorruptPayload, LookupError, TypeError):
            return False


def in_words(error: Exception) -> str:
    """`error` in words for a user: aiohttp's own are for programmers."""
    if isinstance(error, aiohttp.ClientResponseError):
        return f"no HTTP there: {_HTTP_IS_AT}"
    if isinstance(error, aiohttp.ServerDisconnectedError):
        return f"it hung up: {_HTTP_IS_AT}"
    if isinstance(error, aiohttp.ClientConnectorSSLError):
        return "what answers there does not speak TLS"
    if isinstance(error, aiohttp.ClientConnectorError):
        reason = error.os_error
        # Errors of getaddrinfo have negative numbers, and only their own text explains them.
        number = reason.errno or 0
        return os.strerror(number) if number > 0 else reason.strerror or str(reason)
    if isinstance(error, aiohttp.ClientOSError):
        return os.strerror(error.errno) if error.errno else "it closed the connection before it had the whole request"
    return str(error) or type(error).__name__


def _authorization(token: str) -> dict[str, str]:
    if not isinstance(token, str) or not _TOKEN.fullmatch(token):
        raise InvalidValue("token: expected what edgecache key token FILE prints")  # and not shown: it may be a token
    return {"Authorization": f"Bearer {token}"}
