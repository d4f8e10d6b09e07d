"""The OpenAPI document keeps to what client generators support. `test_generated_client.py` runs a real one."""

import io

import numpy as np
import pytest
from edgecache.node.api.http.openapi import document
from safetensors.numpy import load

BINARY = "application/octet-stream"
OPERATIONS = [
    pytest.param(method, operation, id=operation["operationId"])
    for path in document()["paths"].values()
    for method, operation in path.items()
    if method != "parameters"
]


def walk(value):
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    for item in value if isinstance(value, list) else ():
        yield from walk(item)


def test_every_array_describes_its_items():
    arrays = [schema for schema in walk(document()) if schema.get("type") == "array"]
    assert arrays
    assert [schema for schema in arrays if not {"items", "prefixItems"} & schema.keys()] == []


@pytest.mark.parametrize(("method", "operation"), OPERATIONS)
def test_bodies_have_types_that_generators_support(method, operation):
    if "requestBody" in operation:
        assert list(operation["requestBody"]["content"]) in ([BINARY], ["application/json"])
    for response in operation["responses"].values():
        if method == "head":  # A generated client would parse the missing body.
            assert not {"content", "$ref"} & response.keys()
        elif "content" in response:
            assert next(iter(response["content"])).startswith((BINARY, "application/json", "text/"))
    assert all(content[BINARY]["schema"]["format"] == "binary" for content in walk(operation) if BINARY in content)


async def test_node_accepts_the_generic_binary_type(client):
    headers = {"Content-Type": BINARY, "Accept": BINARY}
    response = await client.post("/v1/features", data=b"\0an image", headers=headers)
    features, digest = np.load(io.BytesIO(await response.read())), response.headers["EdgeCache-Digest"]
    assert response.content_type == "application/x-npy"
    batch = await client.post("/v1/features:batchGet", json={"digests": [digest]}, headers={"Accept": BINARY})
    assert np.array_equal(load(await batch.read())[digest], features)
    specific = await client.get(f"/v1/features/{digest}", headers={"Accept": f"{BINARY}, application/vnd.safetensors"})
    assert specific.content_type == "application/vnd.safetensors"
