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
from .bridge import BridgeFit, fit_bridge
from .detail import detail_bits
from .exits import Asked, FirstLook, LastStage, Leaving, Stage, Tried, Worth, stages_of, thresholds_for
from .export import check, exported
from .options import Options, Precision
from .quantization import dynamic_int8, static_int8
from .reduced import ReducedVit
from .shortcuts import Shortcuts, Slim
from .slim import slim
from .towers import LEAVE, MAIN, SMALL, STAGE, Tower, left, tower_of

CALIBRATION_IMAGES = 32
"""The number of images used to calibrate activation ranges."""
_CHUNK = 64  # The batch size while fitting.


@dataclass(frozen=True, slots=True)
class Built:
    """An optimized tower, its ONNX files (none for torch) and its options with the calibrated thresholds filled in."""

    options: Options
    files: dict[str, bytes]
    tower: Tower
    tried: Tried | None = None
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
    asked: Asked | None = None,
    plain: Array | None = None,
) -> Built:
    """Build the optimized tower that `options` describes.

    Args:
        images: Preprocessed images (count, 3, side, side) for fitting and calibration.
        batch: The fixed batch size of exported graphs. Above 1, early exits and routing require torch.
        required: The mean fidelity required of images that exit early or run at low resolution.
        baseline: The unmodified model's features for `images`, if already computed.

    Raises:
        InvalidValue: If the options do not suit the model, or need images and none were given.
    """
    needs_images = options.is_fitted or options.precision in (Precision.INT8_STATIC, Precision.INT8_BFLOAT16)
    if needs_images and images is None:
        raise InvalidValue(f"{options}: fitting requires sample images, but none were given")
    target = None
    if options.is_fitted:
        assert images is not None
        target = torch.from_numpy(plain) if plain is not None else through(model, torch.from_numpy(images))
    options, modules, tried = fitted(model, options, images, target, asked or Asked())
    if options.runtime is Runtime.TORCH:
        graphs: dict[str, Graph] = {
            name: TorchGraph(module, is_bfloat16=options.precision.is_bfloat16) for name, module in modules.items()
        }
        return Built(options, {}, tower_of(options, graphs), tried)
    side = model.shape.image_side
    examples = images if images is not None else np.zeros((1, 3, side, side), np.float32)
    files = _files(options, modules, examples, batch)
    graphs = {
        name: open_graph(options.runtime, file, threads, is_bfloat16=options.precision.is_bfloat16)
        for name, file in files.items()
    }
    if options.precision is Precision.FLOAT32:
        for name, inputs in _inputs(modules, _batches(examples, batch)):
            check(modules[name], graphs[name], inputs)
            break
    return Built(options, files, tower_of(options, graphs), tried)


def fitted(
    model: VisionTransformer, options: Options, images: Array | None, wanted: Tensor | None, asked: Asked
) -> tuple[Options, dict[str, nn.Module], Tried | None]:
    """Create the torch modules for `options` and fit them to `target`, the baseline features of `images`.

    Returns the options with calibrated thresholds, the modules by graph name, and the early-exit results if any.
    """
    pixels = None if images is None else torch.from_numpy(images)
    options.slim.check(options.shortcuts, model.shape.depth)
    # Weight pruning needs a bridge even if no other shortcut is enabled.
    is_bridged = options.shortcuts.is_bridged and options.slim != Slim()
    if options.slim != Slim():
        assert pixels is not None
        model = slim(model, options.slim, pixels)
    modules: dict[str, nn.Module] = {}
    if asked.agreement and not isinstance(model.head, nn.Linear):
        raise InvalidValue(f"an agreement of {asked.agreement:g}: the model has no head for classification")
    if options.small_side:
        assert pixels is not None
        assert wanted is not None
        small = replace(options.shortcuts, side=options.small_side)
        if options.is_cascade:
            options, modules[SMALL] = _first_look(model, options, small, pixels, wanted, asked)
        else:
            options, modules[SMALL] = _routed(model, options, small, pixels, wanted, asked)
    if options.exits:
        assert pixels is not None
        assert wanted is not None
        options, stages, tried = _with_exits(model, options, pixels, wanted, asked)
        return options, modules | stages, tried
    return options, modules | {MAIN: bridged(model, options.shortcuts, pixels, wanted, is_bridged)}, None


