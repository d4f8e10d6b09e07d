"""Tests for unbuffered keyboard input."""

from __future__ import annotations

import os
import pty
import sys
import termios

import pytest
from edgecache.cli.admin.keyboard import capture_keys


@pytest.mark.parametrize("is_in_background", [False, True])
async def test_keys_are_captured_without_enter_only_in_the_foreground(
    is_in_background: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller, device = pty.openpty()
    before = termios.tcgetattr(device)
    monkeypatch.setattr(os, "tcgetpgrp", lambda _terminal: os.getpgrp() + is_in_background)
    with os.fdopen(device) as terminal:
        monkeypatch.setattr(sys, "stdin", terminal)
        with capture_keys() as pressed:
            assert (termios.tcgetattr(device) == before) is is_in_background
            if not is_in_background:
                os.write(controller, b"q")
                assert await pressed.get() == "q"
        assert termios.tcgetattr(device) == before
    os.close(controller)
