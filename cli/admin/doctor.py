"""`edgecache doctor`: diagnoses why devices cannot see each other or respond slowly.

`run_checks` first collects the node's status, the mDNS announcements and the result of connecting to each announced
node. The `check_*` functions then evaluate those facts without I/O, most likely cause first. A check that could not run
never counts as passed.

Throughout this module, `cluster` is either the node's response or a string that explains why the request failed.
"""

from __future__ import annotations

import asyncio
import os
import shlex
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

import aiohttp
import msgspec
from yarl import URL

from ...client.core.member_models import list_models
from ...client.defaults import DEFAULT_URL
from ...client.transports.connector import UntrustedServer
from ...client.transports.http import HttpTransport
from ...client.transports.http_sender import describe_connection_error
from ...client.transports.socket import detect_transport
from ...client.transports.urls import normalize_url
from ...common import private_node
from ...common.discovery.candidates import ServiceRecord
from ...common.discovery.interfaces import (
    InterfaceAddress,
    addresses_to_announce,
    is_loopback,
    list_interface_addresses,
)
from ...common.discovery.mdns import browse_nodes
from ...common.discovery.multicast import PORT_TAKEN, probe_multicast
from ...common.extensions import SlowPath, diagnose_codec
from ...common.network.base import format_address
from ...common.network.cluster_key import ClusterKey
from ...common.network.listen_advice import recommend_loopback
from ...common.network.names import NameNotResolved
from ...common.network.socket_owners import find_listener
from ...common.network.user_key import read_user_key
from ...common.user_namespaces import USERS
from ...common.users import find_user
from ...common.version import describe_unsupported, is_supported
from ...compat import aio
from ...encoder.native.kernels import diagnose_kernels
from ...protocol.api import ClusterInfo, NodeInfo
from ...protocol.errors import EdgeCacheError, InvalidValue
from ..support.formatting import Check
from .power_saving import check_power_saving

HTTP_TIMEOUT_S = 3.0
CLUSTER_BYTES_MAX = 4 * 1024 * 1024
LISTEN_S = 3.0
DIAL_TIMEOUT_S = 1.0
# A LAN connection takes much less time. Above this, fetching from the peer is slower than most encoders.
SLOW_DIAL_S = 0.05

REFUSED = "refused"
NO_ADDRESS = "no address"
NEEDS_TOKEN = "the node requires the token of its cluster key"
FORBIDDEN = "HTTP status 403"
NOT_USED = "not used"

_LISTEN = "--listen 0.0.0.0:7440"
_WITH_KEY = f"--cluster-key FILE {_LISTEN}"
_WILDCARD_HOSTS = ("0.0.0.0", "::")
_FIREWALL_HINT = "allow UDP port 5353 (mDNS) in this device's firewall"
_PORT_TAKEN_HINT = "stop the program that sudo ss -ulpn sport = :5353 shows; --seed HOST:PORT works without mDNS"
_ResponseT = TypeVar("_ResponseT", bound=msgspec.Struct)


class MemberList(msgspec.Struct):
    """The response to GET /v1/members."""

    members: list[dict[str, Any]] = []


def _listen_host(node: NodeInfo) -> str:
    """Return the host on which `node` listens for peers, or "" if it does not report one."""
    return (node.listens or node.peer).rpartition(":")[0].strip("[]")


def _is_local_only(node: NodeInfo) -> bool:
    """Return whether `node` is reachable only from its own device."""
    return not _listen_host(node) or is_loopback(_listen_host(node))


