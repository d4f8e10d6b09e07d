"""A week of a researcher's work with `cached` alone: edit the function, outgrow the budget, continue in a container.

After each step, the results come from the current code and from the cache, or else one warning says what to change.
"""

from __future__ import annotations

import json
import re

import pytest

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]

PROGRAM = """
import json, sys
import edgecache, numpy

@edgecache.cached(name="my-model", version="{version}")
def embed(number):
    return numpy.random.default_rng(number).standard_normal({width}, "float32")  # {comment}

widths = {{len(embed(number)) for number in range(int(sys.argv[1]))}}
print(json.dumps([embed.cache_info().hits, *widths]))
"""
OLD_WIDTH, WIDTH = 60_000, 50_000
SAMPLE, DATA_SET = 40, 250
BUDGET_MIB = 32


def run(device, count, variables=""):
    """Return the number of hits, the width of the results and the warnings."""
    done = device.succeed(f"env {variables} python embed.py {count}")
    ignored = "Started a private", "more than it saves"
    warnings = [line for line in done.stderr.splitlines() if not any(text in line for text in ignored)]
    return *json.loads(done.stdout), warnings


@pytest.fixture
def devices(site):
    laptop, container = site.add("laptop"), site.add("container")
    container.environment["HOME"] = str(laptop.home)
    (container.home / "embed.py").symlink_to(laptop.home / "embed.py")
    yield laptop, container
    for device in site.devices:
        device.run("edgecache stop")


def test_week_of_edits_a_growing_data_set_and_a_new_container(devices):
    laptop, container = devices

    # Monday: a sample is cached, and a comment changes nothing.
    laptop.write("embed.py", PROGRAM.format(version=1, width=OLD_WIDTH, comment="First try"))
    assert run(laptop, SAMPLE, f"EDGECACHE_DISK={BUDGET_MIB}MiB EDGECACHE_MEMORY=16MiB") == (0, OLD_WIDTH, [])
    laptop.write("embed.py", PROGRAM.format(version=1, width=OLD_WIDTH, comment="It works"))
    assert run(laptop, SAMPLE) == (SAMPLE, OLD_WIDTH, [])

    # Tuesday: the function is edited. Its results are fresh, and a new version ends the warning.
    laptop.write("embed.py", PROGRAM.format(version=1, width=WIDTH, comment="Smaller"))
    hits, width, [warning] = run(laptop, SAMPLE)
    assert (hits, width, "the code of the function" in warning) == (0, WIDTH, True)
    laptop.write("embed.py", PROGRAM.format(version=2, width=WIDTH, comment="Smaller"))
    assert run(laptop, SAMPLE) == (0, WIDTH, [])

    # Wednesday: the whole data set does not fit, and every epoch still hits most of what does. The sample has been
    # reused, so the disk takes it for a catalog. When it first returns, each of its entries may displace another.
    run(laptop, DATA_SET)
    for displaced in SAMPLE, 0, 0, 0:
        hits, width, [warning] = run(laptop, DATA_SET)
        assert hits >= 0.8 * BUDGET_MIB * 1024**2 / (4 * WIDTH) - displaced
        assert f"full at {BUDGET_MIB} MiB" in warning

    # Thursday: the warning's setting applies to the running node, and is remembered by the next one.
    [setting] = re.findall(r"EDGECACHE_DISK=\w+", warning)
    assert run(laptop, DATA_SET, setting)[2] == []
    laptop.succeed("edgecache stop")
    laptop.succeed("edgecache status")
    assert run(laptop, DATA_SET) == (DATA_SET, WIDTH, [])
    laptop.succeed("edgecache stop")

    # Friday: a container mounts the home directory, finds the results and can delete them.
    assert run(container, DATA_SET) == (DATA_SET, WIDTH, [])
    container.succeed("edgecache clear --encoder function:my-model --yes")
    container.succeed("edgecache stop")
    assert run(laptop, SAMPLE) == (0, WIDTH, [])
    assert len(list(laptop.home.glob(".local/share/edgecache/node-*"))) == 1
