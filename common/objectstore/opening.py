"""Opens an object store by its URL. The library behind it (obstore) is imported only if there is a URL.

Credentials come from the environment and the machine, where the cloud's own tools find them too, never from the URL:
URLs end up in process lists and logs.
"""

from __future__ import annotations

import os

from ...protocol.errors import InvalidValue
from .objects import Objects, checked_url, directory_of

_VARIABLES = ("AWS_", "GOOGLE_", "AZURE_")


def open_objects(url: str, *, was_used: bool = False, may_make: bool = False) -> Objects:
    """Open the object store at `url`. InvalidValue if it is no such URL, or if a package or an account is missing.

    Refuses a directory that does not exist, unless it `was_used`, and so may come back, or this function `may_make` it,
    and no disk is missing in its place (by_directory.py).
    """
    split = checked_url(url)
    # The clouds' own tools treat an empty variable as missing; the library does not.
    for name in [name for name, value in os.environ.items() if not value and name.startswith(_VARIABLES)]:
        del os.environ[name]
    try:
        from . import by_obstore
    except ModuleNotFoundError:
        raise InvalidValue("obstore is not installed: pip install 'edgecache[cloud]'") from None
    if split.scheme == "memory":
        return by_obstore.in_memory()
    if split.scheme == "file":
        from . import by_directory

        path = directory_of(split)
        if may_make:
            by_directory.make(path)
        return by_directory.opened(path, was_used=was_used)
    from .rights import EntitledObjects

    return EntitledObjects(by_obstore.in_cloud(url, split, os.environ), split.scheme)
