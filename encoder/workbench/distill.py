"""Knowledge distillation: trains a smaller student to reproduce a teacher's features on unlabeled images.

The loss is a weighted sum of three terms: the cosine distance between tokens; the divergence of temperature-scaled
logits, if the teacher has a head (Hinton et al., "Distilling the Knowledge in a Neural Network", 2015, section 2); and
the divergence of the last block's attention (Wang et al., "MiniLM", 2020, section 3.1). A student as wide as its
teacher is initialized from evenly spaced teacher blocks (Sanh et al., "DistilBERT", 2019, section 3), so it shows gains
within minutes.

Optional magnitude pruning follows the cubic schedule of Zhu and Gupta ("To Prune, or Not to Prune", 2017, section 3),
which lets the remaining weights compensate. Optional quantization-aware training rounds weights and activations to INT8
for the last third of the run, with straight-through gradients (Jacob et al., "Quantization and Training of Neural
Networks", 2018, section 3).
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parametrize

from ...protocol.errors import InvalidValue
from ..models.vit import Block, VisionTransformer, VitShape
from ..shortcuts.weight_compression import magnitude_mask
from .train_tiny import schedule_learning_rate

PRUNING_START, PRUNING_END = 0.1, 0.6
QUANTIZATION_START = 2 / 3


@dataclass(frozen=True, slots=True)
class Recipe:
    """Distillation hyperparameters. `features`, `logits` and `attention` are the weights of the loss terms."""

    features: float = 1.0
    logits: float = 0.5
    attention: float = 0.5
    temperature: float = 2.0
    sparsity: float = 0.0
    """The final fraction of zero weights in the linear layers."""
    is_quantization_aware: bool = False
    """Whether to use quantization-aware training for INT8."""
    learning_rate: float = 5e-4
    batch: int = 32

    def __post_init__(self) -> None:
        if self.temperature <= 0:
            raise InvalidValue(f"temperature {self.temperature:g}: expected above 0")
        if not 0 <= self.sparsity < 1:
            raise InvalidValue(f"sparsity {self.sparsity:g}: expected 0 to below 1")
        if min(self.features, self.logits, self.attention) < 0 or not self.features + self.logits + self.attention:
            raise InvalidValue("weights of features, logits and attention: expected 0 or more, and not all 0")
        if self.batch < 1 or self.learning_rate <= 0:
            raise InvalidValue(f"batch {self.batch}, learning rate {self.learning_rate:g}: expected above 0")


@dataclass(frozen=True, slots=True)
class Outputs:
    """The model outputs that the student learns to match."""

    tokens: Tensor
    """(batch, tokens, dim)"""
    logits: Tensor | None
    """Shape (batch, classes), or None if the model has no classification head."""
    attention: Tensor
    """The logarithm of the last block's attention averaged over heads, (batch, tokens, tokens)."""


