"""The tuning search space: each runtime, each individual shortcut and selected combinations."""

from __future__ import annotations

import platform
from collections.abc import Sequence
from dataclasses import replace
from itertools import product

from ..models.vit import SWIGLU, VitShape
from ..runtimes import Runtime
from ..shortcuts.options import PRECISIONS, Options, Precision
from ..shortcuts.shortcuts import Shortcuts, SlimOptions

# The fraction of tokens merged over the full depth, equal to 11, 8, 4 and 13 per block in a ViT-S/16.
MERGE_FRACTIONS = (0.65, 0.5, 0.25, 0.8)
SIDE_FRACTIONS = (0.75, 0.5)
HEAD_FRACTIONS = (2 / 3,)
CHANNEL_FRACTIONS = (0.9, 0.75, 0.5)
RANK_FRACTIONS = (0.75, 0.5)
_RUINOUS_ATTENTION = ("linear", "performer", "linformer", "grouped")
PRUNE_SCHEDULES = ((1.0, 0.9, 0.8, 0.7), (1.0, 0.75, 0.5, 0.25))


def get_baseline() -> Options:
    """Return the reference configuration: torch in float32 without shortcuts."""
    return Options()


def list_runtime_options(installed: Sequence[Runtime]) -> list[Options]:
    """Return every runtime and precision pair without shortcuts, starting with those that are usually fastest."""
    result = [Options(runtime, precision) for runtime in installed for precision in PRECISIONS[runtime]]
    if platform.machine().lower() in ("aarch64", "arm64"):  # OpenVINO uses float16 on Arm and bfloat16 on x86.
        result = [each for each in result if each.runtime is not Runtime.OPENVINO or not each.precision.is_bfloat16]
    else:
        result = [each for each in result if not each.precision.is_float16]
    return sorted(
        result, key=lambda options: (options.runtime is Runtime.TORCH, options.precision is not Precision.INT8)
    )


def find_installed_runtimes() -> list[Runtime]:
    """Return the installed runtimes, with torch first."""
    from importlib.util import find_spec

    packages = {Runtime.TORCH: "torch", Runtime.ONNX: "onnxruntime", Runtime.OPENVINO: "openvino"}
    return [runtime for runtime, package in packages.items() if find_spec(package) is not None]


def list_merge_counts(shape: VitShape) -> list[int]:
    """Return the candidate numbers of tokens to merge per block."""
    counts = [round(fraction * shape.grid_side**2 / shape.depth) for fraction in MERGE_FRACTIONS]
    return list(dict.fromkeys(count for count in counts if count))


def list_input_sizes(shape: VitShape) -> list[int]:
    """Return the candidate reduced input sizes in pixels, largest first."""
    sizes = {round(fraction * shape.grid_side) * shape.patch_side for fraction in SIDE_FRACTIONS}
    return sorted((side for side in sizes if 0 < side < shape.image_side), reverse=True)


