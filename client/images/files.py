"""Expands the files and directories on a command line into image paths."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import PurePath

from ...common import system
from ...common.netpbm import NETPBM_MAGIC, NETPBM_SUFFIXES
from ...common.skipped_files import SkippedFiles
from ...protocol.errors import EdgeCacheError

STANDARD_INPUT = "-"

RAW_SUFFIXES = (".dng", ".cr2", ".cr3", ".nef", ".arw", ".orf", ".rw2", ".raf", ".pef", ".srw")
# Formats that cameras, phones, scanners and applications write. A node reports an error for any that it cannot decode,
# so the user sees which images were not cached.
_SUFFIXES = (
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".webp", ".bmp", ".dib", ".gif", ".tif", ".tiff"),
    *(".heic", ".heif", ".hif", ".avif", ".jxl", ".jp2", *NETPBM_SUFFIXES),
    *RAW_SUFFIXES,
)
# Magic numbers identify images that lack a known extension, such as files named by their digest.
_MAGIC_NUMBERS = (b"\xff\xd8\xff", b"\x89PNG\r\n\x1a\n", b"GIF87a", b"GIF89a", b"II*\0", b"MM\0*")
_HEIF_BRANDS = frozenset({b"heic", b"heix", b"heim", b"heis", b"mif1", b"msf1", b"avif", b"avis"})
_MAGIC_BYTES = 16

# On memory cards and network shares, these directories hold thumbnails, deleted files, snapshots or root-only files.
_SYSTEM_FOLDERS = frozenset({
    "lost+found", "system volume information", "@eadir", "__macosx",
    "$recycle.bin", "#recycle", "@recycle", "network trash folder",
    "#snapshot", "@recently-snapshot", "~snapshot",
})  # fmt: skip


class Unreadable(EdgeCacheError):
    """A file or directory cannot be read. `detail` explains why in terms suitable for end users."""

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(detail)
        self.path = path
        self.detail = detail

    @classmethod
    def from_os_error(cls, path: str, error: OSError) -> Unreadable:
        """Create the exception from an `OSError`, explaining a broken symlink instead of reporting a missing file."""
        if isinstance(error, FileNotFoundError) and os.path.islink(path):
            return cls(path, f"broken symlink to {os.readlink(path)}")
        return cls(path, error.strerror or str(error))


def find_images(
    paths: Iterable[str],
    extra_suffixes: tuple[str, ...] = (),
    exclude: Sequence[str] = (),
    skipped: SkippedFiles | None = None,
) -> Iterator[str | Unreadable]:
    """Yield the path of every image in `paths`, in a deterministic order.

    Files that are listed explicitly need not look like images. A directory yields its images by name, and then those of
    its subdirectories. Symlinks are followed, but no directory is visited twice. A directory that cannot be listed is
    yielded as an `Unreadable`. Files that end with one of the lowercase `extra_suffixes` count as images.
    Files and directories that match one of the glob patterns in `exclude` are left out, as are hidden ones. Any other
    file that is not an image is added to `skipped`.
    """
    visited: set[str] = set()
    for name in dict.fromkeys(paths):
        if name != STANDARD_INPUT and os.path.isdir(name):
            yield from _walk_folder(name, visited, extra_suffixes, exclude, skipped)
        elif name == STANDARD_INPUT or not is_excluded(name, exclude):
            yield name


def is_excluded(path: str, patterns: Sequence[str]) -> bool:
    """Return whether the end of `path` matches a glob pattern, as `a/raw/b.png` matches `*.png` and `raw/*`."""
    return any(PurePath(each).match(pattern) for pattern in patterns for each in (path, os.path.abspath(path)))


def are_all_missing(paths: Iterable[str]) -> bool:
    """Return whether none of `paths` exists, which suggests a typo or an unmatched glob."""
    return not any(name == STANDARD_INPUT or os.path.lexists(name) for name in paths)


def is_file(name: str) -> bool:
    return os.path.isfile(name)


def has_image_extension(name: str) -> bool:
    """Return whether `name` ends with a known image extension, ignoring case."""
    return name.lower().endswith(_SUFFIXES)


def _walk_folder(
    folder: str,
    visited: set[str],
    extra_suffixes: tuple[str, ...],
    exclude: Sequence[str],
    skipped: SkippedFiles | None,
) -> Iterator[str | Unreadable]:
    """Yield the images under `folder` depth first, skipping hidden entries and system or `visited` directories."""
    stack = [folder]
    while stack:
        path = stack.pop()
        if is_excluded(path, exclude):
            continue
        if not os.path.isdir(path):
            if (path.lower().endswith(extra_suffixes) and os.path.isfile(path)) or _is_image(path):
                yield path
            elif skipped is not None:
                skipped.add(path)
            continue
        real_path = os.path.realpath(path)
        if real_path in visited:
            continue
        visited.add(real_path)
        try:
            names = os.listdir(path)
        except OSError as error:
            yield Unreadable.from_os_error(path, error)
            continue
        names = [name for name in names if name[0] != "." and name.lower() not in _SYSTEM_FOLDERS]
        children = [os.path.join(path, name) for name in names]
        stack += sorted(children, key=lambda child: (os.path.isdir(child), child), reverse=True)


def _is_image(path: str) -> bool:
    """Return whether a directory entry should be treated as an image, judging by its extension or magic number."""
    if os.path.isfile(path):
        return has_image_extension(path) or _has_image_magic(path)
    # Include a broken symlink so that the missing image is reported. Skip a pipe, which could block forever.
    return has_image_extension(path) and not os.path.exists(path)


def _has_image_magic(path: str) -> bool:
    """Return whether the file is readable and starts with the magic number of an image format."""
    try:
        with open(os.open(path, os.O_RDONLY | system.O_NONBLOCK), "rb", buffering=0) as file:
            start = file.read(_MAGIC_BYTES) or b""  # The read returns None if no data is ready, as in /proc.
    except OSError:
        return False
    return (
        start.startswith(_MAGIC_NUMBERS)
        or (start[:4], start[8:12]) == (b"RIFF", b"WEBP")
        or (start[:2], start[6:10]) == (b"BM", bytes(4))
        or (start[4:8] == b"ftyp" and start[8:12] in _HEIF_BRANDS)
        or NETPBM_MAGIC.match(start) is not None
    )
