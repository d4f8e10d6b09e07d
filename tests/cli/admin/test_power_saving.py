"""What the doctor makes of the output of `iw`."""

import re

import pytest
from edgecache.cli.admin import power_saving
from edgecache.cli.support.formatting import format_checks
from edgecache.common.columns import wrap_lines
from edgecache.common.discovery.interfaces import InterfaceAddress

INTERFACES = [
    InterfaceAddress("eth0", 2, "192.0.2.1", 24),
    InterfaceAddress("wlan0", 3, "192.0.2.2", 24),
    InterfaceAddress("wlan0", 3, "192.0.2.3", 24),
]


@pytest.fixture
def check_with(tmp_path, monkeypatch):
    def check(script):
        iw = tmp_path / "iw"
        iw.write_text(f'#!/bin/sh\n[ "$*" = "dev wlan0 get power_save" ] || exit 237\n{script}\n')
        iw.chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
        return power_saving.check_power_saving(INTERFACES)

    return check


@pytest.mark.parametrize("output", ["Power save: on", "Power save: on, timeout 100 ms"])
async def test_power_saving_gets_advice_but_is_no_fault(check_with, monkeypatch, output):
    (check,) = await check_with(f"echo {output}")
    assert check.ok is None
    assert "sudo iw dev wlan0 set power_save off" in check.hint
    monkeypatch.setenv("COLUMNS", "100")
    pasted = wrap_lines(format_checks([check], as_json=False))[-1].strip()
    assert re.fullmatch(r"printf '.*wifi\.powersave=2.*' \| sudo tee /\S+\.conf", pasted)


async def test_radio_that_stays_awake_passes(check_with):
    (check,) = await check_with("echo Power save: off")
    assert (check.ok, check.detail, check.hint) == (True, "off", "")


@pytest.mark.parametrize("script", ["", "exit 161", r"printf '\377'", "echo Power save: only", "exec sleep 60"])
async def test_unreadable_setting_is_not_mentioned(check_with, monkeypatch, script):
    monkeypatch.setattr(power_saving, "IW_TIMEOUT_S", 0.1)
    assert await check_with(script) == []


async def test_device_without_iw_gets_no_check(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    assert await power_saving.check_power_saving(INTERFACES) == []