def create_student(teacher: VisionTransformer, depth: int, dim: int = 0, heads: int = 0) -> VisionTransformer:
    """Create a student with `depth` blocks. It inherits the teacher's weights if its width and head count match.

    A `dim` or `heads` of 0 is derived from the teacher. Raises `InvalidValue` if the dimensions are invalid.
    """
    shape = teacher.shape
    if not 1 <= depth <= shape.depth:
        raise InvalidValue(f"a student of {depth} blocks: expected 1 to {shape.depth}, the teacher's depth")
    dim, heads = dim or shape.dim, heads or (shape.heads if not dim else max(1, dim * shape.heads // shape.dim))
    if dim % heads:
        raise InvalidValue(f"a student of dim {dim} with {heads} heads: dim must be divisible by heads")
    stem = (*shape.stem[:-1], dim) if shape.stem else ()
    student = VisionTransformer(
        replace(shape, depth=depth, dim=dim, heads=heads, stem=stem, mlp_dim=_scale_mlp_dim(shape, dim))
    )
    if (dim, heads) == (shape.dim, shape.heads):
        chosen = [round((index + 0.5) * shape.depth / depth - 0.5) for index in range(depth)]
        weights = {name: weight for name, weight in teacher.state_dict().items() if not name.startswith("blocks.")}
        student.load_state_dict(weights, strict=False)
        for block, index in zip(student.blocks, chosen, strict=True):
            block.load_state_dict(teacher.blocks[index].state_dict())
    return student.eval()


def _scale_mlp_dim(shape: VitShape, dim: int) -> int:
    """Return the teacher's `mlp_dim` scaled to a student of width `dim`, or 0 if the teacher uses `mlp_ratio`."""
    return shape.mlp_dim * dim // shape.dim if shape.mlp_dim else 0


def compute_outputs(model: VisionTransformer, pixels: Tensor) -> Outputs:
    """Run `model` on `pixels` (batch, 3, side, side) and return its tokens, logits and final attention map."""
    tokens = model.embed(pixels)
    *before, last = model.blocks
    for block in before:
        tokens = block(tokens)
    assert isinstance(last, Block)
    output = last.apply_attention(tokens)
    scores = (
        output.query @ output.key.transpose(-1, -2) * output.key.shape[-1] ** -0.5
    )  # (batch, heads, tokens, tokens)
    features = model.norm(last.apply_mlp(output.tokens))
    logits = model.classify(features) if isinstance(model.head, nn.Linear) else None
    return Outputs(features, logits, scores.softmax(dim=-1).mean(dim=1).clamp(min=1e-9).log())


class Distiller:
    """Trains a student. Call `step` repeatedly, then `finish` once."""

    def __init__(self, teacher: VisionTransformer, student: VisionTransformer, recipe: Recipe) -> None:
        self.teacher, self.student, self.recipe = teacher.eval(), student, recipe
        dim, teacher_dim = student.shape.dim, teacher.shape.dim
        self._projection: nn.Module = nn.Linear(dim, teacher_dim) if dim != teacher_dim else nn.Identity()
        """Projects the student's tokens to the teacher's width. It is discarded after training."""
        self._masks: dict[str, Tensor] = {}
        self._optimizer = torch.optim.AdamW(
            [*student.parameters(), *self._projection.parameters()], recipe.learning_rate, weight_decay=0.01
        )

    def step(self, pixels: Tensor, progress: float) -> dict[str, float]:
        """Train on one batch and return the losses by name. `progress` is the elapsed fraction of the run."""
        recipe = self.recipe
        for group in self._optimizer.param_groups:
            group["lr"] = recipe.learning_rate * schedule_learning_rate(progress)
        if recipe.is_quantization_aware and progress >= QUANTIZATION_START:
            enable_fake_quantization(self.student)
        self.student.train()
        with torch.no_grad():
            target = compute_outputs(self.teacher, pixels)
        losses = self.compute_losses(compute_outputs(self.student, pixels), target)
        self._optimizer.zero_grad()
        torch.autograd.backward(torch.stack(list(losses.values())).sum())
        nn.utils.clip_grad_norm_(self.student.parameters(), 1.0)
        self._optimizer.step()
        self._prune(progress)
        self.student.eval()
        return {name: float(loss.detach()) for name, loss in losses.items()}

    def compute_losses(self, outputs: Outputs, target: Outputs) -> dict[str, Tensor]:
        """Return the weighted loss terms by name. Raises `InvalidValue` if no term applies."""
        recipe = self.recipe
        losses: dict[str, Tensor] = {}
        if recipe.features:
            cosine = F.cosine_similarity(self._projection(outputs.tokens), target.tokens, dim=-1).mean()
            losses["features"] = recipe.features * (1 - cosine)
        if recipe.logits and outputs.logits is not None and target.logits is not None:
            losses["logits"] = recipe.logits * compute_soft_target_loss(
                outputs.logits, target.logits, recipe.temperature
            )
        if recipe.attention:
            distance = (
                F.kl_div(outputs.attention, target.attention, log_target=True, reduction="none").sum(dim=-1).mean()
            )
            losses["attention"] = recipe.attention * distance
        if not losses:
            raise InvalidValue("only the logit loss is enabled, but the teacher has no head")
        return losses

    def finish(self) -> VisionTransformer:
        """Remove fake quantization and return the student. Pruned weights stay zero; the runtime quantizes the rest."""
        for layer in _list_linear_layers(self.student):
            if parametrize.is_parametrized(layer, "weight"):
                parametrize.remove_parametrizations(layer, "weight", leave_parametrized=False)
        return self.student.eval()

    def _prune(self, progress: float) -> None:
        """Zero the student's smallest weights to reach the sparsity scheduled for `progress`."""
        fraction = schedule_sparsity(progress, self.recipe.sparsity)
        if not fraction:
            return
        with torch.no_grad():
            for layer in _list_linear_layers(self.student):
                weight = _get_raw_weight(layer)
                weight *= magnitude_mask(weight, fraction)


def compute_soft_target_loss(logits: Tensor, teacher_logits: Tensor, temperature: float) -> Tensor:
    """Return the KL divergence of the temperature-scaled logits, times temperature² to preserve the gradient scale."""
    target = (teacher_logits / temperature).log_softmax(dim=-1)
    predicted = (logits / temperature).log_softmax(dim=-1)
    return F.kl_div(predicted, target, log_target=True, reduction="batchmean") * temperature**2


def schedule_sparsity(progress: float, final: float) -> float:
    """Return the target sparsity at `progress` (0 to 1). It rises fastest early, while many weights are redundant."""
    if progress < PRUNING_START or not final:
        return 0.0
    left = max(0.0, 1 - (progress - PRUNING_START) / (PRUNING_END - PRUNING_START))
    return final * (1 - left**3)


class FakeQuantizer(nn.Module):
    """Rounds weights to INT8 per channel and back, with a straight-through gradient."""

    def forward(self, weight: Tensor) -> Tensor:
        scale = weight.detach().abs().amax(dim=1, keepdim=True).clamp(min=1e-12) / 127
        rounded = (weight / scale).round() * scale
        return weight + (rounded - weight).detach()


def enable_fake_quantization(model: nn.Module) -> None:
    """Make the model's linear layers simulate INT8 by rounding weights per channel and inputs per tensor."""
    for layer in _list_linear_layers(model):
        if not parametrize.is_parametrized(layer, "weight"):
            parametrize.register_parametrization(layer, "weight", FakeQuantizer())
            layer.register_forward_pre_hook(_round_inputs)


def _round_inputs(layer: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    """Round a layer's input to INT8, as a forward pre-hook, for as long as fake quantization is enabled."""
    if not parametrize.is_parametrized(layer, "weight"):
        return inputs
    scale = inputs[0].detach().abs().amax().clamp(min=1e-12) / 127
    return (inputs[0] + ((inputs[0] / scale).round() * scale - inputs[0]).detach(),)


def _list_linear_layers(model: nn.Module) -> list[nn.Linear]:
    return [module for module in model.modules() if isinstance(module, nn.Linear)]


def _get_raw_weight(layer: nn.Linear) -> Tensor:
    """Return the layer's underlying weight, bypassing any fake quantization."""
    if parametrize.is_parametrized(layer, "weight"):
        original: Tensor = layer.parametrizations.weight.original  # type: ignore[union-attr,assignment]
        return original
    return layer.weight