def list_single_shortcuts(shape: VitShape, redundant_blocks: Sequence[int]) -> list[Options]:
    """Return a configuration for each individual shortcut, with and without a bridge.

    `redundant_blocks` lists the block indexes, most redundant first.
    """
    depth = shape.depth
    cuts = [Shortcuts(merge=count) for count in list_merge_counts(shape)]
    cuts += [Shortcuts(side=side) for side in list_input_sizes(shape)]
    cuts += [Shortcuts(prune=schedule, prune_by=by) for schedule in PRUNE_SCHEDULES for by in ("attention", "norm")]
    cuts += [
        Shortcuts(skip=(redundant_blocks[0],)),
        Shortcuts(skip=tuple(sorted(redundant_blocks[: max(2, depth // 6)]))),
    ]
    cuts += [Shortcuts(depth=depth - 1), Shortcuts(depth=depth // 2)]
    cuts += [Shortcuts(attention=name) for name in list_attention_variants(shape)]
    bridged = [replace(cut, is_bridged=True) for cut in cuts]
    result = [Options(shortcuts=cut) for pair in zip(cuts, bridged, strict=True) for cut in pair]
    result += [Options(shortcuts=Shortcuts(is_bridged=True), exits=exits) for exits in list_exit_placements(depth)]
    result += [Options(shortcuts=Shortcuts(is_bridged=True), small_side=side) for side in list_input_sizes(shape)]
    result += [
        Options(shortcuts=Shortcuts(is_bridged=True), small_side=side, is_cascade=True)
        for side in list_input_sizes(shape)
    ]
    result += [
        Options(shortcuts=Shortcuts(is_bridged=is_bridged), slim=slim)
        for slim in list_slim_options(shape, redundant_blocks)
        for is_bridged in (False, True)
    ]
    return result


def list_shortcuts(shape: VitShape, redundant_blocks: Sequence[int]) -> list[Options]:
    """Return all individual and combined shortcut configurations, most promising first.

    `redundant_blocks` lists the block indexes, most redundant first.
    """
    everything = [*list_single_shortcuts(shape, redundant_blocks), *list_combinations(shape)]
    return sorted(everything, key=_rank)


def ruins_model(options: Options) -> bool:
    """Return whether `options` has a shortcut that only a model which was trained with it survives.

    On dinov2-small, the pooled cosine was at most 0.21 with each of these (`benchmarks.encoders.techniques`).
    """
    attention = options.shortcuts.attention.partition(":")[0]
    return attention in _RUINOUS_ATTENTION or options.slim.heads != 1 or options.slim.rank != 1


def _rank(options: Options) -> int:
    """Return a sort key that is lowest for the shortcuts most likely to be both fast and accurate.

    Token merging loses the least. A smaller input is the fastest but less accurate, and attention variants, head
    pruning and low-rank factors make the features unusable. A bridge costs almost nothing.

    On dinov2-small, the pooled cosine was 0.99 after merging 5 tokens per block, 0.97 at 168 of 224 pixels (1.7 times
    as fast), and 0.86 after pruning to 70% of the tokens (`benchmarks.encoders.techniques`).
    """
    cuts, slim = options.shortcuts, options.slim
    if cuts.attention or slim.kernels or slim.rank != 1 or slim.heads != 1:
        return 6
    if cuts.prune or cuts.skip or cuts.depth:
        return 5
    if not cuts.is_bridged:
        return 4
    if options.small_side or options.exits:
        return 2
    return 3 if cuts.side else 0 if cuts.merge else 1


def list_slim_options(shape: VitShape, redundant_blocks: Sequence[int]) -> list[SlimOptions]:
    """Return the candidate weight reductions. Convolution replaces attention in the first `redundant_blocks`."""
    result = [SlimOptions(heads=fraction) for fraction in HEAD_FRACTIONS if round(fraction * shape.heads) < shape.heads]
    if shape.activation != SWIGLU:
        result += [SlimOptions(channels=fraction) for fraction in CHANNEL_FRACTIONS] + [
            SlimOptions(rank=fraction) for fraction in RANK_FRACTIONS
        ]
    kernels = {tuple(sorted(redundant_blocks[:count])) for count in (1, max(1, shape.depth // 4))}
    return result + [SlimOptions(kernels=blocks) for blocks in sorted(kernels)]


def list_attention_variants(shape: VitShape) -> list[str]:
    """Return the names of the attention variants that are compatible with the model."""
    half = next((side for side in range(shape.grid_side // 2, 1, -1) if shape.grid_side % side == 0), 0)
    windows = [f"window:{half}", f"shifted:{half}"] if half else []
    fewer = max(1, shape.grid_side**2 // 4)
    groups = [f"grouped:{shape.heads // 2}"] if shape.heads % 2 == 0 else ["grouped:1"]
    return [
        *windows,
        "linear:elu",
        "linear:relu",
        "linear:relu2",
        "performer:128",
        f"linformer:{fewer}",
        *groups,
        "int8",
    ]


def list_exit_placements(depth: int) -> list[tuple[int, ...]]:
    """Return the candidate early-exit placements, as block counts.

    Exits are placed halfway, after each quarter, or after 1/2, 2/3, 3/4 and 11/12 of the depth.
    """
    quarters = tuple(sorted({depth // 4, depth // 2, 3 * depth // 4} - {0, depth}))
    spread = tuple(sorted({round(depth * fraction / 12) for fraction in (6, 8, 9, 11)} - {0, depth}))
    result = [(depth // 2,), quarters, spread]
    return [exits for index, exits in enumerate(result) if exits and exits[0] and exits not in result[:index]]


def list_combinations(shape: VitShape) -> list[Options]:
    """Return bridged configurations that combine compatible shortcuts, mostly token merging with another."""
    result = []
    for count, side, last in product(
        [0, *list_merge_counts(shape)], [0, *list_input_sizes(shape)], [0, shape.depth - 1]
    ):
        if bool(count) + bool(side) + bool(last) < 2:
            continue
        result.append(Options(shortcuts=Shortcuts(side=side, merge=count, depth=last, is_bridged=True)))
    for count in list_merge_counts(shape):
        cuts = Shortcuts(merge=count, is_bridged=True)
        result += [Options(shortcuts=cuts, exits=exits) for exits in list_exit_placements(shape.depth)[-1:]]
        result += [Options(shortcuts=cuts, small_side=side) for side in list_input_sizes(shape)[:1]]
        if shape.activation != SWIGLU:
            result += [Options(shortcuts=cuts, slim=SlimOptions(channels=fraction)) for fraction in CHANNEL_FRACTIONS]
        result += [
            Options(shortcuts=cuts, exits=exits, small_side=side, is_cascade=is_cascade)
            for exits in list_exit_placements(shape.depth)[-1:]
            for side in list_input_sizes(shape)
            for is_cascade in (False, True)
        ]
    return result


def with_runtime(options: Options, runtime: Runtime, precision: Precision) -> Options:
    """Return a copy of `options` with the given runtime and precision."""
    return replace(options, runtime=runtime, precision=precision)
