"""What some tests need from the machine. Without it they are skipped, unless `TESTS_REQUIRE` names it.

    TESTS_REQUIRE=browser,extensions make test

CI sets the variable, because a skip there would hide that a whole group of tests no longer runs.
"""

from __future__ import annotations

import os
from typing import NoReturn

import pytest

VARIABLE = "TESTS_REQUIRE"
NAMES = ("browser", "extensions", "history", "hub", "namespaces", "nginx")
SKIP_PREFIX = "Missing prerequisite: "


def list_required() -> list[str]:
    """Return the prerequisites whose absence is an error."""
    names = os.environ.get(VARIABLE, "").replace(",", " ").split()
    for name in names:
        if name not in NAMES:
            raise pytest.UsageError(f"{VARIABLE} names {name}, which is not one of {', '.join(NAMES)}.")
    return names


def report_missing(name: str, reason: str) -> NoReturn:
    """Skip the current test, or fail it if the prerequisite `name` is required."""
    assert name in NAMES
    if name in list_required():
        pytest.fail(_describe_required(name, reason), pytrace=False)
    pytest.skip(SKIP_PREFIX + reason)


def check_installation() -> None:
    """Refuse to run without a required browser or C extension. Their tests decide to skip while they are collected."""
    required = list_required()
    if "browser" in required:
        from tests.browser import CHROMIUM

        if CHROMIUM is None:
            raise pytest.UsageError(_describe_required("browser", "Neither Chromium nor Chrome is installed."))
    if "extensions" in required:
        from edgecache.common.extensions import diagnose_codec
        from edgecache.encoder.native.kernels import NAMES as KERNELS
        from edgecache.encoder.native.kernels import diagnose_kernels

        slow_path = diagnose_codec()
        if slow_path is None and KERNELS == ("numpy",):
            _, slow_path = diagnose_kernels()
        if slow_path is not None:
            raise pytest.UsageError(_describe_required("extensions", str(slow_path)))


def _describe_required(name: str, reason: str) -> str:
    return f"{VARIABLE} requires {name}: {reason}"
