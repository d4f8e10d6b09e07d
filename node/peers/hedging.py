"""Decides when a late fetch is repeated at the next holder. No I/O.

Hedging (Dean and Barroso, "The Tail at Scale", CACM 2013) helps if the fault lies with the holder. If it lies with a
shared channel, a second transfer only slows the first. A holder is therefore judged against its alternative, which a
busy channel slows just as much.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from ...common.network.fetch_meter import Flow

# A fetch advances if it reaches this fraction of the next holder's speed. An idle holder's speed dates from before any
# slowdown of the channel, so the fraction allows for a severalfold one, and for TCP's slow start.
SPEED_FRACTION_MIN = 0.1
USUAL_TIME_MARGIN = 1.25  # Half of all fetches take longer than the usual time.
PAUSE_S = 0.05  # Even a healthy transfer arrives in bursts.
TIMER_RESOLUTION_S = 0.001


class Progress(NamedTuple):
    """When a fetch began and last advanced enough, and how much its connection had received by the latter."""

    began_at: float
    advanced_at: float
    received_bytes: int


def decide_hedge(
    now: float, progress: Progress, flow: Flow, *, late_s: float, next_s: float, next_bytes_per_s: float
) -> tuple[float, Progress]:
    """Return how long to wait before deciding again, or 0 to ask the next holder now, and the new `progress`.

    A fetch may make too little progress for as long as the next holder would need (`next_s`), and at least until it is
    late by the standard of its own holder (`late_s`). Everything in that holder's `flow` counts, because the fetch may
    be queued behind it, unless the holder has passed the fetch over, as it does while its disk hangs.
    """
    patience_s = max(late_s, USUAL_TIME_MARGIN * next_s)
    is_passed_over = flow.answered_up_to > progress.began_at and not flow.is_sending
    if flow.moved_at > progress.advanced_at and not is_passed_over:
        due_bytes = SPEED_FRACTION_MIN * next_bytes_per_s * (flow.moved_at - progress.advanced_at)
        if flow.received_bytes - progress.received_bytes >= due_bytes:
            progress = Progress(progress.began_at, flow.moved_at, flow.received_bytes)
    if flow.is_sending or progress.advanced_at > progress.began_at:
        patience_s = max(patience_s, PAUSE_S)
    wait_s = progress.advanced_at + patience_s - now
    if wait_s < TIMER_RESOLUTION_S:
        return 0.0, progress
    return wait_s, progress
