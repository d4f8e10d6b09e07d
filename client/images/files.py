"""Finds the pictures that a command line names: files, and all in a folder that looks like a picture."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator

from ...protocol.errors import EdgeCacheError

STANDARD_INPUT = "-"

# Formats that cameras, phones, scanners and programs write. A node may read fewer: then it says so, and the user sees
# which pictures are not cached.
_SUFFIXES = (
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".webp", ".bmp", ".dib", ".gif", ".tif", ".tiff"),
    *(".heic", ".heif", ".hif", ".avif", ".jxl", ".jp2"),
    *(".dng", ".cr2", ".cr3", ".nef", ".arw", ".orf", ".rw2", ".raf", ".pef", ".srw"),
)
# First bytes of such files, for names that say nothing, such as a digest.
_BEGINNINGS = (b"\xff\xd8\xff", b"\x89PNG\r\n\x1a\n", b"GIF87a", b"GIF89a", b"II*\0", b"MM\0*")
_HEIF_BRANDS = frozenset({b"heic", b"heix", b"heim", b"heis", b"mif1", b"msf1", b"avif", b"avis"})
_BEGINNING_BYTES = 16

# Systems keep small copies, deleted files, and files for root alone in these folders, on cards and shared disks.
_SYSTEM_FOLDERS = frozenset({"lost+found", "System Volume Information", "$RECYCLE.BIN", "@eaDir", "__MACOSX"})


class Unreadable(EdgeCacheError):
    """A file or folder that the user named and that cannot be used: its `path`, and why in plain words."""

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(detail)
        self.path = path
        self.detail = detail

    @classmethod
    def of(cls, path: str, error: OSError) -> Unreadable:
        """`error` in words for a user who sees `path` in its folder."""
        if isinstance(error, FileNotFoundError) and os.path.islink(path):
            return cls(path, f"a link to {os.readlink(path)}, which is not there")
        return cls(path, error.strerror or str(error))


def pictures(named: Iterable[str]) -> Iterator[str | Unreadable]:
    """The path of every picture in `named`, one by one, in the same order each time.

    A file that the user named is a picture, whatever it looks like. A folder stands for the pictures in it, by name,
    and then those in its folders; links are followed, and no folder is walked twice. One that cannot be walked comes as
    Unreadable.
    """
    walked: set[str] = set()
    for name in dict.fromkeys(named):
        if name != STANDARD_INPUT and os.path.isdir(name):
            yield from _in_folder(name, walked)
        else:
            yield name


def are_missing(named: Iterable[str]) -> bool:
    """Whether none of `named` exists: a typing error, or a pattern that no file fits."""
    return not any(name == STANDARD_INPUT or os.path.lexists(name) for name in named)


def is_file(name: str) -> bool:
    """Whether a file has that name."""
    return os.path.isfile(name)


def looks_like_a_picture(name: str) -> bool:
    """Whether a file of that name should be one."""
    return name.lower().endswith(_SUFFIXES)


def _in_folder(folder: str, walked: set[str]) -> Iterator[str | Unreadable]:
    to_come = [folder]  # the last one is next
    while to_come:
        path = to_come.pop()
        if not os.path.isdir(path):
            if _is_picture(path):
                yield path
            continue
        place = os.path.realpath(path)
        if place in walked:
            continue
        walked.add(place)
        try:
            names = os.listdir(path)
        except OSError as error:
            yield Unreadable.of(path, error)
            continue
        inside = [os.path.join(path, name) for name in names if name[0] != "." and name not in _SYSTEM_FOLDERS]
        to_come += sorted(inside, key=lambda one: (os.path.isdir(one), one), reverse=True)


def _is_picture(path: str) -> bool:
    if os.path.isfile(path):
        return looks_like_a_picture(path) or _begins_like_a_picture(path)
    # Report a broken link, since a picture is missing; skip a pipe, since reading it could wait for ever.
    return looks_like_a_picture(path) and not os.path.exists(path)


def _begins_like_a_picture(path: str) -> bool:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK), "rb", buffering=0) as file:
            start = file.read(_BEGINNING_BYTES) or b""  # None if there is nothing to read yet, as in /proc
    except OSError:
        return False
    return (
        start.startswith(_BEGINNINGS)
        or (start[:4], start[8:12]) == (b"RIFF", b"WEBP")
        or (start[:2], start[6:10]) == (b"BM", bytes(4))
        or (start[4:8] == b"ftyp" and start[8:12] in _HEIF_BRANDS)
    )
