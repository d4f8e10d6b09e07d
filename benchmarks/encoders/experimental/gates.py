"""Dynamic block skipping: a learned gate before each block decides, per image, whether to run it.

A gate is a linear function of the mean token. During training it is binary in the forward pass and takes the gradient
of its probability (the straight-through estimator; Bengio et al., "Estimating or Propagating Gradients", 2013). Open
gates are penalized, as in Veit and Belongie, "Convolutional Networks with Adaptive Inference Graphs" (2018), section 3.
The model is frozen and the gates learn to preserve its features, so training needs no labels. A skipped block costs
only its gate.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from edgecache.encoder.models.vit import VisionTransformer
from torch import Tensor, nn

OPEN_THRESHOLD = 0.5
_START_LOGIT = 2.0  # Gates start open, and training decides which to close.
_LEARNING_RATE = 0.05
_BATCH = 16


class GatedVit(nn.Module):
    """A ViT with a gate before every block except the first. Untrained gates leave the output unchanged."""

    def __init__(self, model: VisionTransformer) -> None:
        super().__init__()
        self.model = model
        self.gates = nn.ModuleList(nn.Linear(model.shape.dim, 1) for _ in range(model.shape.depth - 1))
        for gate in self.gates:
            assert isinstance(gate, nn.Linear)
            nn.init.zeros_(gate.weight)
            nn.init.constant_(gate.bias, _START_LOGIT)
        self.run_counts = [0] * model.shape.depth
        """The number of images each block has processed during inference."""
        self.images = 0

    def forward(self, pixels: Tensor) -> Tensor:
        if self.training:
            return self.forward_with_gates(pixels)[0]
        tokens = self.model.embed(pixels)
        self.images += len(pixels)
        for index, block in enumerate(self.model.blocks):
            is_open = (
                torch.ones(len(tokens), dtype=torch.bool)
                if index == 0
                else self.probability(index, tokens) > OPEN_THRESHOLD
            )
            self.run_counts[index] += int(is_open.sum())
            if bool(is_open.all()):
                tokens = block(tokens)
            elif bool(is_open.any()):
                tokens = tokens.clone()
                tokens[is_open] = block(tokens[is_open])
        normed: Tensor = self.model.norm(tokens)
        return normed

    def forward_with_gates(self, pixels: Tensor) -> tuple[Tensor, Tensor]:
        """Return the features and the fraction of open gates, both differentiable with respect to the gates."""
        tokens, opened = self.model.embed(pixels), []
        for index, block in enumerate(self.model.blocks):
            if index == 0:
                tokens = block(tokens)
                continue
            probability = self.probability(index, tokens)
            gate = (probability > OPEN_THRESHOLD).float() + probability - probability.detach()
            opened.append(gate.mean())
            tokens = tokens + gate[:, None, None] * (block(tokens) - tokens)
        return self.model.norm(tokens), torch.stack(opened).mean()

    def probability(self, index: int, tokens: Tensor) -> Tensor:
        """Return the probability (batch,) that block `index` should run for each image."""
        logits: Tensor = self.gates[index - 1](F.normalize(tokens.mean(dim=1), dim=-1))
        return logits.sigmoid()[:, 0]

    @property
    def activation_rate(self) -> float:
        """The fraction of blocks executed, averaged over all images so far."""
        return sum(self.run_counts) / (self.images * len(self.run_counts)) if self.images else 1.0


def train_gates(
    gated: GatedVit, pixels: Tensor, target: Tensor, *, penalty: float, steps: int, generator: torch.Generator
) -> list[float]:
    """Train the gates to reproduce the `target` features with few blocks, and return the loss at each step.

    `penalty` is the loss added when all gates are open, in units of cosine distance.
    """
    gated.train()
    gated.model.eval()
    optimizer = torch.optim.Adam(gated.gates.parameters(), lr=_LEARNING_RATE)
    losses = []
    for _ in range(steps):
        chosen = torch.randint(len(pixels), (min(_BATCH, len(pixels)),), generator=generator)
        features, opened = gated.forward_with_gates(pixels[chosen])
        loss = (1 - F.cosine_similarity(features.flatten(1), target[chosen].flatten(1))).mean() + penalty * opened
        optimizer.zero_grad()
        torch.autograd.backward(loss, inputs=list(gated.gates.parameters()))
        optimizer.step()
        losses.append(float(loss.detach()))
    gated.eval()
    return losses


def find_redundant_blocks(similarities: Sequence[float], threshold: float = 0.98) -> tuple[int, ...]:
    """Return the blocks whose input-output similarity exceeds `threshold`, for use as `Shortcuts.skip`.

    `similarities` comes from `measure_block_similarity`. The first block is never included.
    """
    return tuple(block for block, cosine in enumerate(similarities) if block and cosine > threshold)
