"""The connection settings that are saved with a cached model. Model files get shared, so they hold no secrets."""

from __future__ import annotations

from typing import Any, NamedTuple

from ..client.environment import NAMESPACE
from ..client.sync import SyncClient, get_runner
from ..compat.pickled_paths import pickled_as
from ..protocol.errors import InvalidValue
from .shared_clients import get_shared_client


@pickled_as("edgecache.client.integrations.saved_client")
class SavedClient(NamedTuple):
    """A `SyncClient` without its token and namespace secret."""

    url: str | None
    timeout_s: float
    cluster_key_path: Any
    namespace_tag: bytes | None
    """An HMAC that recognizes the namespace without revealing its secret."""

    @classmethod
    def from_client(cls, client: SyncClient) -> SavedClient:
        _, ((url,), options) = client.__reduce__()
        return cls(url, options["timeout_s"], options["cluster_key"], _namespace_tag(client))

    def connect(self) -> SyncClient:
        """Return a client that takes its secrets from the environment.

        Raises:
            InvalidValue: If the original namespace or the cluster key file is not available.
        """
        client = get_shared_client(self.url, self.timeout_s, self.cluster_key_path)
        if self.namespace_tag not in (None, _namespace_tag(client)):
            raise InvalidValue(
                f"the model was saved without its namespace secret; set {NAMESPACE} before loading it, "
                "or pass it to cached() with a client"
            )
        return client


def _namespace_tag(client: SyncClient) -> bytes | None:
    namespace = get_runner(client).core.options.namespace
    return None if namespace is None else namespace.salt(b"saved model")
