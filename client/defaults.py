"""Defaults that `edgecache --help` shows. This module must not import numpy or aiohttp."""


class DefaultTimeout(float):
    """A timeout in seconds that the user has not chosen, and which therefore ends no transfer that advances."""


class DefaultUrl(str):
    """A URL that the user has not chosen, and which therefore never leads to another login user's node."""


HTTP_PORT = 7440
DEFAULT_URL = f"http://127.0.0.1:{HTTP_PORT}"
DEFAULT_TIMEOUT_S: float = DefaultTimeout(30.0)
PROMISE = 0.99
