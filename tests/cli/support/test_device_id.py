"""A device keeps its ID, and a clone gets another."""

import shutil

import pytest
from edgecache.cli.support import device_id
from edgecache.common.hardware import HardwareFingerprint


@pytest.fixture
def claim(tmp_path, monkeypatch):
    def call(home="home", **marks):
        monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / home))
        monkeypatch.setattr(device_id, "read_hardware_fingerprint", lambda: HardwareFingerprint(**marks))
        return device_id.claim_device_id()

    return call


def test_each_machine_that_sees_a_disk_has_its_own_id(claim, monkeypatch):
    monkeypatch.setattr(device_id, "DEVICES_MAX", 2)
    first, clone = claim(cards=("a",)), claim(cards=("b",))
    assert first != clone
    assert (claim(cards=("a", "usb")), claim(cards=("b",))) == (first, clone)
    assert len({first, clone, claim(cards=("c",)), claim(cards=("a",))}) == 4


def test_board_that_invents_its_address_keeps_the_newest_id_that_0_4_0_gave_it(claim):
    ids = [claim(serials=("board",), cards=(address,)) for address in "ab"]
    assert ids[0] != ids[1] == claim(serials=("board",), cards=("c",), invented=("c",))
    assert claim(serials=("board",), cards=("d",), invented=("d",)) == ids[1]


def test_new_id_without_a_serial_number_comes_with_advice(claim, caplog):
    first = claim(cards=("a",), invented=("a",))
    assert not caplog.text
    assert claim(cards=("b",), invented=("b",)) != first
    assert "set a fixed address" in caplog.text


def test_recreated_container_keeps_its_id_unless_its_volume_is_a_copy(claim, tmp_path):
    first = claim(virtual=("a",))
    shutil.copytree(tmp_path / "home", tmp_path / "copy")
    assert claim(virtual=("b",)) == first != claim("copy", virtual=("c",))


def test_damaged_file_is_replaced_and_an_unwritable_one_gives_no_id(claim, tmp_path, caplog):
    first = claim()
    (tmp_path / "home/edgecache/devices.json").write_text("[{")
    assert claim() not in ("", first)
    (tmp_path / "file").touch()
    assert (claim("file"), "XDG_DATA_HOME" in caplog.text) == ("", True)
