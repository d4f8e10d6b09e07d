"""Optimize an encoder for this device and measure the effect on speed and fidelity.

Exit status: 0 on success, 1 on failure, 2 for invalid usage, 130 if interrupted.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from ...common.command_line import OneLineParser
from ...protocol.errors import EdgeCacheError, InvalidValue
from ..runtimes import Runtime, require_extra
from ..spec import SPEC_SYNTAX, TINY
from . import outputs

if TYPE_CHECKING:
    from .measure import Measurement

DONE, FAILED, INTERRUPTED = 0, 1, 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status. Errors are printed as one line on standard error."""
    try:
        options = _build_parser().parse_args(arguments)
        _check_outputs(options)
        with require_extra(options.extra):
            options.run(options)
    except (EdgeCacheError, OSError) as error:
        print(f"edgecache-encoder: {error}", file=sys.stderr)
        return FAILED
    except KeyboardInterrupt:
        print("edgecache-encoder: interrupted", file=sys.stderr)
        return INTERRUPTED
    return DONE


def _build_parser() -> argparse.ArgumentParser:
    parser = OneLineParser(prog="edgecache-encoder", description=__doc__)
    commands = parser.add_subparsers(metavar="COMMAND", required=True)

    export = commands.add_parser(
        "export", help="export a model for use as onnx:FILE and verify it against the original"
    )
    _add_common_arguments(export)
    _add_report_arguments(export)
    export.add_argument(
        "--out", type=Path, default=Path("encoder.onnx"), metavar="FILE.onnx", help="output file (default: %(default)s)"
    )
    export.add_argument(
        "--precision",
        choices=("float32", "int8", "int8-static"),
        default="float32",
        help="int8 suits ONNX Runtime best; int8-static is calibrated on --images and suits OpenVINO best",
    )
    export.add_argument(
        "--pyramid", metavar="2,1,0.5", help="export a feature pyramid at these grid scales, finest first"
    )
    export.set_defaults(run=_run_export, extra="tune")

    download = commands.add_parser("download", help="download and prepare a model, so that a node can start offline")
    download.add_argument("encoder", metavar="SPEC", help="dinov2-small, siglip-base or hf:ID")
    download.set_defaults(run=_run_download, extra="pictures")

    fit = commands.add_parser("fit", help="fit a linear map from one encoder's features to another's, for --convert")
    fit.add_argument("--from", dest="source", required=True, metavar="SPEC", help="encoder of the features you have")
    fit.add_argument("--to", dest="target", required=True, metavar="SPEC", help="encoder of the features you want")
    fit.add_argument("--images", type=Path, required=True, metavar="DIR", help="images for fitting and validation")
    fit.add_argument(
        "--images-max",
        type=_int_at_least(1),
        default=2000,
        metavar="N",
        help="maximum number of images (default: 2000)",
    )
    fit.add_argument(
        "--min-cosine", type=float, default=0.95, metavar="C", help="minimum cosine similarity on held-out images"
    )
    fit.add_argument("--out", type=Path, required=True, metavar="FILE.safetensors", help="output file")
    fit.set_defaults(run=_run_fit, extra="encoder")

    bench = commands.add_parser("bench", help="measure the speed and fidelity of every runtime and shortcut")
    _add_common_arguments(bench)
    _add_measurement_arguments(bench)
    bench.add_argument("--batch", type=_int_at_least(1), default=1, metavar="N", help="batch size (default: 1)")
    bench.add_argument("--no-memory", action="store_true", help="skip measuring worker memory and startup time")
    bench.add_argument("--minutes", type=_parse_positive_float, metavar="M", help="time limit (default: none)")
    bench.set_defaults(run=_run_bench, extra="tune")

    tune = commands.add_parser("tune", help="write a profile for the fastest configuration that meets --min-cosine")
    _add_common_arguments(tune)
    _add_measurement_arguments(tune)
    tune.add_argument(
        "--max-ms", type=_parse_positive_float, metavar="MS", help="fail if the latency per image exceeds this"
    )
    tune.add_argument(
        "--runtime", action="append", choices=list(Runtime), help="runtime to try; repeatable (default: all installed)"
    )
    tune.add_argument(
        "--out", type=Path, default=Path("profile.toml"), metavar="FILE.toml", help="output file (default: %(default)s)"
    )
    tune.add_argument(
        "--minutes", type=_parse_positive_float, default=5.0, metavar="M", help="time to search (default: 5)"
    )
    tune.set_defaults(run=_run_tune, extra="tune")

    train = commands.add_parser("train", help="distill an encoder into a smaller one")
    train.add_argument(
        "--teacher", "--encoder", dest="teacher", required=True, metavar="SPEC", help="the encoder to learn from"
    )
    train.add_argument("--images", type=Path, required=True, metavar="DIR", help="training images; no labels needed")
    _add_report_arguments(train)
    train.add_argument(
        "--out",
        type=Path,
        default=Path("student.safetensors"),
        metavar="FILE.safetensors",
        help="output file (default: %(default)s)",
    )
    train.add_argument(
        "--minutes", type=_parse_positive_float, default=60.0, metavar="M", help="time to train (default: 60)"
    )
    train.add_argument(
        "--depth", type=_int_at_least(0), default=0, metavar="N", help="blocks (default: half of the teacher's)"
    )
    train.add_argument("--dim", type=_int_at_least(0), default=0, metavar="N", help="width (default: the teacher's)")
    train.add_argument(
        "--heads",
        type=_int_at_least(0),
        default=0,
        metavar="N",
        help="attention heads (default: in proportion to the width)",
    )
    train.add_argument(
        "--temperature",
        type=float,
        default=2.0,
        metavar="T",
        help="softmax temperature, if the teacher has a classification head",
    )
    train.add_argument("--features-weight", type=float, default=1.0, metavar="W", help="weight of the feature loss")
    train.add_argument("--logits-weight", type=float, default=0.5, metavar="W", help="weight of the logit loss")
    train.add_argument("--attention-weight", type=float, default=0.5, metavar="W", help="weight of the attention loss")
    train.add_argument("--sparsity", type=float, default=0.0, metavar="S", help="fraction of weights to prune")
    train.add_argument(
        "--for-int8", action="store_true", help="use quantization-aware training for the last third of the run"
    )
    train.add_argument("--batch", type=_int_at_least(1), default=32, metavar="N", help="batch size (default: 32)")
    train.add_argument(
        "--images-max",
        type=_int_at_least(1),
        default=5000,
        metavar="N",
        help="maximum number of images (default: 5000)",
    )
    train.add_argument("--threads", type=_int_at_least(1), default=1, metavar="N", help="training threads (default: 1)")
    train.set_defaults(run=_run_train, extra="encoder")

    summary = "precompute image features for nodes that use --cloud"
    library = commands.add_parser("library", help=summary, description=summary)
    summary = "encode new images and upload their features in packs; safe to interrupt and rerun"
    build = library.add_subparsers(metavar="COMMAND", required=True).add_parser(
        "build", help=summary, description=summary
    )
    build.add_argument("images", nargs="+", type=Path, metavar="IMAGE", help="image files or directories")
    build.add_argument("--to", required=True, metavar="URL", help="the nodes' --cloud: s3://, gs://, az://, file:///")
    build.add_argument("--encoder", default=TINY, metavar="SPEC", help=SPEC_SYNTAX)
    executor = build.add_mutually_exclusive_group()
    executor.add_argument(
        "--processes",
        type=_int_at_least(1),
        metavar="N",
        help="single-threaded worker processes (default: one per core)",
    )
    executor.add_argument("--dask", metavar="tcp://HOST:PORT", help="encode on the workers of this Dask scheduler")
    build.add_argument("--json", action="store_true", help="print the summary as JSON")
    build.add_argument("--quiet", action="store_true", help="hide the progress bar")
    build.set_defaults(run=_run_library_build, extra="encoder,cloud")
    return parser


