"""Opens an object store from its URL, importing obstore on first use.

Credentials come from the same places that the providers' own tools use. They are never taken from the URL, because URLs
appear in process lists and logs.
"""

from __future__ import annotations

import os

from ...protocol.errors import InvalidValue
from .objects import Objects, checked_url, directory_of

_VARIABLES = ("AWS_", "GOOGLE_", "AZURE_")


def open_objects(url: str, *, was_used: bool = False, may_make: bool = False) -> Objects:
    """Open and return the object store at `url`.

    Args:
        was_used: Accept a missing directory, because this node has used it before and it may be mounted later.
        create: Create a missing directory, unless it appears to be on an unmounted volume.

    Raises:
        InvalidValue: If the URL is invalid, or if the directory, the credentials or a required package is missing.
    """
    url_parts = checked_url(url)
    # The providers' tools treat an empty variable as unset, but obstore does not.
    for name in [name for name, value in os.environ.items() if not value and name.startswith(_VARIABLES)]:
        del os.environ[name]
    try:
        from . import by_obstore
    except ModuleNotFoundError:
        raise InvalidValue("obstore is not installed: pip install 'edgecache[cloud]'") from None
    if url_parts.scheme == "memory":
        return by_obstore.in_memory()
    if url_parts.scheme == "file":
        from . import by_directory

        path = directory_of(url_parts)
        if may_make:
            by_directory.make(path)
        return by_directory.opened(path, was_used=was_used)
    from .rights import EntitledObjects

    return EntitledObjects(by_obstore.in_cloud(url, url_parts, os.environ), url_parts.scheme)
