"""Node IDs split a name only where they cannot be one device."""

from __future__ import annotations

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.logs.log_devices import IDS_PER_NAME_MAX
from edgecache.simulations.workloads.log import read_log

HEADERS = {"new": "time,device,digest,encoder,entry_bytes,node_id", "old": "time,device,digest,encoder,entry_bytes"}


def read(directory, words):
    """Read a log in which each word is a header, "time,ID", or the time of a row from an earlier release."""
    lines = []
    for word in words.split():
        time, *node_id = word.split(",")
        lines.append(HEADERS.get(word) or ",".join([time, "pi", "f" * 64, "m@1", "500", *node_id]))
    (directory / "log.csv").write_text("\n".join(lines))
    return read_log(directory / "log.csv")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        pytest.param("new 1,a 2,b 3,a", "a b a", id="overlap"),
        pytest.param("new 1,a new 2,b", "a b", id="concatenated"),
        pytest.param("new 1,a 2,b 3,c", "pi pi pi", id="reinstalled"),
        pytest.param("new 3,b 2,a 1,a", "pi pi pi", id="newest first"),
        pytest.param("new 1,a new 2,a 3,b", "pi pi pi", id="rotated"),
        pytest.param("new 1,a 4,c new 2,b 3,d", "a b b a", id="both reinstalled"),
        pytest.param("old 1 new 2, 3,a new 4,b", "a a a b", id="upgraded"),
        pytest.param("old 1 old 2", "pi pi", id="earlier release"),
        pytest.param("1 2,a 3,b 4,a 5", "a a b a a", id="no header"),
        pytest.param("old 1 2,a 3,b 4,a", "a a b a", id="only the old header"),
    ],
)
def test_rows_are_assigned_to_devices(tmp_path, words, expected):
    log = read(tmp_path, words)
    assert [log.device_name(device).removeprefix("pi ") for device in log.devices] == expected.split()
    assert log.entry_sizes.tolist() == [500]


def test_ids_of_one_name_are_bounded(tmp_path):
    with pytest.raises(InvalidValue, match="line 4097: device 'pi' has more than 4,096 node IDs"):
        read(tmp_path, " ".join(f"1,{n}" for n in range(IDS_PER_NAME_MAX + 1)))


def test_invisible_differences_in_a_name_make_no_new_device(tmp_path):
    names = "till 1", "till\u00a01", "\u200btill\u202f1 ", "till 2"
    rows = [f"{time},{name},a.jpg\n" for time, name in enumerate(names)]
    (tmp_path / "log.csv").write_text("time,device,image\n" + "".join(rows), encoding="utf-8")
    log = read_log(tmp_path / "log.csv")
    assert log.device_names == ["till 1", "till 2"]
    assert log.devices.tolist() == [0, 0, 0, 1]
