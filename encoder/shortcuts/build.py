"""Builds an optimized tower from a baseline model and options by fitting, exporting, quantizing and compiling."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor, nn

from ...protocol.errors import InvalidValue
from ..models.vit import VisionTransformer
from ..runtimes import Array, Graph, Runtime, open_graph
from ..runtimes.torch_graph import TorchGraph
from .bridge import BridgeFitter, fit_bridge
from .calibration import make_synthetic_images
from .detail import measure_detail_bits
from .exits import (
    CascadeFirstPass,
    ExitCalibration,
    ExitHead,
    FidelityScores,
    FidelityTarget,
    LastStage,
    Stage,
    calibrate_thresholds,
    split_stages,
)
from .export import export_onnx, verify_export
from .options import Options, Precision
from .quantization import quantize_int8
from .reduced import ReducedVit
from .shortcuts import Shortcuts, SlimOptions
from .slim import slim_model
from .towers import EXIT_HEAD, MAIN, SMALL, STAGE, Tower, assemble_tower, select_exit_inputs

CALIBRATION_IMAGES = 32
"""The number of images used to calibrate activation ranges."""
SMOOTHING_IMAGES = 4
"""The number of images from which dynamic quantization estimates the magnitude of each channel."""
_CHUNK = 64  # The batch size while fitting.


@dataclass(frozen=True, slots=True)
class BuildResult:
    """An optimized tower, its ONNX files (none for torch) and its options with the calibrated thresholds filled in."""

    options: Options
    files: dict[str, bytes]
    tower: Tower
    exit_calibration: ExitCalibration | None = None
    """Per-exit results, if the tower has early exits. Other thresholds can be derived from them without refitting."""

    @property
    def model_bytes(self) -> int:
        """The total size of the ONNX files."""
        return sum(map(len, self.files.values()))


def build(
    model: VisionTransformer,
    options: Options,
    images: Array | None = None,
    *,
    threads: int = 1,
    batch: int = 1,
    required: FidelityTarget | None = None,
    baseline: Array | None = None,
) -> BuildResult:
    """Build the optimized tower that `options` describes.

    Args:
        images: Preprocessed images (count, 3, side, side) for fitting and calibration.
        batch: The fixed batch size of exported graphs. Above 1, early exits and routing require torch.
        required: The mean fidelity required of images that exit early or run at low resolution.
        baseline: The unmodified model's features for `images`, if already computed.

    Raises:
        InvalidValue: If the options do not suit the model, or need images and none were given.
    """
    needs_images = options.needs_fitting or options.precision.is_static
    if needs_images and images is None:
        raise InvalidValue(f"{options}: fitting requires sample images, but none were given")
    target = None
    if options.needs_fitting:
        assert images is not None
        target = torch.from_numpy(baseline) if baseline is not None else run_batched(model, torch.from_numpy(images))
    options, modules, tried = fit_modules(model, options, images, target, required or FidelityTarget())
    if options.runtime is Runtime.TORCH:
        graphs: dict[str, Graph] = {
            name: TorchGraph(module, is_bfloat16=options.precision.is_bfloat16) for name, module in modules.items()
        }
        return BuildResult(options, {}, assemble_tower(options, graphs), tried)
    side = model.shape.image_side
    examples = images if images is not None else make_synthetic_images(side, side)
    files = _export_modules(options, modules, examples, batch)
    graphs = {
        name: open_graph(
            options.runtime,
            file,
            threads,
            is_bfloat16=options.precision.is_bfloat16,
            is_float16=options.precision.is_float16,
        )
        for name, file in files.items()
    }
    if options.precision is Precision.FLOAT32:
        for name, inputs in _iter_graph_inputs(modules, _split_batches(examples, batch)):
            verify_export(modules[name], graphs[name], inputs)
            break
    return BuildResult(options, files, assemble_tower(options, graphs), tried)


def fit_modules(
    model: VisionTransformer, options: Options, images: Array | None, target: Tensor | None, required: FidelityTarget
) -> tuple[Options, dict[str, nn.Module], ExitCalibration | None]:
    """Create the torch modules for `options` and fit them to `target`, the baseline features of `images`.

    Returns the options with calibrated thresholds, the modules by graph name, and the early-exit results if any.
    """
    pixels = None if images is None else torch.from_numpy(images)
    options.slim.check(options.shortcuts, model.shape.depth)
    # Weight pruning needs a bridge even if no other shortcut is enabled.
    is_bridged = options.shortcuts.is_bridged and options.slim != SlimOptions()
    if options.slim != SlimOptions():
        assert pixels is not None
        model = slim_model(model, options.slim, pixels)
    modules: dict[str, nn.Module] = {}
    if required.agreement and not isinstance(model.head, nn.Linear):
        raise InvalidValue(f"an agreement of {required.agreement:g}: the model has no head for classification")
    if options.small_side:
        assert pixels is not None
        assert target is not None
        small = replace(options.shortcuts, side=options.small_side)
        if options.is_cascade:
            options, modules[SMALL] = _fit_cascade(model, options, small, pixels, target, required)
        else:
            options, modules[SMALL] = _fit_detail_routing(model, options, small, pixels, target, required)
    if options.exits:
        assert pixels is not None
        assert target is not None
        options, stages, tried = _fit_exits(model, options, pixels, target, required)
        return options, modules | stages, tried
    return options, modules | {MAIN: build_reduced(model, options.shortcuts, pixels, target, is_bridged)}, None


def build_reduced(
    model: VisionTransformer,
    shortcuts: Shortcuts,
    pixels: Tensor | None,
    target: Tensor | None,
    is_changed: bool = False,
) -> ReducedVit:
    """Apply `shortcuts` to `model` and, if they request a bridge, fit one to the `target` features.

    Set `is_changed` if `model` already differs from the baseline, so that a bridge is useful without other shortcuts.
    """
    reduced = ReducedVit(model, shortcuts).eval()
    if shortcuts.is_bridged and (is_changed or shortcuts != Shortcuts(is_bridged=True)):
        assert pixels is not None
        assert target is not None
        reduced.bridge = fit_bridge(run_batched(reduced, pixels), target)
    return reduced


def _fit_detail_routing(
    model: VisionTransformer,
    options: Options,
    shortcuts: Shortcuts,
    pixels: Tensor,
    target: Tensor,
    required: FidelityTarget,
) -> tuple[Options, ReducedVit]:
    """Fit the low-resolution model for low-detail images. Return the options with its threshold, and the model."""
    reduced = ReducedVit(model, shortcuts).eval()
    features = run_batched(reduced, pixels)
    if shortcuts.is_bridged:
        fit = BridgeFitter(features, target)
        reduced.bridge, features = fit.solve(), fit.predict_held_out()
    if not options.small_bits:
        score = FidelityScores.measure(model, features, target)
        simplicity = np.array([-measure_detail_bits(image) for image in pixels.numpy()], np.float32)
        (threshold,) = calibrate_thresholds([simplicity], [score], required)
        options = replace(options, small_bits=-threshold)
    return options, reduced


def _fit_cascade(
    model: VisionTransformer,
    options: Options,
    shortcuts: Shortcuts,
    pixels: Tensor,
    target: Tensor,
    required: FidelityTarget,
) -> tuple[Options, CascadeFirstPass]:
    """Fit a cascade's low-resolution pass. Return the options with its confidence threshold, and the module."""
    reduced = ReducedVit(model, shortcuts).eval()
    stage = Stage(reduced, reduced.block_indexes, is_first=True)
    (confidence, score), _ = _fit_stage(stage, (pixels,), target, shortcuts.is_bridged)
    if not options.small_sureness:
        (threshold,) = calibrate_thresholds([confidence], [score], required)
        options = replace(options, small_sureness=threshold)
    return options, CascadeFirstPass(stage)