async def run_checks(url: str, tokens: Sequence[str] = (), keys: Sequence[ClusterKey] = ()) -> list[Check]:
    """Check the node at `url` and the local network, taking at most 5 s once a name in `url` has resolved.

    Faults are returned, never raised. A node with a key requires a token among `tokens`, unless it admits this user.

    The network is probed from this machine, so run this on the node's device. Probes use only the interfaces that the
    node listens on, or every interface if there is no node.
    """
    cluster, hidden = await asyncio.gather(fetch_cluster(url, tokens, keys), find_hidden_node(url))
    if url == private_node.URL:
        hint = "start edgecache-node to share its entries with other devices"
        private = Check("cluster", None, "none: this is your private node", "" if hidden else hint)
        return [check_node(url, cluster), private, *check_loopback(hidden)]
    is_local_only = cluster.startswith(NEEDS_TOKEN) if isinstance(cluster, str) else _is_local_only(cluster.node)
    interfaces = addresses_to_announce("127.0.0.1" if is_local_only else "0.0.0.0", list_interface_addresses())
    echoes, announcements, power_saving = await asyncio.gather(
        asyncio.gather(*(probe_multicast(interface) for interface in interfaces)),
        browse_nodes(LISTEN_S, available=interfaces),
        check_power_saving(list_interface_addresses()),
    )
    transport = "" if isinstance(cluster, str) else await _detect_transport(url, cluster)
    members: MemberList | str = ""
    if not (isinstance(cluster, str) and cluster.startswith(NO_ADDRESS)):  # Each request would repeat the lookup.
        members = await _get_json(url, "/v1/members", MemberList, tokens, keys)
    own_id = cluster.node.id if isinstance(cluster, ClusterInfo) else ""
    others = [announcement for announcement in announcements if announcement.id != own_id]
    dials = await asyncio.gather(*(dial(announcement.address) for announcement in others))
    reachable = [
        announcement for announcement, seconds in zip(others, dials, strict=True) if not isinstance(seconds, str)
    ]
    mdns = [check_multicast(interface, error) for interface, error in zip(interfaces, echoes, strict=True)]
    if PORT_TAKEN not in echoes:  # Otherwise, nothing can be received, and these would blame the firewall.
        mdns = [*check_interfaces(cluster, interfaces, announcements), *mdns, check_discovery(cluster, others)]
    return [
        check_node(url, cluster),
        *check_loopback(hidden),
        *check_transport(cluster, transport),
        *check_health(cluster),
        *check_encoders(cluster),
        *check_compiled_code(diagnose_codec(), *diagnose_kernels()),
        *check_key(cluster),
        *mdns,
        *check_remote_nodes(cluster, reachable),
        *(check_connection(announcement, seconds) for announcement, seconds in zip(others, dials, strict=True)),
        *power_saving,
        *check_compatibility(cluster, announcements),
        *check_members(cluster),
        *check_models(members),
        *check_unjoined_nodes(cluster, reachable),
    ]


async def fetch_cluster(url: str, tokens: Sequence[str] = (), keys: Sequence[ClusterKey] = ()) -> ClusterInfo | str:
    """Return the node's response to `GET /v1/cluster`, or an error message. Tokens are tried until one is accepted."""
    return await _get_json(url, "/v1/cluster", ClusterInfo, tokens, keys)


async def find_hidden_node(url: str) -> tuple[str, int] | None:
    """If `url` means this device, return an address of it at which a node responds although loopback does not."""
    try:
        target = URL(normalize_url(DEFAULT_URL if url == private_node.URL else url))
    except InvalidValue:
        return None
    own = {interface.address for interface in list_interface_addresses()}
    port = target.port or 0
    if target.host not in (*own, "localhost") or await dial(("127.0.0.1", port)) != REFUSED:
        return None
    addresses = [(host, port) for host in sorted(own) if not is_loopback(host)]
    responses = await asyncio.gather(*(fetch_cluster(f"http://{format_address(address)}") for address in addresses))
    for address, response in zip(addresses, responses, strict=True):
        if isinstance(response, ClusterInfo) or response.startswith(NEEDS_TOKEN):
            return address
    return None


async def _detect_transport(url: str, cluster: ClusterInfo) -> str:
    user_key = read_user_key(private_node.default_data_root(os.environ)) if cluster.node.has_user_key else None
    return await detect_transport(url, msgspec.to_builtins(cluster), () if user_key is None else (user_key,))


