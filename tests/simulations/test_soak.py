"""The randomized soak test and the `edgecache-sim soak` command."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from edgecache.node.lookup.lookup import Lookup
from edgecache.simulations import cli, soak
from edgecache.simulations.world import InvariantViolation


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    ours = logging.getLogger("edgecache")
    level = ours.level
    ours.setLevel(logging.CRITICAL)
    yield
    ours.setLevel(level)


@pytest.mark.parametrize("seed", range(12))
def test_soak_violates_no_invariant(seed: int) -> None:
    happened = soak.soak(seed, minutes=0.6)
    assert happened["get"] > 100
    assert len(happened) > 7


def test_soak_is_deterministic() -> None:
    assert soak.soak(3, 0.5) == soak.soak(3, 0.5)


def test_wrong_features_are_reported_with_seed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    right = Lookup.get
    first: list[Any] = []

    async def wrong(self: Lookup, *arguments: Any, **named: Any) -> Any:
        found = await right(self, *arguments, **named)
        first.append(found)
        return first[0] if found is not None else None

    monkeypatch.setattr(Lookup, "get", wrong)
    assert cli.main(["soak", "--seeds", "3", "--first", "11", "--minutes", "0.2", "--quiet"]) == 1
    assert "invariant violated: " in (shown := capsys.readouterr().err)
    assert "(seed 11)" in shown


def test_hung_call_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(soak, "DEADLINE_S", 0.02)  # less than an encode takes
    with pytest.raises(InvariantViolation, match=r"did not finish get within 0\.02 s"):
        soak.soak(1, 0.2)


def test_the_command_prints_the_events(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert cli.main(["soak", "--seeds", "1", "--minutes", "0.2", "--quiet"]) == 0
    assert "1 seeds of 0.2 virtual minutes, no invariant violated: " in capsys.readouterr().out
    assert cli.main(["soak", "--seeds", "0"]) == 2
