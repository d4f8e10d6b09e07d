"""When a fetch is repeated at the next holder."""

import pytest
from edgecache.common.network.fetch_meter import Flow
from edgecache.node.peers.hedging import Progress, decide_hedge

START = Progress(began_at=0.0, advanced_at=0.0, received_bytes=0)
USUAL = {"late_s": 0.02, "next_s": 0.08, "next_bytes_per_s": 1e6}


def sent(nbytes, at, *, is_sending=True, **changes):
    return Flow(received_bytes=nbytes, moved_at=at, is_sending=is_sending, **changes)


CASES = {
    "silence gets the next holder's time": (0.03, Flow(), {}, 0.07),
    "silence gets no more": (0.1, Flow(), {}, 0),
    "a distant holder gets its own time": (0.1, Flow(), {"late_s": 0.3}, 0.2),
    "a busy alternative is not worth asking": (0.1, Flow(), {"next_s": 0.8}, 0.9),
    "a steady transfer has no limit": (9, sent(9_000_000, 9), {}, 0.1),
    "a severalfold slowdown is progress": (0.1, sent(15_000, 0.1), {}, 0.1),
    "a trickle is no progress": (0.1, sent(5000, 0.1), {}, 0),
    "a trickle on a channel that slows both is progress": (0.1, sent(5000, 0.1), {"next_bytes_per_s": 1e5}, 0.1),
    "a stall counts from the last byte": (0.1, sent(60_000, 0.06), {}, 0.06),
    "a stall ends the wait": (0.16, sent(60_000, 0.06), {}, 0),
    "even a fast link may pause between bursts": (0.03, sent(60_000, 0.01), {"next_s": 0.001}, 0.03),
    "a fast link may not be silent for that long": (0.02, Flow(), {"next_s": 0.001}, 0),
    "pings are no progress": (0.1, Flow(received_bytes=100), {"next_bytes_per_s": 1}, 0),
    "earlier responses are progress": (0.1, sent(90_000, 0.1, is_sending=False, answered_up_to=-1), {}, 0.1),
    "later responses are no progress": (0.1, sent(90_000, 0.1, is_sending=False, answered_up_to=0.01), {}, 0),
    "a large response may be overtaken": (0.1, sent(90_000, 0.1, answered_up_to=0.01), {}, 0.1),
    "a timer that fires early is not set again": (0.0995, Flow(), {}, 0),
}


@pytest.mark.parametrize(("now", "flow", "changes", "wait_s"), CASES.values(), ids=CASES)
def test_wait_before_the_next_holder(now, flow, changes, wait_s):
    assert decide_hedge(now, START, flow, **USUAL | changes)[0] == pytest.approx(wait_s)


def test_fast_start_does_not_excuse_a_later_trickle():
    _, progress = decide_hedge(1.0, START, sent(1_000_000, 1.0), **USUAL)
    assert decide_hedge(1.1, progress, sent(1_005_000, 1.1), **USUAL)[0] == 0
