"""Which node a request goes to, without any I/O."""

import pytest
from edgecache.client.transports.node_selector import COOLDOWN_S, NODES_MAX, NodeSelector

OWN, FIRST, SECOND = "http://own:1", "http://first:1", "http://second:1"


@pytest.fixture
def nodes():
    nodes = NodeSelector(OWN, "http://local:1", connect_timeout_s=1.0)
    nodes.adopt_members(OWN, [FIRST, SECOND])
    return nodes


@pytest.mark.parametrize("waited_s", [1.0, 0.5])
def test_hung_node_is_a_last_resort_for_a_time_that_grows_with_the_wait(nodes, waited_s):
    nodes.record_hang(OWN, 0.0, waited_s)
    assert nodes.choose(COOLDOWN_S * waited_s - 0.1) == ([FIRST, SECOND], [OWN], [OWN])
    assert nodes.choose(COOLDOWN_S * waited_s) == ([OWN, FIRST, SECOND], [], [])


def test_client_leaves_its_own_node_after_a_failure_but_not_after_a_refusal(nodes):
    nodes.record_refusal(OWN, 1.5)
    assert not nodes.record_success(SECOND, started_at=1.0)
    assert nodes.is_current(OWN)
    assert nodes.record_success(SECOND, started_at=2.0)
    assert nodes.urls == (SECOND, OWN, FIRST)


def test_client_returns_only_after_consecutive_probes(nodes):
    nodes.record_success(FIRST, started_at=0.0)
    assert not nodes.record_answered_probe(1.0)
    nodes.record_failed_probe()
    assert not nodes.record_answered_probe(3.0)
    assert nodes.record_answered_probe(4.0)


def test_known_nodes_are_bounded(nodes):
    nodes.adopt_members(OWN, [f"http://member-{number}:1" for number in range(2 * NODES_MAX)])
    assert (len(nodes.urls), nodes.urls[0]) == (NODES_MAX, OWN)
