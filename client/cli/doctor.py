"""Why do my devices not see each other, or answer slowly? The checks behind `edgecache doctor`, in the order of doubt.

The doctor first gathers facts: what a node answers, what mDNS finds, which nodes accept a connection. Then a function
for each question judges those facts alone. A check that could not be made says so, and never counts as passed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import aiohttp
import msgspec

from ...common.discovery.interfaces import InterfaceAddress, announced, is_loopback, present_addresses
from ...common.discovery.mdns import hear_nodes
from ...common.discovery.multicast import echo
from ...common.discovery.sightings import Claim
from ...protocol.api import ClusterInfo, NodeInfo, Readiness
from ..transports.http import in_words
from ..transports.socket import kind_of

HTTP_TIMEOUT_S = 3.0
CLUSTER_BYTES_MAX = 4 * 1024 * 1024
LISTEN_S = 3.0
DIAL_TIMEOUT_S = 1.0
# A connection on a LAN takes well below this; above it, fetching from the peer is slower than most encoders.
SLOW_DIAL_S = 0.05

REFUSED = "refused"
NEEDS_TOKEN = "it wants the token of its cluster key"

_LISTEN = "--listen 0.0.0.0:7440"
_WITH_KEY = f"--cluster-key FILE {_LISTEN}"
_EVERYWHERE = ("0.0.0.0", "::")
_FIREWALL = "let UDP port 5353 (mDNS) through this device's firewall"
# What a node does without each of its parts, and what its user can do.
_WITHOUT = {
    "disk": "the node goes on with what it has: is there space below its --data-dir, and may it write there?",
    "cloud": "features stay on the devices, and uploads wait until it works (docs/cloud.md)",
    "encoder": "features that are there are still found; the node's log says more",
}
_SeenT = TypeVar("_SeenT", bound=msgspec.Struct)


@dataclass(frozen=True, slots=True)
class Check:
    """One question and its answer. `ok` is None where the answer is neither good nor bad, or could not be had."""

    name: str
    ok: bool | None
    detail: str
    hint: str = ""
    """What to do; empty when there is nothing to do."""


def _listen_host(node: NodeInfo) -> str:
    """Return the host on which `node` listens for peers, or "" if it does not report one."""
    return (node.listens or node.peer).rpartition(":")[0].strip("[]")


def _is_local_only(node: NodeInfo) -> bool:
    """Return whether `node` is reachable only from its own device."""
    return not _listen_host(node) or is_loopback(_listen_host(node))


async def examine(url: str, tokens: Sequence[str] = ()) -> list[Check]:
    """All checks for the node at `url` and the network around this machine, in 5 s at most. Never raises for a fault.

    A node on another machine wants the token of its cluster key, one of `tokens`.

    Run it on a machine with a node, since it checks the network from there. It sends only on interfaces that the node
    listens on, on loopback alone for a node there. On a device without a node it looks for nodes on all its networks.
    """
    cluster = await ask_cluster(url, tokens)
    is_kept_here = cluster.startswith(NEEDS_TOKEN) if isinstance(cluster, str) else _is_local_only(cluster.node)
    places = announced("127.0.0.1" if is_kept_here else "0.0.0.0", present_addresses())
    echoes, claims = await asyncio.gather(
        asyncio.gather(*(echo(place) for place in places)), hear_nodes(LISTEN_S, present=places)
    )
    hits = "" if isinstance(cluster, str) else await kind_of(url, msgspec.to_builtins(cluster))
    parts = await _ask(url, "/readyz", Readiness, {})
    own = cluster.node.id if isinstance(cluster, ClusterInfo) else ""
    others = [claim for claim in claims if claim.id != own]
    dials = await asyncio.gather(*(dial(claim.address) for claim in others))
    reached = [claim for claim, seconds in zip(others, dials, strict=True) if not isinstance(seconds, str)]
    return [
        judge_node(url, cluster),
        *judge_hits(cluster, hits),
        *judge_parts(parts),
        *judge_key(cluster),
        *judge_interfaces(cluster, places, claims),
        *(judge_echo(place, error) for place, error in zip(places, echoes, strict=True)),
        judge_others(cluster, others),
        *judge_neighbours(cluster, reached),
        *(judge_dial(claim, seconds) for claim, seconds in zip(others, dials, strict=True)),
        *judge_agreement(cluster, claims),
        *judge_members(cluster),
        *judge_refused(cluster, reached),
    ]


async def ask_cluster(url: str, tokens: Sequence[str] = ()) -> ClusterInfo | str:
    """What the node at `url` says of its cluster, or why it says nothing. Tries each token until one is accepted."""
    seen: ClusterInfo | str = ""
    for headers in [{"Authorization": f"Bearer {token}"} for token in tokens] or [{}]:
        seen = await _ask(url, "/v1/cluster", ClusterInfo, headers)
        if not isinstance(seen, str) or not seen.startswith(NEEDS_TOKEN):
            break
    return seen


async def _ask(url: str, path: str, form: type[_SeenT], headers: Mapping[str, str]) -> _SeenT | str:
    timeout = aiohttp.ClientTimeout(total=HTTP_TIMEOUT_S)
    where = f"{url.rstrip('/')}{path}"
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout) as http,
            http.get(where, headers=headers, allow_redirects=False) as answer,
        ):
            if answer.status == 401:
                return f"{NEEDS_TOKEN} (HTTP status 401)"
            if answer.status != 200:
                return f"HTTP status {answer.status}"
            body = bytearray()
            async for chunk in answer.content.iter_any():
                body += chunk
                if len(body) > CLUSTER_BYTES_MAX:
                    return f"an answer of more than {CLUSTER_BYTES_MAX} bytes"
            return msgspec.json.decode(body, type=form)
    except TimeoutError:
        return f"no answer within {HTTP_TIMEOUT_S:g} s"
    except (aiohttp.ClientError, OSError, ValueError) as error:  # a ValueError is what a bad url or body raises
        return in_words(error)


async def dial(address: tuple[str, int]) -> float | str:
    """The seconds that a TCP connection takes, or why there is none."""
    loop = asyncio.get_running_loop()
    begin = loop.time()
    try:
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            _, writer = await asyncio.open_connection(*address)
    except TimeoutError:
        return f"no answer within {DIAL_TIMEOUT_S:g} s"
    except OSError as error:
        return REFUSED if isinstance(error, ConnectionRefusedError) else str(error)
    seconds = loop.time() - begin
    writer.close()
    return seconds


def judge_node(url: str, cluster: ClusterInfo | str) -> Check:
    """Does a node answer?"""
    name = "node answers"
    if isinstance(cluster, str):
        hint = "start edgecache-node on this device, or give its --url"
        if cluster.startswith(NEEDS_TOKEN):
            hint = "give --cluster-key FILE, the file that its node was started with"
        return Check(name, False, f"{url}: {cluster}", hint)
    return Check(name, True, f"{_shown(cluster.node.name)} at {url}, cluster {_shown(cluster.node.cluster)}")


def judge_hits(cluster: ClusterInfo | str, hits: str) -> list[Check]:
    """How long does a hit take a program here? Nothing to say without a node."""
    if isinstance(cluster, str):
        return []
    name = "a hit, in Python"
    if hits == "memory":
        return [Check(name, True, "read in the node's memory")]
    if hits == "socket":
        hint = (
            "to read its memory, run programs as the node's user, or the node with --share-with GROUP; and the node "
            "without --access-log and --no-shared-memory, of the same release as the programs (docs/memory.md)"
        )
        return [Check(name, None, "asked for over a socket", hint)]
    return [Check(name, None, "asked for over the network" if hits else "asked for over HTTP")]


def judge_parts(seen: Readiness | str) -> list[Check]:
    """Which of the node's parts do not work?"""
    parts = {} if isinstance(seen, str) else seen.parts
    return [
        Check(part, False, _shown(parts.get(f"{part}_trouble") or parts[part].removeprefix("degraded: ")), hint)
        for part, hint in _WITHOUT.items()
        if parts.get(part, "").startswith("degraded")
    ]


