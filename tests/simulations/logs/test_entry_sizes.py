"""Entries are simulated at the sizes that a log or `--model` gives."""

import sys

import numpy as np
import pytest
from edgecache.encoder.presets import PRESETS
from edgecache.node.eviction.policies import POLICIES
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol import shared_memory
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations import cli
from edgecache.simulations.logs.entry_sizes import round_to_classes
from edgecache.simulations.machines import models
from edgecache.simulations.machines.modeled import BodyPool, CompactMemoryStore, SizedFeatureModel
from edgecache.simulations.policies import traces
from edgecache.simulations.replay import fit_to_log, load_requests
from edgecache.simulations.results import measure
from edgecache.simulations.scenario import Scenario, apply_overrides
from edgecache.simulations.world import simulate

HEADER = "time,device,image,encoder,entry_bytes\n"


@pytest.fixture
def replay(tmp_path):
    def fit(rows, header=HEADER, **settings):
        (tmp_path / "log.csv").write_text(header + "".join(f"{row}\n" for row in rows))
        return fit_to_log(apply_overrides(Scenario(), {"workload": str(tmp_path / "log.csv"), **settings}))

    return fit


def two_passes(size):
    return [f"{number},cam,{number % 20}.jpg,mine@1,{size}" for number in range(40)]


@pytest.mark.parametrize(
    ("size", "settings", "hit_rate"),
    [(1728, {}, 0.5), (1728, {"model": "vit-b16"}, 0.5), (100_000, {}, 0.0), (1728, {"model": "100KB"}, 0.0)],
)
def test_hit_rate_follows_the_size(replay, size, settings, hit_rate):
    record = simulate(replay(two_passes(size), memory="1MiB", disk=0, policy="lru", **settings))
    assert measure.summarize_totals(record)["hit_rate"] == hit_rate


def test_peers_exchange_entries_of_different_sizes(replay):
    sizes = (300, 40_000, 900_000)
    rows = [f"{5 * number},cam-{number % 2},{number % 3}.jpg,mine@1,{sizes[number % 3]}" for number in range(6)]
    totals = measure.summarize_totals(simulate(replay(rows)))
    assert totals["hit_rate"] == 0.5
    assert totals["bytes"]["lan"] == pytest.approx(sum(sizes), rel=0.1)


@pytest.mark.parametrize("size", [256, 1728, 2241, 99_908, 3_000_000])
def test_simulated_memory_holds_as_many_entries_as_a_real_one(size):
    capacity = max(1 << 20, 12 * size)
    digests = [number.to_bytes(32, "big") for number in range(capacity // (size + 1000) + 2)]
    model = SizedFeatureModel(dict.fromkeys(digests, size))
    arena = Arena(capacity)
    arena.entry_bytes += shared_memory.ENTRY_BYTES  # As on a node with shared memory, which is the default.
    real = MemoryStore(capacity, POLICIES["lru"](capacity), arena)
    simulated = CompactMemoryStore(capacity, POLICIES["lru"](capacity), BodyPool())
    for digest in digests:
        payload = model.pack(model.placeholder, model.key(digest))
        assert real.put(payload)
        assert simulated.put(payload)
    assert payload.nbytes == pytest.approx(size, rel=0.001)
    assert len(simulated) == pytest.approx(len(real), rel=0.03)


def test_missing_sizes_come_from_the_image_its_encoder_or_the_log(replay):
    rows = ["0,cam,a,x@1,", "1,cam,a,x@1,1000", "2,cam,b,x@1,3000", "3,cam,c,x@1,", "4,cam,a,y@1,10000", "5,cam,a,z@1,"]
    requests = load_requests(replay(rows))
    assert requests.entry_sizes.tolist() == [1000, 3000, 2000, 10_000, 4000]
    assert "1 of 5 entries have no size and get 4,000 bytes" in requests.warnings
    assert "pass --encode-ms" in requests.warnings[-1]


def test_older_log_gets_the_size_and_time_of_its_preset(replay):
    scenario = replay(["0,cam,a,siglip2-base?output=pooled@1~942ddd9c"], header="time,device,image,encoder\n")
    assert (scenario.timed_model, models.get_model(scenario.model).payload_bytes) == ("siglip2-base", 1728)
    assert load_requests(scenario).warnings == []


def test_log_without_its_header_keeps_its_sizes(replay, tmp_path):
    rows = [f"{1797584400 + number}.000,cam,{f'{number}' * 64},x@1,{size}" for number, size in enumerate((500, 900))]
    assert load_requests(replay(rows, header="")).entry_sizes.tolist() == [500, 900]
    assert traces.read(tmp_path / "log.csv").sizes == [500, 900]


def test_sizes_are_bounded_in_number_and_magnitude(replay):
    sizes = np.geomspace(models.ENTRY_BYTES_MIN, models.ENTRY_BYTES_MAX, 5000).astype(np.int64)
    rounded = round_to_classes(sizes)
    assert len(set(rounded)) <= 257
    assert rounded == pytest.approx(sizes, rel=0.05)
    assert rounded.sum() == pytest.approx(sizes.sum(), rel=1e-6)
    requests = load_requests(replay(["0,cam,a,x@1,100000000"]))
    assert requests.entry_sizes.tolist() == [models.ENTRY_BYTES_MAX]
    assert "reduced 1 of the entries to the limit of 64 MiB" in requests.warnings


def test_every_preset_can_be_pooled():
    assert {preset + models.POOLED for preset in PRESETS} == set(models.POOLED_MODELS)


@pytest.mark.parametrize(
    ("row", "settings", "message"),
    [
        ("0,cam,a,x@1,-5", {}, "line 2: entry_bytes '-5' is not an integer"),
        ("0,cam,a,x@1,2000000", {"memory": "1MiB"}, "too small: one entry needs"),
        ("0,cam,a,x@1,500", {"model": "100B"}, "from 256B to 64MiB"),
        ("0,cam,a,x@1,500", {"model": "2x"}, "or an entry size such as 2KiB"),
    ],
)
def test_impossible_size_is_explained(replay, row, settings, message):
    with pytest.raises(InvalidValue, match=message):
        replay([row], **settings)


def test_terminal_shows_the_verdict_first_within_100_columns(replay, capsys, monkeypatch):
    scenario = replay(["0,cam,a,x@1,1728", "3601,cam,a,x@1,1728"])
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert cli.main(["cluster", "--workload", scenario.workload, "--jobs", "1", "--quiet"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "The log is too short for a verdict: it gave 2 of the 1,000 requests needed."
    assert "1.73 KB per entry" in lines[lines.index("") + 1]
    assert max(map(len, lines)) <= 100
