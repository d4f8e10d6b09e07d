"""An acknowledged durable write is served by a real node that restarts with only the data that was synced."""

import io
from hashlib import sha256

import numpy as np
import pytest
from edgecache import SyncClient

from tests.power_cuts import SyncRecorder
from tests.system import probe
from tests.system.nodes import NODE, until

FLAGS = ("--no-mdns", "--disk", "16MiB")
KEPT, CHANGED = "aa" * 32, "bb" * 32
QUERY = "?encoder=mine&version=1"


def features(value):
    return np.full((2, 16), value, np.float32)


def read(node, digest, query=QUERY):
    """Return the value that fills an entry, or None after a miss."""
    path = f"/v1/features/{digest}{query}"
    until(lambda: node.get(path).status in (200, 404), "a conclusive response")
    response = node.get(path)
    return round(float(response.array()[0, 0])) if response.status == 200 else None


@pytest.fixture
def boot(nodes, tmp_path):
    """Provide `boot(*flags)`. It returns a new node, and a function that cuts its power and returns it restarted."""
    data, records = tmp_path / "data", tmp_path / "records"
    data.mkdir()
    recording = (
        "from tests.power_cuts import SyncRecorder\n"
        f"SyncRecorder({str(data)!r}, {str(records)!r}).install(delay_s=0.02)\n"
    )

    def boot(*flags):
        node = nodes.start(*FLAGS, *flags, "--data-dir", str(data), program=recording + NODE)

        def cut_power():
            node.kill()
            remains = SyncRecorder(data, records).restore(tmp_path / "remains")
            return nodes.start(*FLAGS, "--no-encoder", "--data-dir", str(remains))

        return node, cut_power

    return boot


def put_over_http(node, cache):
    file = io.BytesIO()
    np.save(file, features(2))
    path = f"/v1/features/{CHANGED}{QUERY}&durable=true"
    assert node.request("PUT", path, file.getvalue(), Content_Type="application/x-npy").status in (200, 201)


def put(node, cache):
    assert cache.put(CHANGED, features(2), durable=True) == 1


def put_many(node, cache):
    assert cache.put_many({CHANGED: features(2), "cc" * 32: features(3)}, durable=True) == [1, 1]


def delete(node, cache):
    assert node.request("DELETE", f"/v1/features/{CHANGED}{QUERY}&durable=true").status in (200, 204)


@pytest.mark.parametrize(("write", "expected"), [(put_over_http, 2), (put, 2), (put_many, 2), (delete, None)])
def test_durable_change_survives_a_power_cut(boot, write, expected):
    node, cut_power = boot("--no-encoder")
    with SyncClient(node.url, encoder="mine", version="1") as cache:
        cache.put_many({KEPT: features(7), CHANGED: features(1)}, durable=True)
        write(node, cache)
        restarted = cut_power()
    assert (read(restarted, KEPT), read(restarted, CHANGED)) == (7, expected)


def test_first_durable_put_of_a_new_node_survives_a_power_cut_with_the_node_id(boot):
    node, cut_power = boot("--no-encoder")
    node_id = node.get("/v1/cluster").json()["node"]["id"]
    put_over_http(node, None)
    restarted = cut_power()
    assert (read(restarted, CHANGED), restarted.get("/v1/cluster").json()["node"]["id"]) == (2, node_id)


def test_durable_encode_survives_a_power_cut(boot):
    node, cut_power = boot("--encoder", probe.FIRST)
    assert node.request("POST", "/v1/features?durable=true", b"an image").status == 200
    assert read(cut_power(), sha256(b"an image").hexdigest(), "?encoder=first") == 1
