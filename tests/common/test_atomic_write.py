"""Replacing a file only once its successor is complete."""

from edgecache.common.atomic_write import LEFTOVER_GLOB, replacing


def test_temporary_file_matches_the_pattern_that_cleans_up_after_a_crash(tmp_path):
    with replacing(tmp_path / "weights"):
        assert len(list(tmp_path.glob(LEFTOVER_GLOB))) == 1
    assert [path.name for path in tmp_path.iterdir()] == ["weights"]


def test_named_temporary_file_replaces_the_leftover_of_a_crash(tmp_path):
    (tmp_path / "weights.partial").write_bytes(b"abandoned")
    with replacing(tmp_path / "weights", temporary=tmp_path / "weights.partial") as file:
        file.write(b"new")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"weights": b"new"}