def _fit_exits(
    model: VisionTransformer, options: Options, pixels: Tensor, target: Tensor, required: FidelityTarget
) -> tuple[Options, dict[str, nn.Module], ExitCalibration]:
    """Split the model into early-exit stages and fit their bridges and thresholds.

    Returns the updated options, the modules by graph name, and the per-image results at each exit.
    """
    shape = model.shape
    for block in options.exits:
        if not 0 < block < (options.shortcuts.depth or shape.depth):
            raise InvalidValue(f"exit after {block} blocks: the model has {shape.depth}")
    reduced = ReducedVit(model, options.shortcuts).eval()
    is_whole = options.shortcuts == Shortcuts(is_bridged=True) and options.slim == SlimOptions()
    stages = split_stages(reduced, options.exits)
    state: tuple[Tensor, ...] = (pixels,)
    tried = ExitCalibration([], [])
    for stage in stages[:-1]:
        (confidence, score), state = _fit_stage(stage, state, target, options.shortcuts.is_bridged)
        tried.confidence.append(confidence)
        tried.scores.append(score)
    if options.shortcuts.is_bridged and not is_whole:
        features, *_ = _run_stage_batched(stages[-1], state)
        stages[-1].bridge = fit_bridge(features, target)
    if not options.exit_sureness:
        options = replace(options, exit_sureness=tried.compute_thresholds(required))
    modules: dict[str, nn.Module] = {}
    for index, stage in enumerate(stages[:-1]):
        modules |= {f"{STAGE}{index}": stage, f"{EXIT_HEAD}{index}": ExitHead(stage)}
    return options, modules | {f"{STAGE}{len(stages) - 1}": LastStage(stages[-1])}, tried


