"""Tests for detecting reconnects and resumes from suspend."""

from __future__ import annotations

from pathlib import Path

import pytest
from edgecache.common.discovery import link_monitor
from edgecache.common.discovery.link_monitor import LinkMonitor


def test_reconnect_is_reported_once(tmp_path: Path) -> None:
    links = LinkMonitor(tmp_path)
    (tmp_path / "eth0").mkdir()

    def link(*, is_up: bool, changes: int) -> bool:
        (tmp_path / "eth0" / "carrier").write_text(f"{int(is_up)}\n")
        (tmp_path / "eth0" / "carrier_changes").write_text(f"{changes}\n")
        return links.poll_reconnected("eth0")

    assert not link(is_up=True, changes=4)
    assert not link(is_up=True, changes=4)
    assert not link(is_up=False, changes=5)
    assert link(is_up=True, changes=6)
    assert not link(is_up=True, changes=6)
    assert not links.poll_reconnected("wlan0")


def test_resume_from_suspend_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    slept_s = 100.0
    monkeypatch.setattr(link_monitor.system, "total_suspend_s", lambda: slept_s)
    links = LinkMonitor()
    assert not links.poll_resumed()
    slept_s = 4000.0
    assert links.poll_resumed()
    assert not links.poll_resumed()
