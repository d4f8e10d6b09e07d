"""The heap is trimmed only when no request is running."""

import threading

from edgecache.encoder.worker import idle_trimmer


def test_trims_once_after_the_last_request(monkeypatch):
    trims = threading.Semaphore(0)
    monkeypatch.setattr(idle_trimmer, "IDLE_S", 0)
    monkeypatch.setattr(idle_trimmer, "reuse_large_blocks", lambda: None)
    monkeypatch.setattr(idle_trimmer, "release_free_memory", trims.release)
    trimmer = idle_trimmer.IdleTrimmer()
    with trimmer.working():
        with trimmer.working():
            pass
        assert not trims.acquire(timeout=0.02)
    assert trims.acquire(timeout=10)
    assert not trims.acquire(timeout=0.02)
