"""Opens an object store from its URL, importing obstore on first use.

Credentials come from the environment and never from the URL, because URLs appear in process lists and logs.
"""

from __future__ import annotations

import os

from ...protocol.errors import InvalidValue
from ..extras import install_command
from .base import ObjectStore, file_url_to_path, parse_store_url

_ENV_PREFIXES = ("AWS_", "GOOGLE_", "AZURE_")


def open_object_store(
    url: str, *, was_used: bool = False, create: bool = False, is_foreign: bool = False
) -> ObjectStore:
    """Open and return the object store at `url`.

    Args:
        was_used: Accept a missing directory, because this node has used it before and it may be mounted later.
        create: Create a missing directory, unless it appears to be on an unmounted volume.
        is_foreign: The bucket holds somebody else's objects, so never write a marker to find out why it denies a read.

    Raises:
        InvalidValue: If the URL is invalid, or if the directory, the credentials or a required package is missing.
    """
    url_parts = parse_store_url(url)
    # The providers' tools treat an empty variable as unset, but obstore does not.
    for name in [name for name, value in os.environ.items() if not value and name.startswith(_ENV_PREFIXES)]:
        del os.environ[name]
    try:
        from . import obstore_adapter
    except ModuleNotFoundError:
        raise InvalidValue(f"obstore is not installed: {install_command('cloud')}") from None
    if url_parts.scheme == "memory":
        return obstore_adapter.open_memory()
    if url_parts.scheme == "file":
        from . import directory_store

        path = file_url_to_path(url_parts)
        if create:
            directory_store.create_directory(path)
        return directory_store.open_directory_store(path, was_used=was_used)
    from .permissions import PermissionAwareStore

    bucket = obstore_adapter.open_cloud(url, url_parts, os.environ)
    return bucket if is_foreign else PermissionAwareStore(bucket, url_parts.scheme)
