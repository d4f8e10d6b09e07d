"""Tests for the status endpoints, metrics and the OpenAPI document."""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Any

import pytest
from edgecache.node.api.http import problems as http_problems
from edgecache.node.api.http.app import http_app
from edgecache.node.api.http.openapi import document
from edgecache.node.api.http.query import PUT_PARAMETERS
from edgecache.node.eviction.lru import LRU
from prometheus_client.parser import text_string_to_metric_families

from tests.cluster import LocalNode
from tests.fakes import FakeTier
from tests.fixtures import Serve
from tests.tables import for_each

if TYPE_CHECKING:
    Client = Any  # aiohttp's TestClient

PHOTO = b"\xff\xd8\xff a photograph"


async def test_cluster_and_stats_return_the_nodes_data(client: Client, node: LocalNode) -> None:
    await client.post("/v1/features", data=PHOTO)
    assert await (await client.get("/v1/cluster")).json() == node.status.cluster()
    stats = await (await client.get("/v1/stats")).json()
    assert (stats["requests"], stats["encodes"], stats["items"]) == (1, 1, 1)
    assert set(stats["hits"]) == {"memory", "disk", "peer", "cloud"}
    assert stats["hit_ratio"] == 0
    await client.post("/v1/features", data=PHOTO)
    stats = await (await client.get("/v1/stats")).json()
    assert (stats["hit_ratio"], stats["hit_ratios"]["memory"], stats["hit_ratios"]["peer"]) == (0.5, 0.5, 0)
    assert 0 < stats["utilisation"] < 1
    assert stats["given_bytes"] == stats["capacity_bytes"] == node.store.memory.capacity_bytes


async def test_stats_and_metrics_count_evictions_by_reason(client: Client, node: LocalNode) -> None:
    assert (await (await client.get("/v1/stats")).json())["hit_ratio"] is None
    await client.post("/v1/features", data=PHOTO)
    await client.delete(f"/v1/features/{sha256(PHOTO).hexdigest()}")
    reasons = (await (await client.get("/v1/stats")).json())["evictions_by_reason"]
    assert reasons == {"capacity": 0, "pressure": 0, "resized": 0, "version": 0, "forgotten": 1, "expired": 0}
    text = await (await client.get("/metrics")).text()
    assert 'edgecache_evictions_by_reason_total{reason="forgotten"} 1.0' in text
    assert 'edgecache_hit_ratio_by_source{source="memory"} 0.0' in text
    assert "edgecache_hit_ratio 0.0" in text
    assert "# TYPE edgecache_utilisation gauge" in text


async def test_stats_and_metrics_contain_the_policys_counters(cluster, serve: Serve) -> None:
    class Counting(LRU[bytes]):
        def counters(self) -> dict[str, float]:
            return {"k": 3, "regret": 0.25}

    client = await serve(await cluster.start(policy=Counting()))
    assert (await (await client.get("/v1/stats")).json())["eviction"] == {"k": 3, "regret": 0.25}
    text = await (await client.get("/metrics")).text()
    assert "edgecache_eviction_k 3.0" in text
    assert "edgecache_eviction_regret 0.25" in text


async def test_openapi_describes_the_fields_of_stats(client: Client) -> None:
    schema = document()["components"]["schemas"]["Stats"]["properties"]
    body = await (await client.get("/v1/stats")).json()
    assert schema.keys() <= body.keys()
    for name in ("hits", "hit_ratios", "evictions_by_reason"):
        assert schema[name]["properties"].keys() == body[name].keys()


async def test_health_and_readiness_have_their_own_paths(cluster, serve: Serve) -> None:
    node = await cluster.start(disk=(disk := FakeTier()))
    client = await serve(node)
    parts = {"node": "serving", "encoder": "known", "members": "1", "disk": "ok"}
    parts["bookkeeping"] = "0 bytes (0% of the memory), including 0 for 0 of at most 16384 tombstones"
    assert (await client.get("/healthz")).status == 200
    ready = await client.get("/readyz")
    assert (ready.status, (await ready.json())["parts"]) == (200, parts)
    assert (await ready.json())["status"] == "serving"
    disk.last_error = "it is full"
    degraded = await client.get("/readyz")
    assert (degraded.status, (await degraded.json())["status"]) == (200, "degraded")
    await node.leave()
    not_ready = await client.get("/readyz")
    assert (not_ready.status, not_ready.headers["Retry-After"]) == (503, "1")
    assert (await not_ready.json())["parts"] == parts | {"node": "leaving", "disk": "degraded: it is full"}


@for_each("path", ["/healthz", "/readyz", "/metrics", "/", "/v1/stats", "/v1/nothing"])
async def test_every_response_has_server_and_nosniff_headers(client: Client, path: str) -> None:
    headers = (await client.get(path)).headers
    assert headers["X-Content-Type-Options"] == "nosniff"
    assert headers["Server"] == "edgecache"


