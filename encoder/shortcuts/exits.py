"""Early exit: an image skips the remaining blocks once the model is confident about its features.

Intermediate tokens differ greatly from the final ones, so each exit has its own bridge to the baseline features (see
`bridge.py`). If the model has a classification head, confidence is the margin between the two highest class
probabilities (after Teerapittayanon et al., "BranchyNet", 2016). Otherwise, it is the mean cosine similarity of the
tokens before and after the latest block. `calibrate_thresholds` chooses a threshold for each exit from sample images.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple, cast

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn

from ..models.vit import VisionTransformer
from .bridge import Bridge
from .reduced import ReducedVit, TokenState


class FidelityTarget(NamedTuple):
    """The mean fidelity required of images that exit early or run at low resolution."""

    cosine: float = 0.99
    """The mean cosine similarity to the baseline features."""
    agreement: float = 0.0
    """The fraction of images whose predicted class must match the baseline's."""


class FidelityScores(NamedTuple):
    """The per-image values, each (images,), of the metrics in `FidelityTarget`."""

    cosine: NDArray[np.float32]
    agreement: NDArray[np.float32]
    """1 if the predicted class matches the baseline's, otherwise 0. Always 0 for a model without a head."""

    @classmethod
    @torch.inference_mode()
    def measure(cls, model: VisionTransformer, features: Tensor, target: Tensor) -> FidelityScores:
        """Score `features` (images, tokens, dim) against the baseline features `target`."""
        cosine = compute_cosines(features, target)
        if not isinstance(model.head, nn.Linear):
            return cls(cosine, np.zeros(len(features), np.float32))
        same = model.classify(features).argmax(dim=1) == model.classify(target).argmax(dim=1)
        return cls(cosine, same.float().numpy())


class ExitCalibration(NamedTuple):
    """Out-of-fold results at each exit, from which thresholds can be derived for any `FidelityTarget`."""

    confidence: list[NDArray[np.float32]]
    """The confidence (images,) at each exit."""
    scores: list[FidelityScores]
    """The fidelity that the images would have if they took each exit."""

    def compute_thresholds(self, required: FidelityTarget) -> tuple[float, ...]:
        """Return the minimum confidence at each exit that achieves the `required` fidelity."""
        return tuple(calibrate_thresholds(self.confidence, self.scores, required))


def compute_cosines(features: Tensor, target: Tensor) -> NDArray[np.float32]:
    """Return the cosine similarity of each image's flattened `features` and `target`."""
    cosines: NDArray[np.float32] = F.cosine_similarity(features.flatten(1), target.flatten(1)).numpy()
    return cosines


class Stage(nn.Module):
    """The blocks between two exits. Maps pixels or the previous stage's state to a confidence and the next state.

    The state is float32 and holds the tokens (batch, n, dim). With token merging, it also holds their sizes (batch, n)
    and the index of each original token (batch, tokens). Confidence needs only the mean token, since the bridge is
    linear, so `ExitHead` computes full features only for images that exit.
    """

    def __init__(self, reduced: ReducedVit, blocks: Sequence[int], is_first: bool):
        super().__init__()
        assert not reduced.shortcuts.prune, "pruned tokens are not passed between stages"
        self.reduced, self.bridge = reduced, cast("nn.Module", nn.Identity())
        self.blocks = list(blocks)
        self.is_first = is_first

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        features, similarity, state = self.run(*inputs)
        return (self.compute_confidence(features, similarity), *state)

    def run(self, *inputs: Tensor) -> tuple[Tensor, Tensor, tuple[Tensor, ...]]:
        """Return the uncorrected features, the last block's input-output similarity (batch,) and the next state."""
        state = self.start(*inputs)
        before = state.restore_grid()
        for index in self.blocks:
            before = state.restore_grid()
            self.reduced.run_block(state, index)
        similarity = F.cosine_similarity(state.restore_grid(), before, dim=-1).mean(dim=1)
        merged = (state.sizes, state.index_map.float()) if self.reduced.shortcuts.merge else ()
        return self.reduced.finish(state), similarity, (state.tokens, *merged)

    def start(self, *inputs: Tensor) -> TokenState:
        """Build the token state for this stage's first block from pixels or the previous stage's output."""
        if self.is_first:
            return self.reduced.start(inputs[0])
        if self.reduced.shortcuts.merge:
            return TokenState(inputs[0], inputs[1], inputs[2].long())
        return TokenState.from_tokens(inputs[0])

    def compute_confidence(self, features: Tensor, similarity: Tensor) -> Tensor:
        """Return the exit confidence (batch,) for `features` (batch, tokens, dim) that have not passed the bridge."""
        bridge = self.bridge
        return self.compute_bridged_confidence(
            bridge.mean(features) if isinstance(bridge, Bridge) else features, similarity
        )

    def compute_bridged_confidence(self, bridged: Tensor, similarity: Tensor) -> Tensor:
        """Return the top-two class margin of bridged features or their mean, or `similarity` if there is no head."""
        if not isinstance(self.reduced.model.head, nn.Linear):
            return similarity
        top_two = self.reduced.model.classify(bridged).softmax(dim=-1).topk(2, dim=-1).values
        return top_two[:, 0] - top_two[:, 1]