def judge_key(cluster: ClusterInfo | str) -> list[Check]:
    """Is there a cluster key? Nothing to say without a node."""
    if isinstance(cluster, str):
        return []
    name = "cluster key"
    if cluster.node.secured:
        return [Check(name, True, "in use: peers are members by it, over TLS 1.3")]
    if _listen_host(cluster.node) and _is_local_only(cluster.node):
        return [Check(name, None, "none: this machine only")]
    hint = "edgecache key new FILE, FILE on every device, and each node with --cluster-key FILE instead of --insecure"
    return [Check(name, None, "none: everybody who reaches its ports can read and write features", hint)]


def judge_interfaces(
    cluster: ClusterInfo | str, places: Sequence[InterfaceAddress], claims: Iterable[Claim]
) -> list[Check]:
    """Where is the node announced? Nothing to say without a node."""
    if isinstance(cluster, str):
        return []
    name, node = "announced by mDNS", cluster.node
    if not node.mdns:
        return [Check(name, None, "no, as --no-mdns says: it finds its seeds and the peers that it remembers")]
    heard = {claim.heard_on.address for claim in claims if claim.id == node.id}
    where = [f"{place.interface} {place.address}" for place in places if place.address in heard]
    if any(not place.is_loopback and place.address in heard for place in places):
        return [Check(name, True, ", ".join(where))]
    here = f"{', '.join(where)}: this machine only" if where else "the node's own announcement is not heard"
    if _is_local_only(node):
        return [Check(name, None if where else False, here, _to_be_seen(node) if where else _FIREWALL)]
    return [Check(name, False, here, _why_unseen(node, places))]


