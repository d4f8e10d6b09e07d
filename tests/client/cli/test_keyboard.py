"""Tests for unbuffered keyboard input."""

from __future__ import annotations

import os
import pty
import sys
import termios

import pytest
from edgecache.client.cli.keyboard import capture_keys


@pytest.mark.parametrize("is_in_background", [False, True])
async def test_keys_are_captured_without_enter_only_in_the_foreground(
    is_in_background: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = pty.openpty()
    before = termios.tcgetattr(there)
    monkeypatch.setattr(os, "tcgetpgrp", lambda _terminal: os.getpgrp() + is_in_background)
    with os.fdopen(there) as terminal:
        monkeypatch.setattr(sys, "stdin", terminal)
        with capture_keys() as pressed:
            assert (termios.tcgetattr(there) == before) is is_in_background
            if not is_in_background:
                os.write(here, b"q")
                assert await pressed.get() == "q"
        assert termios.tcgetattr(there) == before
    os.close(here)
