"""Which weights a device reports as replaced, after a series of restarts."""

import pytest
from edgecache.node.validity.versions.version_store import HISTORY_FILE, VersionStore
from edgecache.node.validity.versions.weight_history import (
    HISTORY_NAMES_MAX,
    LAST_LOAD_BYTES_MAX,
    LAST_LOADS_MAX,
    LastLoad,
)
from edgecache.protocol.messages import PREDECESSOR, SUCCESSOR

from tests.factories import new_versions
from tests.node.validity.versions.helpers import weights

WEIGHTS = {"a": weights(1), "b": weights(2), "c": weights(3), "x": weights(4, name="door")}


async def boot(directory, default, *secondary):
    store, versions = VersionStore(directory / "versions.json"), new_versions()
    store.restore(versions)
    versions.registry.set_local(default, (1, 4))
    assert await store.save(versions)
    versions.registry.set_secondary(dict.fromkeys(secondary, (1, 4)))
    assert await store.save(versions)
    return versions


def find_replacement(versions):
    letters = {versions.registry.history.survey_flags(each.digest): letter for letter, each in WEIGHTS.items()}
    return letters.get(PREDECESSOR, "") + letters.get(SUCCESSOR, "")


@pytest.mark.parametrize(
    ("boots", "replacement"),
    [
        ("a", ""),
        ("a b", "ab"),
        ("a b b", "ab"),
        ("a b c", "bc"),
        ("a b a", "ba"),
        ("a b x", ""),
        ("a x b", "ab"),
        ("ac bc cb", "ab"),
        ("a ba", ""),
        ("a b ba", ""),
        ("ac b", ""),
    ],
)
async def test_only_a_direct_replacement_is_reported(tmp_path, boots, replacement):
    for letters in boots.split():
        versions = await boot(tmp_path, *map(WEIGHTS.get, letters))
    assert find_replacement(versions) == replacement


async def test_load_of_refused_weights_counts(tmp_path):
    versions = await boot(tmp_path, WEIGHTS["b"])
    versions.registry.register(WEIGHTS["a"])
    versions.table.accept_only(WEIGHTS["b"], 1)
    await VersionStore(tmp_path / "versions.json").save(versions)
    versions = await boot(tmp_path, WEIGHTS["a"])
    assert not versions.table.is_current(WEIGHTS["a"])
    assert find_replacement(versions) == "ba"


@pytest.mark.parametrize(("others", "replacement"), [(HISTORY_NAMES_MAX - 1, "ab"), (HISTORY_NAMES_MAX, "")])
async def test_full_history_forgets_the_oldest_name(tmp_path, others, replacement):
    await boot(tmp_path, WEIGHTS["a"])
    await boot(tmp_path, *(weights(1, name=f"{number:0200}") for number in range(others)))
    assert find_replacement(await boot(tmp_path, WEIGHTS["b"])) == replacement


async def test_damaged_file_is_no_history(tmp_path):
    await boot(tmp_path, WEIGHTS["a"])
    (tmp_path / HISTORY_FILE).write_text('{"shelf": {"loaded": 1}}')
    assert find_replacement(await boot(tmp_path, WEIGHTS["b"])) == ""


@pytest.mark.parametrize(
    ("snapshot_bytes", "is_kept"), [(LAST_LOAD_BYTES_MAX - 500, True), (10 * LAST_LOAD_BYTES_MAX, False)]
)
async def test_last_loads_never_outgrow_the_file(tmp_path, snapshot_bytes, is_kept):
    versions = new_versions()
    specs = [f"onnx:{number}.onnx" for number in range(10 * LAST_LOADS_MAX)]
    for spec in specs:
        load = LastLoad(spec, spec.ljust(200, "x"), "local", bytes(32), "1.0.0", "x" * snapshot_bytes, False)
        versions.registry.record_load(load, specs)
    assert await VersionStore(tmp_path / "versions.json").save(versions)
    history = (await boot(tmp_path, WEIGHTS["a"])).registry.history
    loads = list(filter(None, map(history.find_last_load, specs)))
    assert [load.spec for load in loads] == specs[-LAST_LOADS_MAX:]
    assert {bool(load.snapshot) for load in loads} == {is_kept}