def bridged(
    model: VisionTransformer,
    shortcuts: Shortcuts,
    pixels: Tensor | None,
    wanted: Tensor | None,
    is_changed: bool = False,
) -> ReducedVit:
    """Apply `shortcuts` to `model` and, if they request a bridge, fit one to the `target` features.

    Set `is_changed` if `model` already differs from the baseline, so that a bridge is useful without other shortcuts.
    """
    reduced = ReducedVit(model, shortcuts).eval()
    if shortcuts.is_bridged and (is_changed or shortcuts != Shortcuts(is_bridged=True)):
        assert pixels is not None
        assert wanted is not None
        reduced.bridge = fit_bridge(through(reduced, pixels), wanted)
    return reduced


def _routed(
    model: VisionTransformer, options: Options, shortcuts: Shortcuts, pixels: Tensor, wanted: Tensor, asked: Asked
) -> tuple[Options, ReducedVit]:
    """Fit the low-resolution model for low-detail images. Return the options with its threshold, and the model."""
    reduced = ReducedVit(model, shortcuts).eval()
    features = through(reduced, pixels)
    if shortcuts.is_bridged:
        fit = BridgeFit(features, wanted)
        reduced.bridge, features = fit.bridge(), fit.held_out()
    if not options.small_bits:
        score = Worth.of(model, features, wanted)
        simplicity = np.array([-detail_bits(image) for image in pixels.numpy()], np.float32)
        (threshold,) = thresholds_for([simplicity], [score], asked)
        options = replace(options, small_bits=-threshold)
    return options, reduced


def _first_look(
    model: VisionTransformer, options: Options, shortcuts: Shortcuts, pixels: Tensor, wanted: Tensor, asked: Asked
) -> tuple[Options, FirstLook]:
    """Fit a cascade's low-resolution pass. Return the options with its confidence threshold, and the module."""
    reduced = ReducedVit(model, shortcuts).eval()
    stage = Stage(reduced, reduced.run, is_first=True)
    (confidence, score), _ = _tried(stage, (pixels,), wanted, shortcuts.is_bridged)
    if not options.small_sureness:
        (threshold,) = thresholds_for([confidence], [score], asked)
        options = replace(options, small_sureness=threshold)
    return options, FirstLook(stage)


def _with_exits(
    model: VisionTransformer, options: Options, pixels: Tensor, wanted: Tensor, asked: Asked
) -> tuple[Options, dict[str, nn.Module], Tried]:
    """Split the model into early-exit stages and fit their bridges and thresholds.

    Returns the updated options, the modules by graph name, and the per-image results at each exit.
    """
    shape = model.shape
    for block in options.exits:
        if not 0 < block < (options.shortcuts.depth or shape.depth):
            raise InvalidValue(f"exit after {block} blocks: the model has {shape.depth}")
    reduced = ReducedVit(model, options.shortcuts).eval()
    is_whole = options.shortcuts == Shortcuts(is_bridged=True) and options.slim == Slim()
    stages = stages_of(reduced, options.exits)
    state: tuple[Tensor, ...] = (pixels,)
    tried = Tried([], [])
    for stage in stages[:-1]:
        (confidence, score), state = _tried(stage, state, wanted, options.shortcuts.is_bridged)
        tried.sureness.append(confidence)
        tried.worths.append(score)
    if options.shortcuts.is_bridged and not is_whole:
        features, *_ = _through_stage(stages[-1], state)
        stages[-1].bridge = fit_bridge(features, wanted)
    if not options.exit_sureness:
        options = replace(options, exit_sureness=tried.thresholds(asked))
    modules: dict[str, nn.Module] = {}
    for index, stage in enumerate(stages[:-1]):
        modules |= {f"{STAGE}{index}": stage, f"{LEAVE}{index}": Leaving(stage)}
    return options, modules | {f"{STAGE}{len(stages) - 1}": LastStage(stages[-1])}, tried