async def _get_json(
    url: str, path: str, schema: type[_ResponseT], tokens: Sequence[str], keys: Sequence[ClusterKey]
) -> _ResponseT | str:
    """GET `path` from the node and return the JSON body decoded as `schema`, or an error message."""
    try:
        http = HttpTransport(url, HTTP_TIMEOUT_S, tokens, keys)
        try:
            response = await http.get_once(http.nodes.urls[0], path)
        finally:
            await http.close()
        if response.status == 401:
            return f"{NEEDS_TOKEN} (HTTP status 401)"
        if response.status == 403:
            return f"{FORBIDDEN}: {_sanitize(response.to_error().detail)}"
        if response.status in (502, 503, 504) and not response.has_problem_details:
            return f"the proxy gets no response from its node (HTTP status {response.status})"
        if response.status != 200:
            return f"HTTP status {response.status}"
        return msgspec.json.decode(response.body, type=schema)
    except aio.TIMEOUT_ERRORS:
        return f"no response within {HTTP_TIMEOUT_S:g} s"
    except NameNotResolved as error:
        return f"{NO_ADDRESS}: {error}"
    except UntrustedServer as error:
        return f"{NOT_USED}: {error}"
    except (aiohttp.ClientError, OSError, ValueError, EdgeCacheError) as error:
        return describe_connection_error(error)


async def dial(address: tuple[str, int]) -> float | str:
    """Open a TCP connection to `address` and return the time it took in seconds, or an error message."""
    loop = asyncio.get_running_loop()
    started = loop.time()
    try:
        async with aio.timeout(DIAL_TIMEOUT_S):
            _, writer = await asyncio.open_connection(*address)
    except aio.TIMEOUT_ERRORS:
        return f"no response within {DIAL_TIMEOUT_S:g} s"
    except OSError as error:
        return REFUSED if isinstance(error, ConnectionRefusedError) else str(error)
    seconds = loop.time() - started
    writer.close()
    return seconds


def check_node(url: str, cluster: ClusterInfo | str) -> Check:
    """Check that the node at `url` responded."""
    name = "node answers"
    if isinstance(cluster, str):
        hint = "start edgecache-node on this device, or pass its --url"
        if cluster.startswith(NEEDS_TOKEN):
            hint = "pass --cluster-key FILE with the key that the node was started with"
        elif cluster.startswith((FORBIDDEN, NOT_USED)):
            hint = ""  # The message has the remedy.
        elif cluster.startswith(NO_ADDRESS):
            hint = "check the name and this device's name servers, or pass the node's IP address as --url"
        return Check(name, False, f"{url}: {cluster}", hint)
    return Check(name, True, f"{_sanitize(cluster.node.name)} at {url}, cluster {_sanitize(cluster.node.cluster)}")


def check_loopback(hidden: tuple[str, int] | None) -> list[Check]:
    """Report a node that listens only at the address `hidden`. Its owner may want that, so it is not a fault."""
    if hidden is None:
        return []
    host, port = hidden
    detail = f"none: this device's programs do not find the node that listens at {format_address(hidden)}"
    return [Check("node on loopback", None, detail, recommend_loopback((host, port + 1)))]


def check_transport(cluster: ClusterInfo | str, transport: str) -> list[Check]:
    """Report which transport serves cache hits to Python clients. Return no checks if there is no node."""
    if isinstance(cluster, str):
        return []
    name = "a hit, in Python"
    if transport == "memory":
        return [Check(name, True, "read from shared memory")]
    if transport == "socket":
        hint = (
            "to use shared memory, run clients as the node's user or start the node with --share-with GROUP. The node "
            "must run the same release as its clients, without --access-log or --no-shared-memory (docs/storage.md)"
        )
        return [Check(name, None, "requested over a socket", hint)]
    if transport:
        return [Check(name, None, "requested over the network")]
    hint = "on the node's device, hits are faster for a user that the node admits (--admit USER)"
    return [Check(name, None, "requested over HTTP", hint)]


def check_health(cluster: ClusterInfo | str) -> list[Check]:
    """Return a failed check for each issue that the node reports, or for its release if that is too old."""
    if isinstance(cluster, str):
        return []
    if not is_supported(cluster.node.version):
        return [Check("release", False, describe_unsupported("the node", _sanitize(cluster.node.version)))]
    return [Check(issue.component, False, issue.cause, issue.remedy) for issue in cluster.node.issues]


