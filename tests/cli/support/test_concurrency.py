"""Tests for bounded concurrency and retries."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
from edgecache.cli.support.concurrency import SETTLING_S, RetryPolicy
from edgecache.cli.support.model_wait import find_loading
from edgecache.client.errors import ModelStalled, NoNodeAnswers, Refused
from edgecache.protocol.phases import Phase, describe_phase
from edgecache.simulations.machines.virtual_time import in_virtual_time

if TYPE_CHECKING:
    from edgecache import Client


class StubClient:
    """Returns or raises the given outcomes in order. `is_alive` decides whether its node responds to a probe."""

    def __init__(self, *outcomes: str | Exception, is_alive: bool = True) -> None:
        self.outcomes = list(outcomes)
        self.is_alive = is_alive
        self.timeout_s, self.encoder, self.members = 30.0, None, []

    async def request(self) -> str:
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def cluster(self) -> None:
        if not self.is_alive:
            raise NoNodeAnswers("dead")

    async def fleet(self):
        await self.cluster()
        return {"node": {"id": "own"}, "members": self.members}


@pytest.fixture
def retrying(monkeypatch: pytest.MonkeyPatch) -> tuple[Callable[[StubClient], RetryPolicy], list[float]]:
    """Return a factory of retry policies and a list that records their pauses, which take no time."""
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    fake = SimpleNamespace(**vars(asyncio) | {"sleep": sleep})
    monkeypatch.setattr("edgecache.cli.support.concurrency.asyncio", fake)

    def create_policy(node: StubClient) -> RetryPolicy:
        client: Client = node  # type: ignore[assignment]
        return RetryPolicy(client)

    return create_policy, pauses


async def test_busy_node_is_retried_after_the_requested_delay(
    retrying: tuple[Callable[[StubClient], RetryPolicy], list[float]],
) -> None:
    create_policy, pauses = retrying
    node = StubClient(Refused(503, "its process ended", 2.0), Refused(429, "no capacity", 1.0), "features")
    assert await create_policy(node).run(node.request) == "features"
    assert pauses == [2.0, 1.0]
    node = StubClient(*[Refused(503, "its process ended", 2.0)] * 3, "too late")
    with pytest.raises(Refused, match="its process ended"):
        await create_policy(node).run(node.request)
    assert node.outcomes == ["too late"]


@pytest.mark.parametrize("refusal", [Refused(422, "no image"), Refused(503, "no encoder here", 60.0)])
async def test_permanent_refusal_is_not_retried(
    retrying: tuple[Callable[[StubClient], RetryPolicy], list[float]], refusal: Refused
) -> None:
    create_policy, pauses = retrying
    node = StubClient(refusal)
    with pytest.raises(Refused):
        await create_policy(node).run(node.request)
    assert pauses == []


async def test_timeout_on_a_live_node_is_retried(
    retrying: tuple[Callable[[StubClient], RetryPolicy], list[float]],
) -> None:
    create_policy, _ = retrying
    late = NoNodeAnswers("no answer within 30 s")
    assert await create_policy(node := StubClient(late, "features")).run(node.request) == "features"
    node = StubClient(late, late, late)
    with pytest.raises(Refused, match=r"no answer within 30 s \(504\)"):
        await create_policy(node).run(node.request)
    node = StubClient(late, is_alive=False)
    with pytest.raises(NoNodeAnswers, match="30 s"):
        await create_policy(node).run(node.request)


def now():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("error", [NoNodeAnswers("refused"), Refused(503, "nobody runs it", 60.0)])
@in_virtual_time
async def test_command_with_results_waits_one_timeout_for_a_node_that_is_away(error, capsys):
    node = StubClient("first", *[error] * 20, "second", *[error] * 99, is_alive=isinstance(error, Refused))
    node.members = [{"id": "server", "requests": None}]
    policy = RetryPolicy(node)
    assert [await policy.run(node.request) for _ in range(2)] == ["first", "second"]
    started = now()
    for _ in range(3):
        with pytest.raises(type(error)):
            await policy.run(node.request)
    assert now() - started == pytest.approx(node.timeout_s, abs=1)
    assert capsys.readouterr().err.count("waiting up to 30 s") == 2


@in_virtual_time
async def test_refusal_is_repeated_only_briefly_while_every_member_is_there(capsys):
    refusal = Refused(503, "nobody runs it", 60.0)
    node = StubClient("first", refusal, refusal, "second", *[refusal] * 99)
    policy = RetryPolicy(node)
    assert [await policy.run(node.request) for _ in range(2)] == ["first", "second"]
    started = now()
    for _ in range(3):
        with pytest.raises(Refused):
            await policy.run(node.request)
    assert (now() - started, capsys.readouterr().err) == (pytest.approx(SETTLING_S), "")


@pytest.mark.parametrize(("name", "waits"), [("colors", True), ("known", True), ("colrs", False), (None, False)])
def test_model_without_a_name_yet_is_awaited_only_if_it_is_probably_the_one(name, waits):
    states = [{"encoder": "module:colors:Colors", "is_default": False, "is_identified": False}]
    states[0] |= describe_phase(Phase.LOADING)
    members = [{"id": "own", "name": "server", "encoder_states": states}]
    assert (
        find_loading({"node": {"id": "own"}, "members": members, "encoders": ["known@1"]}, name) is not None
    ) == waits


class LoadingNode(StubClient):
    """Requests time out until `state_at(seconds)` returns "ready"."""

    def __init__(self, state_at, runner="own"):
        super().__init__()
        self._state_at, self._runner, self._started = state_at, runner, now()
        self.issues = []

    @property
    def state(self):
        return self._state_at(now() - self._started)

    async def fleet(self):
        states = [{"encoder": "dinov2-small", "state": self.state, "is_default": True, "is_identified": True}]
        states[0]["phase"] = self.state.partition(",")[0]
        members = [{"id": self._runner, "name": "server", "encoder_states": states}]
        return {"node": {"id": "own"}, "members": members, "issues": self.issues}

    async def request(self):
        for _ in range(0, int(self.timeout_s), 5):
            if self.state == "ready":
                return "features"
            await asyncio.sleep(5)
        raise NoNodeAnswers("did not respond within 30.0 s")


@pytest.mark.slow
@pytest.mark.parametrize("runner", ["own", "member"])
@in_virtual_time
async def test_command_waits_for_as_long_as_a_model_advances(runner, capsys):
    def state_at(seconds):
        return (
            f"downloading, {seconds // 40:.0f} of 88 MB" if seconds < 3520 else "loading" if seconds < 4000 else "ready"
        )

    node = LoadingNode(state_at, runner)
    policy = RetryPolicy(node)
    assert await asyncio.gather(*(policy.run(node.request) for _ in range(8))) == ["features"] * 8
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == "edgecache: waiting for dinov2-small on server: downloading, 0 of 88 MB"
    assert (len(lines), lines[-1]) == (89, "edgecache: waiting for dinov2-small on server: loading")


@pytest.mark.parametrize(("state", "limit_s"), [("downloading, 3 of 88 MB", 90), ("loading", 600)])
@in_virtual_time
async def test_stalled_model_ends_the_command_with_its_state(state, limit_s):
    node, started = LoadingNode(lambda _: state), now()
    with pytest.raises(ModelStalled, match=f"dinov2-small on server: {state}, with no progress"):
        await RetryPolicy(node).run(node.request)
    assert limit_s <= now() - started <= limit_s + 31


@in_virtual_time
async def test_download_that_keeps_starting_over_does_not_advance():
    node, started = LoadingNode(lambda seconds: "loading" if seconds % 20 < 5 else "downloading, 0 of 88 MB"), now()
    node.issues = [{"node": "server", "component": "encoder", "code": "load_failed", "cause": "HTTP 503"}]
    with pytest.raises(ModelStalled, match="Its last attempt failed: HTTP 503"):
        await RetryPolicy(node).run(node.request)
    assert now() - started < 180


@in_virtual_time
async def test_name_that_is_unknown_until_a_member_has_loaded_it_is_awaited():
    node = LoadingNode(lambda seconds: "loading" if seconds < 16 else "ready", "member")

    async def request():
        if node.state != "ready":
            raise Refused(404, "this node does not know this encoder")
        return "features"

    assert await RetryPolicy(node).run(request) == "features"


@in_virtual_time
async def test_request_for_another_model_does_not_wait(capsys):
    node = LoadingNode(lambda _: "loading")
    node.encoder = "dinov2-smal"
    with pytest.raises(Refused, match="did not respond"):
        await RetryPolicy(node).run(node.request)
    assert capsys.readouterr().err == ""