def _add_common_arguments(command: argparse.ArgumentParser) -> None:
    command.add_argument("--encoder", default=TINY, metavar="SPEC", help=SPEC_SYNTAX)
    command.add_argument("--images", type=Path, metavar="DIR", help="directory or npz archive of evaluation images")
    command.add_argument(
        "--threads", type=_int_at_least(1), default=1, metavar="N", help="inference threads (default: 1)"
    )


def _add_report_arguments(command: argparse.ArgumentParser) -> None:
    command.add_argument("--json", type=Path, metavar="FILE", help="write the results as JSON")
    command.add_argument("--plot", type=Path, metavar="FILE.png", help="plot latency against fidelity")


def _int_at_least(minimum: int) -> Callable[[str], int]:
    """Return an argparse type that accepts integers of at least `minimum`."""

    def parse(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            value = minimum - 1
        if value < minimum:
            raise argparse.ArgumentTypeError(f"{text!a}: expected a whole number, at least {minimum}")
        return value

    return parse


def _parse_positive_float(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 < value < math.inf:
        raise argparse.ArgumentTypeError(f"{text!a}: expected a number above 0")
    return value


def _parse_cosine(text: str) -> float:
    with suppress(ValueError):
        if -1 <= (value := float(text)) <= 1:
            return value
    raise argparse.ArgumentTypeError(f"{text!a}: expected a number between -1 and 1")


def _check_outputs(options: argparse.Namespace) -> None:
    """Raise `InvalidValue` if an output file is not writable, so that a long run fails before it starts."""
    for name in ("out", "json", "plot"):
        if isinstance(path := getattr(options, name, None), Path):
            outputs.check_writable(path)


def _run_download(options: argparse.Namespace) -> None:
    from ..load import load
    from ..models.preset_download import show_progress

    print(f"Preparing {options.encoder} ...", flush=True)
    with show_progress(options.encoder) as on_progress:
        encoder = load(options.encoder, on_progress=on_progress)
    print(f"{encoder.identity} is ready for offline use.")


def _run_fit(options: argparse.Namespace) -> None:
    from ...protocol import conversion
    from ..images.image_set import read_files
    from ..load import load
    from .fit import fit

    if not -1.0 <= options.min_cosine <= 1.0:
        raise InvalidValue(f"min-cosine {options.min_cosine}: expected a value between -1 and 1")
    images, _ = read_files(options.images, options.images_max)
    result = fit(load(options.source), load(options.target), images, options.min_cosine)
    conversion.save(result, options.out)
    print(
        f"{options.out}: {result.source} to {result.target}, cosine {result.fidelity_mean:.4f} on average and at least "
        f"{result.fidelity:.4f} over {result.pairs} held-out images"
    )


def _add_measurement_arguments(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--min-cosine",
        type=float,
        default=0.99,
        metavar="C",
        help="required mean cosine similarity to the unoptimized features (default: 0.99)",
    )
    command.add_argument(
        "--min-token-cosine",
        type=_parse_cosine,
        metavar="C",
        help="required cosine similarity of the worst token (default: ten times the loss of --min-cosine, so 0.9)",
    )
    command.add_argument(
        "--count",
        type=_int_at_least(3),
        default=600,
        metavar="N",
        help="number of images, a third of which are used for fitting (default: 600)",
    )
    _add_report_arguments(command)


def _run_bench(options: argparse.Namespace) -> None:
    from .bench_command import bench
    from .measure import format_table

    trials, conditions = bench(
        options.encoder,
        _require_images(options),
        count=options.count,
        threads=options.threads,
        batch=options.batch,
        cosine_min=options.min_cosine,
        token_cosine_min=options.min_token_cosine,
        with_memory=not options.no_memory,
        minutes=options.minutes,
    )
    print(format_table(trials.get_results()))
    _write_reports(options, trials.get_results(), conditions)
    if trials.was_interrupted:
        raise KeyboardInterrupt


def _run_tune(options: argparse.Namespace) -> None:
    from .export_command import describe_sharing
    from .measure import format_table
    from .tune_command import tune

    row, trials, conditions = tune(
        options.encoder,
        _require_images(options),
        options.out,
        count=options.count,
        threads=options.threads,
        cosine_min=options.min_cosine,
        token_cosine_min=options.min_token_cosine,
        ms_max=options.max_ms,
        minutes=options.minutes,
        runtimes=options.runtime and [Runtime(name) for name in options.runtime],
    )
    print(format_table(trials.get_results()))
    print(f"\n{options.out}: {row.name}, {row.ms:.2f} ms, {row.speedup:.2f} × plain, {row.describe_fidelity()}")
    print(describe_sharing(options.encoder, trials.is_best_lossless))
    print(f"edgecache-node --encoder {options.out}")
    _write_reports(options, trials.get_results(), conditions)
    if trials.was_interrupted:
        raise KeyboardInterrupt


def _require_images(options: argparse.Namespace) -> Path:
    """Return the `--images` path. Raises `InvalidValue` if it was not given."""
    if options.images is None:
        raise InvalidValue("measurements require real images: pass a directory with --images")
    images: Path = options.images
    return images


def _write_reports(options: argparse.Namespace, rows: list[Measurement], conditions: dict[str, object]) -> None:
    """Write the files requested by `--json` and `--plot`."""
    from . import measure, plot

    if options.json:
        options.json.write_bytes(measure.format_json(rows, conditions))
    if options.plot:
        title = (
            f"{conditions['encoder']} on {conditions['device']}, {conditions['threads']} threads, "
            f"batch {conditions['batch']}"
        )
        plot.draw(rows, title, options.plot)


def _run_export(options: argparse.Namespace) -> None:
    from .export_command import export
    from .pyramid import parse_scales

    scales = parse_scales(options.pyramid) if options.pyramid else ()
    if options.json or options.plot:
        _require_images(options)
    line, rows, conditions = export(
        options.encoder, options.out, options.precision, options.images, scales, threads=options.threads
    )
    print(line)
    _write_reports(options, rows, conditions)


def _run_train(options: argparse.Namespace) -> None:
    with require_extra("encoder"):
        from .distill import Recipe
        from .train_command import StudentSize, train

    recipe = Recipe(
        features=options.features_weight,
        logits=options.logits_weight,
        attention=options.attention_weight,
        temperature=options.temperature,
        sparsity=options.sparsity,
        is_quantization_aware=options.for_int8,
        batch=options.batch,
    )
    size = StudentSize(options.depth, options.dim, options.heads)
    line, rows, conditions = train(
        options.teacher,
        options.images,
        options.out,
        size,
        recipe,
        minutes=options.minutes,
        count=options.images_max,
        threads=options.threads,
    )
    print(line)
    print(f"edgecache-node --encoder vit:{options.out}")
    _write_reports(options, rows, conditions)


def _run_library_build(options: argparse.Namespace) -> None:
    from .library_command import run

    run(options)
