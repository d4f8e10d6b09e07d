"""Requests to the Hugging Face Hub, with resumable transfers that time out only when they stall.

The Hub's own download functions restart from the first byte in every process, and report only every 10 MB. We use just
its HTTP session, which supplies the user's token, proxies and certificates.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from io import FileIO
from typing import Any

import msgspec
from huggingface_hub import HfApi, constants, get_session, hf_hub_url
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status  # type: ignore[attr-defined]

from .model_files import HubFile
from .retries import TransferFailed, Unreachable, call_with_retries, explain_failure

LISTING_PAGES_MAX = 100

_CHUNK_BYTES = 1 << 14


class _LargeFile(msgspec.Struct):
    oid: str


class _Entry(msgspec.Struct):
    type: str
    path: str
    size: int = 0
    lfs: _LargeFile | None = None


def resolve_commit(repository: str, revision: str | None) -> str:
    """Return the commit that `revision` names on the Hub. Raises `TransferFailed`."""
    commit = call_with_retries(partial(_request_commit, repository, revision))
    if not re.fullmatch(r"[0-9a-f]{40}", commit):  # It becomes a directory name.
        raise TransferFailed(f"the server named the commit {commit!a:.80}; check HF_ENDPOINT")
    return commit


def list_files(repository: str, commit: str) -> list[HubFile]:
    """Return the files in the repository's top directory. Raises `TransferFailed`."""
    url, entries = _make_tree_url(repository, commit), []
    for _ in range(LISTING_PAGES_MAX):
        page, url = call_with_retries(partial(_request_page, url))
        entries += page
        if not url:
            break
    else:
        raise TransferFailed(f"the list of files has more than {LISTING_PAGES_MAX} pages")
    return [
        HubFile(entry.path, entry.size, entry.lfs.oid if entry.lfs and _is_sha256(entry.lfs.oid) else "")
        for entry in entries
        if entry.type == "file" and not re.search(r"[/\\]", entry.path)
    ]


def list_nested_names(repository: str, commit: str) -> list[str]:
    """Return the paths of files in subdirectories, for an error message. The list may be incomplete or empty."""
    try:
        entries, _ = _request_page(f"{_make_tree_url(repository, commit)}?recursive=true")
    except TransferFailed:
        return []
    return [entry.path for entry in entries if entry.type == "file" and "/" in entry.path]


def download(repository: str, commit: str, file: HubFile, output: FileIO, report: Callable[[int], None]) -> None:
    """Append the rest of `file` to `output`, which is positioned at its end, and report its size whenever data arrives.

    An interrupted transfer is resumed for as long as the attempts make progress.

    Raises:
        TransferFailed: If the Hub is unreachable, refuses the request or keeps stalling.
        OSError: If `output` cannot be written.
    """
    url = hf_hub_url(repository, file.name, revision=commit)

    def append_rest() -> None:
        if output.tell() >= file.size_bytes:
            return
        for chunk in _iter_chunks(url, output.tell(), file.size_bytes):
            while chunk:  # A write to a nearly full disk may be partial.
                chunk = chunk[output.write(chunk) :]
            report(output.tell())

    call_with_retries(append_rest, output.tell)


def _request_commit(repository: str, revision: str | None) -> str:
    try:
        return HfApi().model_info(repository, revision=revision, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT).sha or ""
    except Exception as error:
        raise explain_failure(error) from error


def _make_tree_url(repository: str, commit: str) -> str:
    return f"{constants.ENDPOINT}/api/models/{repository}/tree/{commit}"


def _request_page(url: str) -> tuple[list[_Entry], str]:
    """Return one page of a listing and the URL of the next, if any. `HfApi.list_repo_tree` has no timeout."""
    try:
        response = get_session().get(url, headers=build_hf_headers(), timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT)
        hf_raise_for_status(response)
        return msgspec.json.decode(response.content, type=list[_Entry]), response.links.get("next", {}).get("url", "")
    except Exception as error:
        raise explain_failure(error) from error


def _iter_chunks(url: str, start: int, size_bytes: int) -> Iterator[bytes]:
    """Yield the file at `url` from `start` as it arrives. A chunk is empty while the server repeats earlier bytes."""
    has_response = False
    try:
        with _open_stream(url, start) as (response, chunks):
            has_response = True
            hf_raise_for_status(response)
            position = _find_position(response, start, size_bytes)
            for chunk in chunks:
                if position + len(chunk) > size_bytes:
                    raise TransferFailed(f"the server sent more than the expected {size_bytes} bytes")
                yield chunk[max(0, start - position) :]
                position += len(chunk)
    except TransferFailed:
        raise
    except Exception as error:
        raise explain_failure(error, has_response=has_response) from error
    if position < size_bytes:
        raise Unreachable(f"the response ended after {position} of {size_bytes} bytes", has_response=True)


@contextmanager
def _open_stream(url: str, start: int) -> Iterator[tuple[Any, Iterator[bytes]]]:
    """Request `url` from byte `start`, and yield the response and its body. The timeout applies to each read."""
    headers = build_hf_headers() | {"Accept-Encoding": "identity"} | ({"Range": f"bytes={start}-"} if start else {})
    session: Any = get_session()
    if callable(session.stream):
        with session.stream("GET", url, headers=headers, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT) as response:
            if response.is_error:
                response.read()  # `hf_raise_for_status` inspects the body.
            yield response, response.iter_bytes()
    else:  # Before version 1.0, which transformers 4 requires, the session comes from requests instead of httpx.
        with session.get(url, headers=headers, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT, stream=True) as response:
            yield response, response.iter_content(_CHUNK_BYTES)


def _find_position(response: Any, start: int, size_bytes: int) -> int:
    """Return the offset in the file at which the body begins. It is 0 if the server ignores ranges.

    Raises `TransferFailed` if the response is something else, such as the login page of a captive portal.
    """
    headers = response.headers
    if response.status_code == HTTPStatus.PARTIAL_CONTENT:
        match = re.fullmatch(rf"bytes (\d+)-\d+/(?:{size_bytes}|\*)", headers.get("Content-Range", ""))
        if match and int(match[1]) <= start:
            return int(match[1])
    elif not headers.get("Content-Type", "").startswith("text/html") and (
        "Content-Encoding" in headers or int(headers.get("Content-Length", size_bytes)) == size_bytes
    ):
        return 0
    described = (
        f"{name}: {headers[name]}" for name in ("Content-Type", "Content-Length", "Content-Range") if name in headers
    )
    raise TransferFailed(
        f"expected a file of {size_bytes} bytes, but the server sent {', '.join(described)!a:.200}; "
        "check HF_ENDPOINT and your proxy"
    )


def _is_sha256(text: str) -> bool:
    return re.fullmatch(r"[0-9a-f]{64}", text) is not None