async def test_metrics_report_current_counters(cluster, client: Client, node: LocalNode) -> None:
    await client.post("/v1/features", data=PHOTO)
    await client.post("/v1/features", data=PHOTO)
    await cluster.add_dead_peer(node)
    response = await client.get("/metrics")
    samples = {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(await response.text())
        for sample in family.samples
    }
    assert response.headers["Content-Type"].startswith("text/plain; version=")
    assert samples[("edgecache_requests_total", ())] == 2
    assert samples[("edgecache_hits_total", (("source", "memory"),))] == 1
    assert samples[("edgecache_encodes_total", ())] == 1
    assert samples[("edgecache_items", ())] == 1
    assert samples[("edgecache_capacity_bytes", ())] == node.store.capacity_bytes
    assert samples[("edgecache_members", (("state", "alive"),))] == 1
    assert samples[("edgecache_members", (("state", "dead"),))] == 1
    posted = (("method", "POST"), ("route", "/v1/features"), ("status", "200"))
    assert samples[("edgecache_http_request_seconds_count", posted)] == 2


async def test_stats_and_metrics_cover_every_existing_tier(
    cluster, client: Client, node: LocalNode, serve: Serve
) -> None:
    assert (await (await client.get("/v1/stats")).json())["tiers"] == {}
    disk = FakeTier(capacity_bytes=1000)
    client = await serve(await cluster.start(disk=disk))
    await client.post("/v1/features", data=PHOTO)
    body = (await (await client.get("/v1/stats")).json())["tiers"]["disk"]
    assert (body["items"], body["puts"], body["used_bytes"], body["capacity_bytes"]) == (1, 1, disk.used_bytes, 1000)
    text = await (await client.get("/metrics")).text()
    assert 'edgecache_tier_puts_total{tier="disk"} 1.0' in text
    assert 'edgecache_tier_capacity_bytes{tier="disk"} 1000.0' in text
    assert 'tier="cloud"' not in text


async def test_numbers_that_can_fall_are_gauges(node: LocalNode, serve: Serve) -> None:
    node.status.counters = lambda: {
        "encode_ms": 20,
        "tombstones": 1,
        "cloud_pending": 1,
        "added_later": 1,
        "requests": 1,
    }
    text = await (await (await serve(node)).get("/metrics")).text()
    assert re.findall(r"^edgecache_(\w+)_total ", text, re.M) == ["requests"]
    assert "edgecache_encode_seconds 0.02" in text


async def test_unknown_paths_add_no_metric_labels(client: Client) -> None:
    for number, method in enumerate(("PATCH", "PROPFIND", "MKCOL")):
        await client.request(method, f"/v1/nothing/{number}")
    text = await (await client.get("/metrics")).text()
    assert 'count{method="other",route="none",status="404"} 3.0' in text


async def test_openapi_describes_exactly_the_existing_routes(client: Client, node: LocalNode) -> None:
    described = await (await client.get("/openapi.json")).json()
    routes = {
        (route.resource.canonical, route.method.lower())
        for route in http_app(node).router.routes()
        if route.resource is not None
    }
    assert {
        (path, method) for path, item in described["paths"].items() for method in item if method != "parameters"
    } == routes
    assert described["openapi"].startswith("3.1.")


@for_each(
    ("name", "text"),
    [
        *(
            ("version", text)
            for text in ("v" * 64, "v" * 65, "1~0a1B2c3D", f"{'v' * 65}~0a1b2c3d", "1~" + "a" * 64, "é")
        ),
        *(("stream", text) for text in ("Tür 1", "a\nb", "\x85")),
    ],
)
async def test_openapi_accepts_the_parameters_that_the_node_accepts(client: Client, name: str, text: str) -> None:
    pattern = document()["components"]["parameters"][name]["schema"]["pattern"]
    response = await client.get(f"/v1/features/{'0' * 64}", params={"encoder": "mine", "version": "1"} | {name: text})
    assert (re.search(pattern, text) is None) == (response.status == 400)


def test_openapi_has_no_dangling_references() -> None:
    described = document()
    references = set(re.findall(r"'\$ref': '#/components/(\w+)/(\w+)'", str(described)))
    assert references <= {(kind, name) for kind, parts in described["components"].items() for name in parts}
    assert set(described["components"]["parameters"]) == {
        "patience",
        "holder",
        "size",
        "start",
        "prefix",
        "added_since",
        "camera",
        "cursor",
        "exported",
        "limit",
        "overwrite",
        "prune",
        "device",
        "since",
        "until",
        "text",
        "name",
        "uri",
        "digest",
        "namespace",
        "prefer",
        "priority",
        "timeout",
        "model_time",
        "fill",
        "fill_since",
        "fence",
        "k",
        "pooling",
        *PUT_PARAMETERS,
    }
    operations = [
        operation
        for item in described["paths"].values()
        for method, operation in item.items()
        if method != "parameters"
    ]
    assert len({operation["operationId"] for operation in operations}) == len(operations)


async def test_dashboard_loads_no_external_resources(client: Client) -> None:
    response = await client.get("/")
    page = await response.text()
    policy = response.headers["Content-Security-Policy"]
    assert response.content_type == "text/html"
    assert policy.startswith("default-src 'none'; script-src 'sha256-")
    assert "unsafe" not in policy
    assert not re.search(r"https?://|//\w+\.\w|innerHTML|insertAdjacentHTML|document\.write", page)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("/v1/features/" + "ab" * 32, "/v1/features/abababab\\u2026"),
        ("a\r\nb\x1b[31m\u202e", "a\\r\\nb\\x1b[31m\\u202e"),
        ("x" * 5000, "x" * 500),
    ],
)
def test_logs_shorten_digests_and_escape_control_characters(text: str, shown: str) -> None:
    assert http_problems.redact_for_log(text) == shown
