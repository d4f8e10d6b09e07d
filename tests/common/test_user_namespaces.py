"""Which IDs identify somebody, inside and outside a user namespace."""

import pytest
from edgecache.common.user_namespaces import IdMap

NOBODY = 65534


@pytest.mark.parametrize(
    ("ranges", "is_nobody_anonymous", "hidden"),
    [
        ("0 0 4294967295\n", False, []),
        (None, False, []),
        ("1000 1000 1\n", True, [33, NOBODY]),
        ("0 1000 1\n1 100000 65536\n", True, [33, 1000, NOBODY]),
    ],
    ids=["host", "kernel without namespaces", "PrivateUsers", "rootless container"],
)
def test_overflow_id_identifies_nobody_only_in_a_namespace(tmp_path, ranges, is_nobody_anonymous, hidden):
    if ranges is not None:
        (tmp_path / "uid_map").write_text(ranges)
    users = IdMap(tmp_path / "uid_map", tmp_path / "overflowuid")
    assert users.is_anonymous(NOBODY) == is_nobody_anonymous
    assert not users.is_anonymous(1000)
    assert [uid for uid in (33, 1000, NOBODY) if users.hides(uid)] == hidden


def test_configured_overflow_id_is_anonymous_if_the_map_is_out_of_sight(tmp_path):
    (tmp_path / "overflowuid").write_text("777\n")
    users = IdMap(tmp_path / "no-proc/uid_map", tmp_path / "overflowuid")
    assert users.is_anonymous(777)
    assert not users.is_anonymous(NOBODY)
