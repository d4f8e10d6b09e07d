"""The SHA-256 of weights is remembered under a checksum with a secret seed."""

import pytest
import torch
from edgecache.client.call_keys.hashing import hash_value
from edgecache.integrations.torch_modules import weights


@pytest.fixture
def log_in(tmp_path, monkeypatch):
    """Starts a process of a user, as far as this module can tell."""

    def call(user):
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / user))
        weights._get_seed.cache_clear()

    yield call
    weights._get_seed.cache_clear()


def hash_now(arrays):
    return weights.hash_arrays(arrays, weights.checksum_arrays(arrays))


def test_later_process_reads_the_digest_and_notices_a_changed_weight(log_in, monkeypatch):
    arrays, hashed = [torch.ones(3), torch.zeros(200_000)], []

    def spy(value):
        hashed.append(value[0] is arrays[0])
        return hash_value(value)

    monkeypatch.setattr(weights, "hash_value", spy)
    for _ in range(2):
        log_in("ann")
        assert hash_now(arrays) == hash_value(arrays)
    assert sum(hashed) == 1
    for array in arrays:
        array.data[-1] = 2
        assert hash_now(arrays) == hash_value(arrays)


def test_each_user_has_other_checksums_of_the_same_weights(log_in, tmp_path):
    (tmp_path / "unwritable").touch()
    arrays, checksums = [torch.ones(3), torch.zeros(200_000)], []
    for user in ("ann", "bob", "unwritable"):
        log_in(user)
        checksums += weights.checksum_arrays(arrays)
        assert hash_now(arrays) == hash_value(arrays)
    assert len({each for each in checksums if isinstance(each, int)}) == 6


def test_digest_is_not_remembered_if_a_weight_changed_while_it_was_read(log_in):
    log_in("ann")
    checksum = weights.checksum_arrays(arrays := [torch.ones(3)])
    weights.hash_arrays([torch.zeros(3)], checksum)
    assert hash_now(arrays) == hash_value(arrays)
