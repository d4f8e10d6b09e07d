"""Clients up to 0.4.0 match these sentences, so a node must keep them beside the codes and phases."""

import re
from pathlib import Path

import pytest
from edgecache.node.monitoring.health import EncoderHealth
from edgecache.protocol.keys import parse_digest
from edgecache.protocol.phases import Phase, describe_phase
from edgecache.protocol.problems import ProblemCode

from tests.fixtures import cluster, connect, node, serve  # noqa: F401

FEATURES = f"/v1/features/{'5' * 64}"


async def test_released_clients_find_the_sentences_that_they_match(node, serve, connect):  # noqa: F811
    cache = await connect(node)
    await cache.put("name:shelf", [1.0, 2.0], encoder="mine@1")
    await cache.put("name:shelf", [1.0, 2.0], encoder="mine@2")
    http = await serve(node, tokens=["a-token"])
    http.session.headers["Authorization"] = "Bearer a-token"

    async def check(request, status, code, pattern, parameter=None):
        problem = await (await request).json()
        assert (problem["status"], problem["code"], problem.get("parameter")) == (status, code, parameter), problem
        assert re.search(pattern, problem["detail"]), problem

    await check(http.get(f"{FEATURES}?later=1"), 400, "unknown_parameter", "^query 'later'", "later")
    invalidation = http.post("/v1/invalidations", json={"later": 1})
    await check(invalidation, 400, "unknown_field", "unknown field `later`", "later")
    label = http.post(f"/v1/features/{parse_digest('name:shelf').hex()}/labels?encoder=mine@1", json={"name": "a.jpg"})
    await check(label, 400, "not_searchable", "Only searchable")
    await check(http.get("/v1/later"), 404, "unknown_path", "/openapi.json")
    text = http.post("/v1/features", data=b"photo.jpg")
    await check(text, 415, "not_an_image", "^the body is .* The body must be the image file itself: curl ")
    await check(http.get("/v1/features/name:shelf?encoder=mine"), 400, "ambiguous_encoder", r" version=\S")
    del http.session.headers["Authorization"]
    await check(http.get(FEATURES), 401, "token_required", "needs Authorization: ")
    wrong_token = http.get(FEATURES, headers={"Authorization": "Bearer another"})
    await check(wrong_token, 401, "token_invalid", "the Authorization header does not contain ")

    # They compare "loading" and "ready" with the whole state, and the other phases with its start.
    assert [describe_phase(phase)["state"] for phase in (Phase.LOADING, Phase.READY)] == ["loading", "ready"]
    assert describe_phase(Phase.DOWNLOADING, "1 of 9 MB")["state"] == "downloading, 1 of 9 MB"
    assert describe_phase(Phase.STANDBY, "it waits")["state"] == "standby: it waits"
    failed = describe_phase(Phase.FAILED, "no GPU")["state"]
    assert failed == "failed: no GPU"
    health = EncoderHealth()
    health.record_state(Phase.FAILED, failed)
    assert (health.check().summary, health.check().code) == ("The encoder has failed", "load_failed")


@pytest.mark.parametrize("names", [ProblemCode, Phase])
def test_manual_explains_every_code_and_phase(names):
    manual = (Path(__file__).parents[2] / "docs/http.md").read_text()
    assert [name for name in names if f"`{name}`" not in manual] == []