def check_encoders(cluster: ClusterInfo | str) -> list[Check]:
    """Report what the node's encoders cannot do on its device. A node may not need that, so it is not a fault."""
    if isinstance(cluster, str):
        return []
    statuses = [cluster.node.encoder_status, *cluster.node.secondary_encoders]
    warnings = dict.fromkeys(status.warning for status in statuses if status is not None and status.warning)
    return [Check("encoder", None, _sanitize(warning)) for warning in warnings]


def check_compiled_code(slow_codec: SlowPath | None, kernel: str, slow_kernel: SlowPath | None) -> list[Check]:
    """Check that this installation uses its C extensions. The fallbacks are correct, so they do not count as faults."""
    return [
        Check(name, None, f"{slow.cause}, so {slow.cost}", slow.remedy) if slow else Check(name, True, detail)
        for name, detail, slow in [("feature codec", "compiled", slow_codec), ("encoder kernel", kernel, slow_kernel)]
    ]


def check_key(cluster: ClusterInfo | str) -> list[Check]:
    """Check whether the node uses a cluster key. Return no checks if there is no node."""
    if isinstance(cluster, str):
        return []
    name = "cluster key"
    if cluster.node.secured:
        return [Check(name, True, "in use: peers authenticate with it over TLS 1.3")]
    if _listen_host(cluster.node) and _is_local_only(cluster.node):
        return [Check(name, None, "none: this machine only")]
    hint = "run edgecache key new FILE, copy FILE to every device and replace --insecure with --cluster-key FILE"
    return [Check(name, None, "none: anyone who can reach the node's ports can read and write features", hint)]


def check_interfaces(
    cluster: ClusterInfo | str, interfaces: Sequence[InterfaceAddress], announcements: Iterable[ServiceRecord]
) -> list[Check]:
    """Check on which interfaces the node's mDNS announcement was received. Return no checks if there is no node."""
    if isinstance(cluster, str):
        return []
    name, node = "announced by mDNS", cluster.node
    if not node.mdns:
        return [Check(name, None, "disabled by --no-mdns; the node uses its seeds and previously known peers")]
    received_on = {announcement.received_on.address for announcement in announcements if announcement.id == node.id}
    labels = [
        f"{interface.interface} {interface.address}" for interface in interfaces if interface.address in received_on
    ]
    if any(not interface.is_loopback and interface.address in received_on for interface in interfaces):
        return [Check(name, True, ", ".join(labels))]
    detail = f"{', '.join(labels)}: this machine only" if labels else "the node's own announcement was not received"
    if _is_local_only(node):
        return [
            Check(name, None if labels else False, detail, _suggest_listen_flags(node) if labels else _FIREWALL_HINT)
        ]
    return [Check(name, False, detail, _explain_missing_announcement(node, interfaces))]


def _suggest_listen_flags(node: NodeInfo) -> str:
    """Return a hint with the flags that make a loopback-only node reachable from other devices."""
    if node.secured:
        return f"for others to see it, start it with {_LISTEN} in addition to --cluster-key"
    return f"for others to see it, start it with {_WITH_KEY}, or with {_LISTEN} --insecure to admit anyone"


def _explain_missing_announcement(node: NodeInfo, interfaces: Sequence[InterfaceAddress]) -> str:
    """Return the likely reason that a node listening on the network is not being announced there."""
    host = _listen_host(node)
    if all(interface.is_loopback for interface in interfaces):
        listen = "" if ":" in host else "--listen [::]:7440 and "
        return (
            "this device has no IPv4 address except loopback, and mDNS discovery needs one. Check that its network is "
            f"up, or join another node over IPv6 with {listen}--seed [ADDRESS]:7441"
        )
    if host not in _WILDCARD_HOSTS and all(interface.address != host for interface in interfaces):
        return f"the node listens on {_sanitize(host)}, which is not assigned to any interface; start it with {_LISTEN}"
    return _FIREWALL_HINT


def check_multicast(interface: InterfaceAddress, error: str | None) -> Check:
    """Check that `interface` received its own multicast query. `error` is None if it did."""
    name = f"multicast on {interface.interface}"
    if error is None:
        return Check(name, True, f"{interface.address} receives its own query")
    return Check(
        name, False, f"{interface.address}: {error}", _PORT_TAKEN_HINT if error == PORT_TAKEN else _FIREWALL_HINT
    )


