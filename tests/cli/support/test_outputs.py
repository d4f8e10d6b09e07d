"""Tests for writing npy and safetensors files."""

from __future__ import annotations

import errno
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from edgecache.cli.support import outputs as client_outputs
from edgecache.cli.support.outputs import DirectoryWriter, open_safetensors, write_npy, write_safetensors
from edgecache.client.errors import Unreadable
from edgecache.protocol.features import Features, Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.notes import to_note_entry
from safetensors import safe_open
from safetensors.numpy import load_file


def features(image: bytes) -> Features:
    key = FeatureKey(digest_of(image), EncoderIdentity.declared("mine", "1"))
    array = np.frombuffer(digest_of(image), np.uint8).astype(np.float32).reshape(4, 8)
    return Features(array, key, 1.0, "float32", Source.ENCODER, "camera-1")


def test_images_with_the_same_name_get_separate_files(tmp_path: Path) -> None:
    files = DirectoryWriter(str(tmp_path / "out"))
    written = [files.write(name, features(image)) for name, image in
               (("a/x.jpg", b"1"), ("b/x.png", b"2"), ("c/x.jpg", b"1"), ("y.jpg", b"3"), ("-", b"4"))]  # fmt: skip
    other = f"x-{digest_of(b'2').hex()[:16]}.npy"
    assert [(path.name, is_default) for path, is_default in written] == [
        ("x.npy", True),
        (other, False),
        ("x.npy", True),  # The same image again.
        ("y.npy", True),
        ("stdin.npy", True),
    ]
    assert np.array_equal(np.load(tmp_path / "out" / "x.npy"), features(b"1").array)
    assert np.array_equal(np.load(tmp_path / "out" / other), features(b"2").array)
    assert len(list((tmp_path / "out").iterdir())) == 4


def test_names_collide_on_a_case_insensitive_file_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "exists", lambda _: True)  # This simulates a case-insensitive file system.
    files = DirectoryWriter(str(tmp_path))
    assert files.write("IMG_1.JPG", features(b"1"))[1]
    assert not files.write("img_1.jpg", features(b"2"))[1]


def test_invalid_file_name_does_not_affect_the_others(tmp_path: Path) -> None:
    files = DirectoryWriter(str(tmp_path))
    with pytest.raises(Unreadable, match="File name too long"):
        files.write("x" * 255, features(b"1"))
    assert files.write("x.jpg", features(b"1"))[1]


@pytest.mark.parametrize("write", [
    lambda path: write_npy(path, features(b"1")),
    lambda path: DirectoryWriter(str(Path(path).parent)).write(path, features(b"1")),
])  # fmt: skip
def test_full_disk_leaves_no_partial_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, write: Callable[[str], object]
) -> None:
    def fail(shape: object) -> bytes:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(client_outputs, "npy_header", fail)
    with pytest.raises(OSError, match="No space left") as full:
        write(str(tmp_path / "x.npy"))
    assert full.value.filename == str(tmp_path / "x.npy")
    assert list(tmp_path.iterdir()) == []


def test_features_are_streamed_into_one_file(tmp_path: Path) -> None:
    path = tmp_path / "many"
    encoded = {f"sha256:{digest_of(bytes([number])).hex()}": features(bytes([number])) for number in range(40)}
    with open_safetensors(str(path), 100) as add:
        for name, one in encoded.items():
            add(name, one)
    loaded = load_file(path)
    assert sorted(loaded) == sorted(encoded)
    assert all(np.array_equal(loaded[name], one.array) for name, one in encoded.items())


def test_existing_file_survives_a_failed_open(tmp_path: Path) -> None:
    (tmp_path / "x.npy").mkdir()
    with pytest.raises(IsADirectoryError):
        write_npy(str(tmp_path / "x.npy"), features(b"1"))
    assert (tmp_path / "x.npy").is_dir()


def test_single_image_file_includes_metadata(tmp_path: Path) -> None:
    plain, path = features(b"1"), str(tmp_path / "one.safetensors")
    note = {"grid_thw": to_note_entry("grid_thw", [[1, 2, 2]]), "prompt": "wie groß?"}
    write_safetensors(
        path, "ab", Features(plain.array, plain.key, 1.0, "float32", Source.MEMORY, "camera-1", note=note)
    )
    written = load_file(path)
    assert np.array_equal(written.pop("ab"), plain.array)
    assert {name: array.tolist() for name, array in written.items()} == {"grid_thw": [[1, 2, 2]]}
    with safe_open(path, "numpy") as file:
        assert file.metadata() == {"prompt": "wie groß?"}
