"""A folder survives the failure of a worker, on full caches and beside a node of the previous release."""

from __future__ import annotations

import json
import signal
from collections import Counter

import pytest

from tests.system.nodes import until
from tests.system.releases import PREVIOUS, extract_release
from tests.system.scenarios.aging import SIZES, age
from tests.system.scenarios.devices import ROOT, finish
from tests.system.scenarios.workers import add_folder, add_worker, count_encodes

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

PHOTOGRAPHS = [(ROOT / "docs/photos/coffee.jpg").read_bytes().ljust(300_000)]
COUNT = 60
ENCODE_MANY = """
import pathlib, sys, edgecache
with edgecache.SyncClient(timeout_s=4) as cache:
    print(*(features.shape[1] for features in cache.encode_many(list(pathlib.Path(sys.argv[1]).iterdir()))))
"""


def put_during(site, device, worker, fault):
    """Index a folder, call `fault` once `worker` has taken part, and return the number of images by device."""
    before = count_encodes([worker]).sum()
    command = device.spawn(f"edgecache put --json {add_folder(site, COUNT, PHOTOGRAPHS)}")
    until(lambda: count_encodes([worker]).sum() >= before + 3, f"{worker.name} to take part")
    fault()
    done = finish(command)
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)
    assert len(rows) == COUNT
    assert max(row["ms"] for row in rows) < 20_000  # A retry after the timeout of 30 s would also succeed.
    return Counter(row["node"] for row in rows)


@pytest.mark.parametrize("own_s", [None, 0.5], ids=["without an encoder", "with an encoder"])
def test_failing_workers_lose_no_image(site, tmp_path, own_s):
    sender, first, second = (add_worker(site, seconds, SIZES["camera"]) for seconds in (own_s, 0.5, 0.5))
    old = add_worker(site, 0.5, SIZES["camera"], release=extract_release(PREVIOUS, tmp_path)["PYTHONPATH"])
    sender.wait_for_members(4)
    age(site, [sender, first, second, old])

    assert put_during(site, old, old, lambda: None).total() == COUNT
    assert put_during(site, sender, first, lambda: first.write("seconds", "8"))[old.name] >= COUNT / 5
    first.write("seconds", "0.5")
    put_during(site, sender, old, lambda: old.node.send_signal(signal.SIGSTOP))
    old.node.send_signal(signal.SIGCONT)
    put_during(site, sender, second, lambda: second.stop_node(signal.SIGKILL))


def test_summary_names_who_worked(site):
    sender, _, _ = (add_worker(site, seconds) for seconds in (0.3, 0.3, None))
    battery = add_worker(site, 0.3, "--memory 64MiB --disk 64MiB --accept-bulk never")
    sender.wait_for_members(4)
    output = sender.succeed(f"script -qec 'edgecache put {add_folder(site, 30, PHOTOGRAPHS)}' /dev/null").stdout
    assert "camera-1 (" in output
    assert "camera-2 (" in output
    assert "camera-3" not in output  # It has --no-encoder.
    assert count_encodes([battery]).sum() == 0


def test_window_that_outlasts_the_timeout_fails_no_image(site):
    laptop, server = add_worker(site, None), add_worker(site, 1.5)
    laptop.wait_for_members(2)
    laptop.succeed(f"edgecache put {add_folder(site, 1, PHOTOGRAPHS)}")
    laptop.write("many.py", ENCODE_MANY)
    assert laptop.succeed(f"python many.py {add_folder(site, 12, PHOTOGRAPHS)}").stdout.split() == ["32"] * 12
    assert count_encodes([server]).sum() == 13
