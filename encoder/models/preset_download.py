"""Downloads a preset's files into the Hugging Face cache and verifies their checksums."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from inspect import signature
from pathlib import Path
from typing import Any

from huggingface_hub import constants

from ...common.progress import ProgressBar
from ...protocol.errors import EncoderUnavailable, InvalidValue
from ..presets import Preset, PresetFile, ProgressCallback
from .model_files import hash_file

_log = logging.getLogger(__name__)


def fetch_preset(preset: Preset, on_progress: ProgressCallback | None = None) -> Path:
    """Return the directory of the preset's verified files, downloading those that are missing or damaged.

    Raises:
        EncoderUnavailable: If the Hub is unreachable or the files cannot be stored.
        InvalidValue: If a freshly downloaded file has the wrong checksum.
    """
    repository = Path(constants.HF_HUB_CACHE, "models--" + preset.repository.replace("/", "--"))
    directory = repository / "snapshots" / preset.commit
    missing = [file for file in preset.files if not _is_intact(directory, file)]
    done_bytes, total_bytes = 0, sum(file.size_bytes for file in missing)

    def report(file_bytes: int) -> None:
        if on_progress is not None:
            on_progress(done_bytes + file_bytes, total_bytes)

    for file in missing:
        try:
            _check_space(Path(constants.HF_HUB_CACHE), total_bytes - done_bytes)
            report(0)
            _download(preset, directory / file.name, report)
        except Exception as error:  # The Hub's HTTP client, and hence its exceptions, differ between major versions.
            reason = str(error.__cause__ or error).partition("\n")[0].rstrip(".")
            raise EncoderUnavailable(
                f"cannot download {file.name} of {preset.repository}: {reason}. For an offline device, run "
                f"`edgecache-encoder download {preset.name}` elsewhere and copy the model to {repository}."
            ) from error
        if not _is_intact(directory, file):
            raise InvalidValue(
                f"the downloaded {file.name} of {preset.repository} does not have the SHA-256 {file.sha256}. "
                "Check HF_ENDPOINT and your proxy."
            )
        report(file.size_bytes)
        done_bytes += file.size_bytes
    return directory


@contextmanager
def show_progress(name: str) -> Iterator[ProgressCallback]:
    """Yield a callback that shows the download of `name` on standard error."""
    bar: ProgressBar | None = None  # Created on demand, because the files are usually there already.

    def update(done_bytes: int, total_bytes: int) -> None:
        nonlocal bar
        bar = bar or stack.enter_context(ProgressBar(f"Downloading {name}", log_interval_s=5.0))
        bar.update(done_bytes / total_bytes, f"{done_bytes / 1e6:.0f} of {total_bytes / 1e6:.0f} MB")
        if done_bytes == total_bytes:
            bar.close()

    with ExitStack() as stack:
        yield update


def _is_intact(directory: Path, file: PresetFile) -> bool:
    path = directory / file.name
    try:
        return path.stat().st_size == file.size_bytes and hash_file(path).hex() == file.sha256
    except OSError:
        return False


def _check_space(directory: Path, needed_bytes: int) -> None:
    """Raise `OSError` rather than fill the disk, which the disk tier may share, on every retry."""
    directory.mkdir(parents=True, exist_ok=True)
    if (free_bytes := shutil.disk_usage(directory).free) < needed_bytes:
        raise OSError(
            f"{directory} has {free_bytes / 1e6:.0f} MB free and needs {needed_bytes / 1e6:.0f} MB; "
            "free some space or set HF_HOME"
        )


def _download(preset: Preset, path: Path, report: Callable[[int], None]) -> None:
    """Download the file that the cache stores at `path`, and pass the byte count to `report` as it grows."""
    # Imported late, because a worker that already has its weights needs no HTTP client in memory.
    from huggingface_hub import hf_hub_download
    from tqdm import tqdm

    counts: dict[int, int] = {}  # A Xet download has one bar for the network and another for the disk.

    class Reporter(tqdm):  # type: ignore[misc]
        def __init__(self, **options: Any) -> None:
            super().__init__(total=options.get("total"), initial=options.get("initial", 0), disable=True)

        def update(self, n: float = 1) -> None:
            self.n += n
            counts[id(self)] = int(self.n)
            report(max(counts.values()))

    if path.exists():
        _log.warning("%s is damaged; downloading it again", path)
        # Remove the blob as well as the link to it, or the Hub client would link the damaged blob again.
        path.resolve().unlink()
        path.unlink(missing_ok=True)
    # transformers 4 requires a client older than 1.0, which can only draw its own bar.
    hook: dict[str, Any] = {"tqdm_class": Reporter} if "tqdm_class" in signature(hf_hub_download).parameters else {}
    hf_hub_download(preset.repository, path.name, revision=preset.commit, **hook)
