"""Answers a member's similarity query from this node's index."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from ....protocol import messages
from ....protocol.errors import RemoteProtocolError
from ....protocol.input_tensor import DIM_MAX
from .response import PeerResponse

if TYPE_CHECKING:
    from ...search.cluster_search import ClusterSimilarity
    from ...validity.persistent_state import PersistentState
    from .responder import Responder


class SearchHandler:
    def __init__(self, similarity: ClusterSimilarity, persistence: PersistentState) -> None:
        self._similarity = similarity
        self._persistence = persistence

    def register(self, responder: Responder) -> None:
        responder.add_handler(messages.FindSimilar, self._respond)

    async def _respond(self, request: messages.FindSimilar, blob: memoryview) -> PeerResponse:
        """Search the local similarity index for the float32 query vector in `blob`."""
        mean = np.frombuffer(blob, "<f4") if len(blob) % 4 == 0 else np.empty(0)
        if not 1 <= len(mean) <= DIM_MAX or not np.isfinite(mean).all():
            raise RemoteProtocolError(f"the similarity query ({len(blob)} bytes) is not a valid float32 vector")
        depth = request.offset + request.count
        # Half of the time is reserved for the comparison and the response.
        found = await self._similarity.search_locally(
            request.key, mean.astype(np.float32), depth, request.timeout_ms / 2000, request.pooling, request.where
        )
        page = found.found[request.offset :]
        digests, cosines = [digest for digest, _ in page], [cosine for _, cosine in page]
        is_partial = self._persistence.has_hidden_entries
        result = messages.SimilarResult(
            b"".join(digests), cosines, found.compared, found.unread, is_partial, found.is_opening, found.other_weights
        )
        return PeerResponse(result)