def _to_be_seen(node: NodeInfo) -> str:
    """The flags that a node on loopback lacks."""
    if node.secured:
        return f"for others to see it, start it with {_LISTEN} beside its --cluster-key"
    return f"for others to see it, start it with {_WITH_KEY}, or with {_LISTEN} --insecure to let anybody in"


def _why_unseen(node: NodeInfo, places: Sequence[InterfaceAddress]) -> str:
    """Why a node that listens for others is not announced to them."""
    host = _listen_host(node)
    if all(place.is_loopback for place in places):
        listen = "" if ":" in host else "--listen [::]:7440 and "
        return (
            "this device has no IPv4 address for others, and mDNS takes one here: is its network up? Nodes meet over "
            f"IPv6 with {listen}--seed [ADDRESS]:7441 of another"
        )
    if host not in _EVERYWHERE and all(place.address != host for place in places):
        return f"it listens at {_shown(host)}, which no interface has now: start it with {_LISTEN}"
    return _FIREWALL


def judge_echo(place: InterfaceAddress, error: str | None) -> Check:
    """Does multicast work here at all?"""
    name = f"multicast on {place.interface}"
    if error is None:
        return Check(name, True, f"{place.address} hears its own question")
    return Check(name, False, f"{place.address}: {error}", _FIREWALL)


def judge_others(cluster: ClusterInfo | str, others: Sequence[Claim]) -> Check:
    """Are other nodes heard? Members found by a seed are a cluster too, with or without mDNS."""
    name = "other nodes by mDNS"
    if others:
        names = sorted({f"{claim.name} at {claim.address[0]}:{claim.address[1]}" for claim in others})
        return Check(name, True, ", ".join(names))
    alone = isinstance(cluster, str) or len(cluster.members) < 2
    begin = (
        "start a node on another device; if one runs:" if alone else "the members are known all the same. Of a new one:"
    )
    hint = (
        f"{begin} it may listen on loopback only, a firewall may stop UDP port 5353, or the Wi-Fi may isolate its "
        "clients (a guest network does). --seed HOST:PORT needs no mDNS"
    )
    if isinstance(cluster, ClusterInfo) and not cluster.node.mdns:
        hint = "without mDNS, give it --seed HOST:PORT, the peer port of another"
    elif isinstance(cluster, ClusterInfo) and cluster.node.listens and _is_local_only(cluster.node):
        hint = "this node listens on loopback, so it meets only nodes on this device"
        return Check(name, None, f"none within {LISTEN_S:g} s", hint)  # as it was started
    return Check(name, False if alone else None, f"none within {LISTEN_S:g} s", hint)


