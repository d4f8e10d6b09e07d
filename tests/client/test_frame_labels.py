"""When a stream reports its key frames."""

from types import SimpleNamespace

from edgecache import Refused
from edgecache.client.frame_labels import QUEUED_MAX, FrameLabeler


async def report(frames, error=None):
    sent = []

    async def send(key, label):
        sent.append((key, label.time))
        if error:
            raise error

    labeler = FrameLabeler("door", send)
    for time_s, key in enumerate(frames):
        labeler.record(SimpleNamespace(key=key, converted_from=None), time_s)
    await labeler.close()
    return sent


async def test_reused_frame_is_reported_at_intervals_and_at_its_end():
    assert await report("a" * 25 + "bb") == [("a", 0), ("a", 10), ("a", 20), ("b", 25), ("a", 24), ("b", 26)]


async def test_backlog_is_bounded_and_failures_are_logged_once(caplog):
    sent = await report(range(1000), Refused(503, "busy"))
    assert (len(sent), sent[-1], caplog.text.count("busy")) == (QUEUED_MAX, (999, 999), 1)
