"""A missing prerequisite skips its tests with the reason, and is an error where `TESTS_REQUIRE` names it."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from edgecache.encoder.native import kernels

from tests import browser, prerequisites

ROOT = Path(__file__).parents[1]


@pytest.mark.parametrize(
    ("required", "outcome"),
    [("", pytest.skip.Exception), ("hub", pytest.skip.Exception), ("hub,namespaces", pytest.fail.Exception)],
)
def test_only_a_required_prerequisite_fails_its_tests(monkeypatch, required, outcome):
    monkeypatch.setenv("TESTS_REQUIRE", required)
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception), match="Run as root") as raised:
        prerequisites.report_missing("namespaces", "Run as root.")
    assert raised.type is outcome


@pytest.mark.parametrize(
    ("required", "message"),
    [("browser", "Neither Chromium nor"), ("extensions", "EDGECACHE_NATIVE=0"), ("browsers", "not one of browser,")],
)
def test_run_does_not_start_without_what_it_requires(monkeypatch, required, message):
    monkeypatch.setattr(browser, "CHROMIUM", None)
    monkeypatch.setattr(kernels, "NAMES", ("numpy",))
    monkeypatch.setenv("EDGECACHE_NATIVE", "0")
    monkeypatch.setenv("TESTS_REQUIRE", "")
    prerequisites.check_installation()
    monkeypatch.setenv("TESTS_REQUIRE", required)
    with pytest.raises(pytest.UsageError, match=message):
        prerequisites.check_installation()


def test_workflows_require_known_prerequisites():
    workflows = "".join(path.read_text() for path in (ROOT / ".github/workflows").iterdir())
    required = ",".join(re.findall(r"(?:TESTS_REQUIRE|require): ([a-z,]+)$", workflows, re.M))
    assert set(required.split(",")) == set(prerequisites.NAMES)


@pytest.mark.soak
@pytest.mark.parametrize(("required", "status", "summary"), [("", 0, "1 skipped"), ("hub", 1, "1 error")])
def test_run_without_the_hub_says_why(tmp_path, required, status, summary):
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path), "TESTS_REQUIRE": required}
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "tests/system/test_tutorial.py"]
    result = subprocess.run(command, cwd=ROOT, env=os.environ | offline, capture_output=True, text=True, check=False)
    assert (result.returncode, summary in result.stdout) == (status, True), result.stdout
    assert "edgecache-encoder download dinov2-small" in result.stdout
