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
from .reduced import ReducedVit, Tokens


class Asked(NamedTuple):
    """The mean fidelity required of images that exit early or run at low resolution."""

    cosine: float = 0.99
    """The mean cosine similarity to the baseline features."""
    agreement: float = 0.0
    """The fraction of images whose predicted class must match the baseline's."""


class Worth(NamedTuple):
    """The per-image values, each (images,), of the metrics in `FidelityTarget`."""

    cosine: NDArray[np.float32]
    agreement: NDArray[np.float32]
    """1 if the predicted class matches the baseline's, otherwise 0. Always 0 for a model without a head."""

    @classmethod
    @torch.inference_mode()
    def of(cls, model: VisionTransformer, made: Tensor, wanted: Tensor) -> Worth:
        """Score `features` (images, tokens, dim) against the baseline features `target`."""
        cosine = cosine_of(made, wanted)
        if not isinstance(model.head, nn.Linear):
            return cls(cosine, np.zeros(len(made), np.float32))
        same = model.classify(made).argmax(dim=1) == model.classify(wanted).argmax(dim=1)
        return cls(cosine, same.float().numpy())


class Tried(NamedTuple):
    """Out-of-fold results at each exit, from which thresholds can be derived for any `FidelityTarget`."""

    sureness: list[NDArray[np.float32]]
    """The confidence (images,) at each exit."""
    worths: list[Worth]
    """The fidelity that the images would have if they took each exit."""

    def thresholds(self, asked: Asked) -> tuple[float, ...]:
        """Return the minimum confidence at each exit that achieves the `required` fidelity."""
        return tuple(thresholds_for(self.sureness, self.worths, asked))


def cosine_of(made: Tensor, wanted: Tensor) -> NDArray[np.float32]:
    """Return the cosine similarity of each image's flattened `features` and `target`."""
    cosines: NDArray[np.float32] = F.cosine_similarity(made.flatten(1), wanted.flatten(1)).numpy()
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
        return (self.sureness(features, similarity), *state)

    def run(self, *inputs: Tensor) -> tuple[Tensor, Tensor, tuple[Tensor, ...]]:
        """Return the uncorrected features, the last block's input-output similarity (batch,) and the next state."""
        state = self.start(*inputs)
        before = state.on_the_grid()
        for index in self.blocks:
            before = state.on_the_grid()
            self.reduced.block(state, index)
        similarity = F.cosine_similarity(state.on_the_grid(), before, dim=-1).mean(dim=1)
        merged = (state.sizes, state.where.float()) if self.reduced.shortcuts.merge else ()
        return self.reduced.finish(state), similarity, (state.tokens, *merged)

    def start(self, *inputs: Tensor) -> Tokens:
        """Build the token state for this stage's first block from pixels or the previous stage's output."""
        if self.is_first:
            return self.reduced.start(inputs[0])
        if self.reduced.shortcuts.merge:
            return Tokens(inputs[0], inputs[1], inputs[2].long())
        return Tokens.all_of(inputs[0])

    def sureness(self, features: Tensor, unchanged: Tensor) -> Tensor:
        """Return the exit confidence (batch,) for `features` (batch, tokens, dim) that have not passed the bridge."""
        bridge = self.bridge
        return self.sureness_of(bridge.mean(features) if isinstance(bridge, Bridge) else features, unchanged)

    def sureness_of(self, bridged: Tensor, unchanged: Tensor) -> Tensor:
        """Return the top-two class margin of bridged features or their mean, or `similarity` if there is no head."""
        if not isinstance(self.reduced.model.head, nn.Linear):
            return unchanged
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
            self.stage.reduced.block(state, index)
        features: Tensor = self.stage.bridge(self.stage.reduced.finish(state))
        return features


class Leaving(nn.Module):
    """Computes the features of exiting images from a stage's tokens and, with token merging, their index map."""

    def __init__(self, stage: Stage) -> None:
        super().__init__()
        self.stage = stage

    def forward(self, tokens: Tensor, where: Tensor | None = None) -> Tensor:
        state = Tokens.all_of(tokens) if where is None else Tokens(tokens, tokens[..., 0], where.long())
        features: Tensor = self.stage.bridge(self.stage.reduced.finish(state))
        return features


class FirstLook(nn.Module):
    """The low-resolution pass of a cascade. Returns features and the confidence that decides whether to use them."""

    def __init__(self, stage: Stage) -> None:
        super().__init__()
        self.stage = stage

    def forward(self, pixels: Tensor) -> tuple[Tensor, Tensor]:
        raw_features, similarity, _ = self.stage.run(pixels)
        features = self.stage.bridge(raw_features)
        return features, self.stage.sureness_of(features, similarity)


def stages_of(reduced: ReducedVit, exits: Sequence[int]) -> list[Stage]:
    """Split the model after each of the ascending block counts in `exits`, and return the stages without bridges."""
    cuts = [0, *exits, reduced.run[-1] + 1]
    return [
        Stage(reduced, [index for index in reduced.run if start <= index < end], is_first=number == 0)
        for number, (start, end) in enumerate(pairwise(cuts))
    ]


def thresholds_for(sureness: Sequence[NDArray[np.float32]], worths: Sequence[Worth], asked: Asked) -> list[float]:
    """Return the lowest confidence threshold per exit at which the exiting images meet the `required` fidelity.

    `confidence` and `scores` cover every image at every exit. An exit that no image should take gets the unreachable
    threshold 2.0.
    """
    thresholds = []
    is_remaining = np.ones(len(sureness[0]), bool) if sureness else np.zeros(0, bool)
    for at_exit, score in zip(sureness, worths, strict=True):
        order = np.argsort(-at_exit[is_remaining], kind="stable")
        is_enough = np.ones(len(order), bool)
        for values, minimum in zip(score, asked, strict=True):
            is_enough &= np.cumsum(values[is_remaining][order]) / np.arange(1, len(order) + 1) >= minimum
        enough = np.flatnonzero(is_enough)
        threshold = float(at_exit[is_remaining][order][enough[-1]]) if len(enough) else 2.0
        thresholds.append(threshold)
        is_remaining &= at_exit < threshold
    return thresholds


@torch.inference_mode()
def layer_agreement(model: VisionTransformer, pixels: Tensor) -> list[float]:
    """Return each block's mean input-output cosine similarity. Blocks near 1 are candidates for skipping."""
    tokens, agreement = model.embed(pixels), []
    for block in model.blocks:
        after = block(tokens)
        agreement.append(float(F.cosine_similarity(tokens, after, dim=-1).mean()))
        tokens = after
    return agreement