class LastStage(nn.Module):
    """Runs the blocks after the last exit and returns the features."""

    def __init__(self, stage: Stage) -> None:
        super().__init__()
        self.stage = stage

    def forward(self, *inputs: Tensor) -> Tensor:
        state = self.stage.start(*inputs)
        for index in self.stage.blocks:
            self.stage.reduced.run_block(state, index)
        features: Tensor = self.stage.bridge(self.stage.reduced.finish(state))
        return features


class ExitHead(nn.Module):
    """Computes the features of exiting images from a stage's tokens and, with token merging, their index map."""

    def __init__(self, stage: Stage) -> None:
        super().__init__()
        self.stage = stage

    def forward(self, tokens: Tensor, index_map: Tensor | None = None) -> Tensor:
        state = (
            TokenState.from_tokens(tokens)
            if index_map is None
            else TokenState(tokens, tokens[..., 0], index_map.long())
        )
        features: Tensor = self.stage.bridge(self.stage.reduced.finish(state))
        return features


class CascadeFirstPass(nn.Module):
    """The low-resolution pass of a cascade. Returns features and the confidence that decides whether to use them."""

    def __init__(self, stage: Stage) -> None:
        super().__init__()
        self.stage = stage

    def forward(self, pixels: Tensor) -> tuple[Tensor, Tensor]:
        raw_features, similarity, _ = self.stage.run(pixels)
        features = self.stage.bridge(raw_features)
        return features, self.stage.compute_bridged_confidence(features, similarity)


def split_stages(reduced: ReducedVit, exits: Sequence[int]) -> list[Stage]:
    """Split the model after each of the ascending block counts in `exits`, and return the stages without bridges."""
    cuts = [0, *exits, reduced.block_indexes[-1] + 1]
    return [
        Stage(reduced, [index for index in reduced.block_indexes if start <= index < end], is_first=number == 0)
        for number, (start, end) in enumerate(pairwise(cuts))
    ]


def calibrate_thresholds(
    confidence: Sequence[NDArray[np.float32]], scores: Sequence[FidelityScores], required: FidelityTarget
) -> list[float]:
    """Return the lowest confidence threshold per exit at which the exiting images meet the `required` fidelity.

    The requirement applies to the mean over the images that take an exit, so single images and tokens may fall short.
    `confidence` and `scores` cover every image at every exit. An exit that no image should take gets the unreachable
    threshold 2.0.
    """
    thresholds = []
    is_remaining = np.ones(len(confidence[0]), bool) if confidence else np.zeros(0, bool)
    for at_exit, score in zip(confidence, scores, strict=True):
        order = np.argsort(-at_exit[is_remaining], kind="stable")
        is_enough = np.ones(len(order), bool)
        for values, minimum in zip(score, required, strict=True):
            is_enough &= np.cumsum(values[is_remaining][order]) / np.arange(1, len(order) + 1) >= minimum
        enough = np.flatnonzero(is_enough)
        threshold = float(at_exit[is_remaining][order][enough[-1]]) if len(enough) else 2.0
        thresholds.append(threshold)
        is_remaining &= at_exit < threshold
    return thresholds


@torch.inference_mode()
def measure_block_similarity(model: VisionTransformer, pixels: Tensor) -> list[float]:
    """Return each block's mean input-output cosine similarity. Blocks near 1 are candidates for skipping."""
    tokens, agreement = model.embed(pixels), []
    for block in model.blocks:
        after = block(tokens)
        agreement.append(float(F.cosine_similarity(tokens, after, dim=-1).mean()))
        tokens = after
    return agreement