def _fit_stage(
    stage: Stage, state: tuple[Tensor, ...], target: Tensor, is_bridged: bool
) -> tuple[tuple[Array, FidelityScores], tuple[Tensor, ...]]:
    """Fit a stage's bridge and return ((confidence, fidelity), input of the next stage).

    The per-image confidence and fidelity are computed from out-of-fold predictions.
    """
    features, similarity, after = _run_stage_batched(stage, state)
    if is_bridged:
        fit = BridgeFitter(features, target)
        stage.bridge, features = fit.solve(), fit.predict_held_out()
    with torch.inference_mode():
        confidence = stage.compute_bridged_confidence(features, similarity)
    return (confidence.numpy(), FidelityScores.measure(stage.reduced.model, features, target)), after


@torch.inference_mode()
def _run_stage_batched(stage: Stage, state: tuple[Tensor, ...]) -> tuple[Tensor, Tensor, tuple[Tensor, ...]]:
    """Call `stage.run` in batches and concatenate each of its outputs."""
    chunks = [stage.run(*chunk) for chunk in zip(*(torch.split(tensor, _CHUNK) for tensor in state), strict=True)]
    features, similarity, states = zip(*chunks, strict=True)
    return torch.cat(features), torch.cat(similarity), tuple(map(torch.cat, zip(*states, strict=True)))


@torch.inference_mode()
def run_batched(module: Callable[[Tensor], Tensor], pixels: Tensor) -> Tensor:
    """Run `module` on `pixels` in batches, without gradients, and concatenate the outputs."""
    return torch.cat([module(chunk) for chunk in torch.split(pixels, _CHUNK)])


def _export_modules(
    options: Options, modules: Mapping[str, nn.Module], examples: Array, batch: int
) -> dict[str, bytes]:
    """Export each module to ONNX, quantize it if `options` says so, and return the files by graph name."""
    files: dict[str, bytes] = {}
    calibration: dict[str, list[tuple[Array, ...]]] = {name: [] for name in modules}
    count = CALIBRATION_IMAGES if options.precision.is_static else SMOOTHING_IMAGES
    for name, inputs in _iter_graph_inputs(modules, _split_batches(examples[:count], batch)):
        calibration[name].append(inputs)
    for name, module in modules.items():
        inputs = calibration[name][0]
        outputs = ["features", "sureness"] if isinstance(module, CascadeFirstPass) else ["features"]
        if isinstance(module, Stage):
            outputs = ["sureness", "tokens", "sizes", "where"][: len(TorchGraph(module).run(*inputs))]
        file = export_onnx(module, [torch.from_numpy(array) for array in inputs], outputs)
        if options.precision is Precision.INT8 or options.precision.is_static:
            file = quantize_int8(file, calibration[name], is_static=options.precision.is_static)
        files[name] = file
    return files


def _iter_graph_inputs(
    modules: Mapping[str, nn.Module], batches: Sequence[Array]
) -> Iterator[tuple[str, tuple[Array, ...]]]:
    """Yield (graph name, inputs) for every graph and batch, in execution order."""
    for pixels in batches:
        state: tuple[Array, ...] = (pixels,)
        for name, module in modules.items():
            if isinstance(module, ExitHead):
                yield name, select_exit_inputs(state)
            elif isinstance(module, Stage | LastStage):
                yield name, state
            else:
                yield name, (pixels,)
            if isinstance(module, Stage):
                state = tuple(TorchGraph(module).run(*state)[1:])


def _split_batches(images: Array, batch: int) -> list[Array]:
    """Split `images` into batches of exactly `batch`, repeating images if there are too few for one."""
    count = max(1, len(images) // batch)
    return [images[np.arange(index * batch, (index + 1) * batch) % len(images)] for index in range(count)]