def check_discovery(cluster: ClusterInfo | str, others: Sequence[ServiceRecord]) -> Check:
    """Check that mDNS found other nodes. Finding none is not a failure if members have joined through a seed."""
    name = "other nodes by mDNS"
    if others:
        names = sorted(
            {f"{announcement.name} at {announcement.address[0]}:{announcement.address[1]}" for announcement in others}
        )
        return Check(name, True, ", ".join(names))
    alone = isinstance(cluster, str) or len(cluster.members) < 2
    prefix = (
        "start a node on another device. If one is running,"
        if alone
        else "the members are already known. If a new node is missing,"
    )
    hint = (
        f"{prefix} it may listen on loopback only, a firewall may block UDP port 5353, or the Wi-Fi may isolate its "
        "clients (as guest networks do). --seed HOST:PORT works without mDNS"
    )
    if isinstance(cluster, ClusterInfo) and not cluster.node.mdns:
        hint = "mDNS is disabled; pass --seed HOST:PORT with the peer port of another node"
    elif isinstance(cluster, ClusterInfo) and cluster.node.listens and _is_local_only(cluster.node):
        hint = "this node listens on loopback, so it discovers only nodes on this device"
        return Check(name, None, f"none within {LISTEN_S:g} s", hint)  # Expected with this configuration.
    return Check(name, False if alone else None, f"none within {LISTEN_S:g} s", hint)


def check_remote_nodes(cluster: ClusterInfo | str, reachable: Iterable[ServiceRecord]) -> list[Check]:
    """Suggest a reachable node to use from a device that has none. Return no checks if a node responded."""
    if not isinstance(cluster, str) or cluster.startswith(NEEDS_TOKEN):
        return []
    urls = [
        f"http://{announcement.address[0]}:{announcement.http_port}"
        for announcement in reachable
        if announcement.http_port
    ]
    hint = "add --cluster-key FILE if that node uses a cluster key"
    return [Check("a node to ask from here", None, f"edgecache --url {url} status", hint) for url in urls[:1]]


def check_connection(announcement: ServiceRecord, seconds: float | str) -> Check:
    """Check the connection to an announced node. `seconds` is the time to connect, or an error message."""
    host, port = announcement.address
    name = f"connect to {announcement.name}"
    if seconds == REFUSED:
        return Check(
            name, False, f"{host}:{port}: refused", "that node has stopped, or a firewall rejects the connection"
        )
    if isinstance(seconds, str):
        hint = f"allow TCP port {port} in the firewall of {announcement.name}, and check for Wi-Fi client isolation"
        return Check(name, False, f"{host}:{port}: {seconds}", hint)
    detail = f"{host}:{port} in {seconds * 1000:.1f} ms"
    if seconds > SLOW_DIAL_S:
        return Check(
            name, None, detail, "slow link: use a cable or a closer access point, or disable Wi-Fi power saving"
        )
    return Check(name, True, detail)


def check_compatibility(cluster: ClusterInfo | str, announcements: Iterable[ServiceRecord]) -> list[Check]:
    """Check that all announced nodes have this node's cluster name and protocol version.

    Return no checks if there is no node. The version check is omitted if the node's own announcement was not received.
    """
    if isinstance(cluster, str):
        return []
    announcements = list(announcements)
    cluster_name = cluster.node.cluster
    foreign = sorted(
        {
            f"{peer.name} in {peer.cluster}"
            for peer in announcements
            if peer.id != cluster.node.id and peer.cluster != cluster_name
        }
    )
    hint = f"nodes join only their own cluster: start them with --cluster {_sanitize(cluster_name)}"
    name = "same cluster"
    checks = [Check(name, None, ", ".join(foreign), hint) if foreign else Check(name, True, _sanitize(cluster_name))]
    own = next((announcement for announcement in announcements if announcement.id == cluster.node.id), None)
    if own is not None:
        version = own.protocol_version
        mismatched = sorted(
            {
                f"{peer.name} speaks {peer.protocol_version}"
                for peer in announcements
                if peer.protocol_version != version
            }
        )
        name = "same protocol version"
        hint = "install the same version of edgecache on all nodes"
        checks.append(
            Check(name, False, ", ".join(mismatched), hint) if mismatched else Check(name, True, str(version))
        )
    return checks