def _tried(
    stage: Stage, state: tuple[Tensor, ...], wanted: Tensor, is_bridged: bool
) -> tuple[tuple[Array, Worth], tuple[Tensor, ...]]:
    """Fit a stage's bridge and return ((confidence, fidelity), input of the next stage).

    The per-image confidence and fidelity are computed from out-of-fold predictions.
    """
    features, similarity, after = _through_stage(stage, state)
    if is_bridged:
        fit = BridgeFit(features, wanted)
        stage.bridge, features = fit.bridge(), fit.held_out()
    with torch.inference_mode():
        confidence = stage.sureness_of(features, similarity)
    return (confidence.numpy(), Worth.of(stage.reduced.model, features, wanted)), after


@torch.inference_mode()
def _through_stage(stage: Stage, state: tuple[Tensor, ...]) -> tuple[Tensor, Tensor, tuple[Tensor, ...]]:
    """Call `stage.run` in batches and concatenate each of its outputs."""
    chunks = [stage.run(*chunk) for chunk in zip(*(torch.split(tensor, _CHUNK) for tensor in state), strict=True)]
    features, similarity, states = zip(*chunks, strict=True)
    return torch.cat(features), torch.cat(similarity), tuple(map(torch.cat, zip(*states, strict=True)))


@torch.inference_mode()
def through(module: Callable[[Tensor], Tensor], pixels: Tensor) -> Tensor:
    """Run `module` on `pixels` in batches, without gradients, and concatenate the outputs."""
    return torch.cat([module(chunk) for chunk in torch.split(pixels, _CHUNK)])


def _files(options: Options, modules: Mapping[str, nn.Module], examples: Array, batch: int) -> dict[str, bytes]:
    """Export each module to ONNX, quantize it if `options` says so, and return the files by graph name."""
    files: dict[str, bytes] = {}
    calibration: dict[str, list[tuple[Array, ...]]] = {name: [] for name in modules}
    count = CALIBRATION_IMAGES if options.precision in (Precision.INT8_STATIC, Precision.INT8_BFLOAT16) else 1
    for name, inputs in _inputs(modules, _batches(examples[:count], batch)):
        calibration[name].append(inputs)
    for name, module in modules.items():
        inputs = calibration[name][0]
        outputs = ["features", "sureness"] if isinstance(module, FirstLook) else ["features"]
        if isinstance(module, Stage):
            outputs = ["sureness", "tokens", "sizes", "where"][: len(TorchGraph(module).run(*inputs))]
        file = exported(module, [torch.from_numpy(array) for array in inputs], outputs)
        if options.precision is Precision.INT8:
            file = dynamic_int8(file)
        elif options.precision in (Precision.INT8_STATIC, Precision.INT8_BFLOAT16):
            file = static_int8(file, calibration[name])
        files[name] = file
    return files


def _inputs(modules: Mapping[str, nn.Module], batches: Sequence[Array]) -> Iterator[tuple[str, tuple[Array, ...]]]:
    """Yield (graph name, inputs) for every graph and batch, in execution order."""
    for pixels in batches:
        state: tuple[Array, ...] = (pixels,)
        for name, module in modules.items():
            if isinstance(module, Leaving):
                yield name, left(state)
            elif isinstance(module, Stage | LastStage):
                yield name, state
            else:
                yield name, (pixels,)
            if isinstance(module, Stage):
                state = tuple(TorchGraph(module).run(*state)[1:])


def _batches(images: Array, batch: int) -> list[Array]:
    """Split `images` into batches of exactly `batch`, repeating images if there are too few for one."""
    count = max(1, len(images) // batch)
    return [images[np.arange(index * batch, (index + 1) * batch) % len(images)] for index in range(count)]