def judge_neighbours(cluster: ClusterInfo | str, reached: Iterable[Claim]) -> list[Check]:
    """Which node could this device ask, that has none? Nothing to say where one answers."""
    if not isinstance(cluster, str) or cluster.startswith(NEEDS_TOKEN):
        return []
    urls = [f"http://{claim.address[0]}:{claim.http_port}" for claim in reached if claim.http_port]
    hint = "with the file of its cluster key beside it, as --cluster-key FILE, if it has one"
    return [Check("a node to ask from here", None, f"edgecache --url {url} status", hint) for url in urls[:1]]


def judge_dial(claim: Claim, seconds: float | str) -> Check:
    """Can a node that is heard be reached?"""
    host, port = claim.address
    name = f"connect to {claim.name}"
    if seconds == REFUSED:
        return Check(name, False, f"{host}:{port}: refused", "the node there has stopped, or a firewall refuses it")
    if isinstance(seconds, str):
        hint = f"let TCP port {port} through the firewall of {claim.name}; a Wi-Fi may isolate its clients"
        return Check(name, False, f"{host}:{port}: {seconds}", hint)
    detail = f"{host}:{port} in {seconds * 1000:.1f} ms"
    if seconds > SLOW_DIAL_S:
        return Check(name, None, detail, "a slow link: a cable, a nearer access point or Wi-Fi power saving off")
    return Check(name, True, detail)


def judge_agreement(cluster: ClusterInfo | str, claims: Iterable[Claim]) -> list[Check]:
    """Are all announced nodes in one cluster? Nothing to say without a node, or when its announcement is not heard."""
    if isinstance(cluster, str):
        return []
    claims = list(claims)
    mine = cluster.node.cluster
    strangers = sorted({f"{c.name} in {c.cluster}" for c in claims if c.id != cluster.node.id and c.cluster != mine})
    hint = f"nodes join only their own cluster: start them with --cluster {_shown(mine)}"
    name = "same cluster"
    checks = [Check(name, None, ", ".join(strangers), hint) if strangers else Check(name, True, _shown(mine))]
    own = next((claim for claim in claims if claim.id == cluster.node.id), None)
    if own is not None:
        version = own.protocol_version
        other = sorted({f"{c.name} speaks {c.protocol_version}" for c in claims if c.protocol_version != version})
        name = "same protocol version"
        hint = "bring all nodes to one version of edgecache"
        checks.append(Check(name, False, ", ".join(other), hint) if other else Check(name, True, str(version)))
    return checks


def judge_members(cluster: ClusterInfo | str) -> list[Check]:
    """Are the members alive? Nothing to say without a node."""
    if isinstance(cluster, str):
        return []
    checks = []
    for member in cluster.members:
        ok = {"alive": True, "left": None}.get(member.state, False)
        hint = f"is the device of {_shown(member.name)} on, and its node running?" if ok is False else ""
        checks.append(Check(f"member {_shown(member.name)}", ok, _shown(f"{member.state}, {member.peer}"), hint))
    return checks


def judge_refused(cluster: ClusterInfo | str, reached: Iterable[Claim]) -> list[Check]:
    """Does a node of this cluster answer here without being a member? Nothing to say without a node."""
    if isinstance(cluster, str):
        return []
    # One that has left, or is dead, may be back with another key.
    members = {member.id for member in cluster.members if member.state in ("alive", "suspect")}
    ours = "which this node was started with" if cluster.node.secured else "or neither, for this node has none"
    hint = f"both need the same --cluster-key FILE, {ours}"
    return [
        Check(f"{claim.name} is a member", False, "it is reached and announces this cluster, and is no member", hint)
        for claim in reached
        if claim.cluster == cluster.node.cluster and claim.id not in members
    ]


def _shown(text: str) -> str:
    """`text` made safe for a terminal. Names in claims are safe already; a node's answer may hold anything."""
    return text if text.isprintable() else ascii(text)