def check_members(cluster: ClusterInfo | str) -> list[Check]:
    """Check that each cluster member is alive. Return no checks if there is no node."""
    if isinstance(cluster, str):
        return []
    checks = []
    running = {member.name for member in cluster.members if member.state == "alive"}
    for member in cluster.members:
        if member.id in cluster.node.unreachable:  # `check_health` names it, with the remedy.
            continue
        ok = {"alive": True, "left": None}.get(member.state, False)
        hint = f"check that {_sanitize(member.name)} is powered on and its node is running" if ok is False else ""
        if member.state == "dead" and member.name in running:
            hint = _sanitize(
                f"a new node has this name; forget the old one: edgecache retire {shlex.quote(member.name)}"
            )
        checks.append(Check(f"member {_sanitize(member.name)}", ok, _sanitize(f"{member.state}, {member.peer}"), hint))
    return checks


def check_models(response: MemberList | str) -> list[Check]:
    """Check that each member with an encoder shares a model with another. Members without one use any model."""
    members = [] if isinstance(response, str) else [member for member in response.members if list_models(member)]
    if len(members) < 2:
        return []
    name = "shared model"
    runners = Counter(model for member in members for model in set(list_models(member)))
    by_default: dict[str, list[str]] = {}
    for member in members:
        by_default.setdefault("@".join(list_models(member)[0]), []).append(str(member.get("name")))
    detail = _sanitize("; ".join(f"{model} on {', '.join(names)}" for model, names in by_default.items()))
    if len(by_default) == 1:
        return [Check(name, True, detail)]
    is_shared = all(any(runners[model] > 1 for model in list_models(member)) for member in members)
    if len({list_models(member)[0].name for member in members}) == 1:
        hint = "devices share features only for the same weights; finish the upgrade, or give unrelated models a ?name="
    elif is_shared:
        hint = "the defaults differ, so pass --encoder NAME to get hits from other devices"
    else:
        hint = "devices share features only for the same model; start them with the same --encoder, or add a second"
    return [Check(name, None if is_shared else False, detail, hint)]


def check_unjoined_nodes(cluster: ClusterInfo | str, reachable: Iterable[ServiceRecord]) -> list[Check]:
    """Return a failed check for each reachable node that announces this cluster but is not a member."""
    if isinstance(cluster, str):
        return []
    # A member that left or died may have come back with a different key.
    members = {member.id for member in cluster.members if member.state in ("alive", "suspect")}
    key_hint = "which this node was started with" if cluster.node.secured else "or neither, since this node has none"
    hint = f"both need the same --cluster-key FILE, {key_hint}"
    if not cluster.node.mdns:
        hint = f"with --no-mdns, this node needs a --seed that it can reach; {hint}"
    checks = []
    for announcement in reachable:
        if announcement.cluster != cluster.node.cluster or announcement.id in members:
            continue
        name = f"{announcement.name} is a member"
        if not cluster.node.secured and (user := _find_other_owner(cluster.node, announcement)):
            remedy = "to share entries, start each node with --admit for the other's user"
            checks.append(Check(name, None, f"no: it belongs to user {user}", remedy))
        else:
            checks.append(Check(name, False, "it is reachable and announces this cluster, but has not joined", hint))
    return checks


def _find_other_owner(node: NodeInfo, announcement: ServiceRecord) -> str:
    """Return the name of the user who runs an announced node on loopback, unless that user also runs `node`."""
    if not _is_local_only(node) or not is_loopback(announcement.address[0]):
        return ""
    owner = find_listener(announcement.address)
    own_port = int(node.peer.rpartition(":")[2] or 0)
    if owner is None or USERS.is_anonymous(owner) or owner == find_listener((_listen_host(node), own_port)):
        return ""
    return find_user(owner).name


def _sanitize(text: str) -> str:
    """Escape `text` for a terminal. Announced names are already validated, but a response may contain anything."""
    return text if text.isprintable() else ascii(text)
