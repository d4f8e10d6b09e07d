"""The arguments and help text of `edgecache-encoder`."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from ...common.command_line import OneLineParser, add_command
from ...protocol.pooling import PRESET_NAMES
from ..runtimes import Runtime
from ..spec import SPEC_SYNTAX, TINY

if TYPE_CHECKING:
    from ...common.command_line import Commands

_MODEL_EXAMPLE = "--encoder hf:facebook/dinov2-small --images photos/"


def build_parser() -> OneLineParser:
    """Return the parser. Its result has `command`, the subcommand's name, and `extra`, the extras that it needs."""
    parser = OneLineParser(
        prog="edgecache-encoder",
        description="Optimize an encoder for this device and measure the effect on speed and fidelity.",
        epilog="Exit status: 0 on success, 1 on failure, 2 for invalid usage, 130 if interrupted.",
        examples=["edgecache-encoder download dinov2-small", f"edgecache-encoder tune {_MODEL_EXAMPLE}"],
    )
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    for add in (_add_download, _add_export, _add_fit, _add_bench, _add_tune, _add_train, _add_library):
        add(commands)
    parser.fold(("fit", "train"))
    return parser


def _add_command(commands: Commands, name: str, extra: str, summary: str, example: str) -> OneLineParser:
    command = add_command(commands, name, summary, example)
    command.set_defaults(command=name, extra=extra)
    return command


def _add_download(commands: Commands) -> None:
    summary = "download and prepare a model, so that a node can start offline"
    download = _add_command(commands, "download", "images", summary, "dinov2-small")
    download.add_argument("encoder", metavar="SPEC", help=f"{', '.join(PRESET_NAMES)}, int8:ID or hf:ID")
    download.add_argument(
        "--to", type=Path, metavar="DIR", help="also write the model to DIR as plain files, for an offline device"
    )


def _add_export(commands: Commands) -> None:
    summary = "export a model for use as onnx:FILE and verify it against the original"
    export = _add_command(commands, "export", "tune", summary, f"{_MODEL_EXAMPLE} --precision int8")
    _add_model_options(export)
    add = export.add_argument_group("export").add_argument
    add(
        "--precision",
        choices=("float32", "int8", "int8-static"),
        default="float32",
        help="int8 suits ONNX Runtime best; int8-static is calibrated on --images and suits OpenVINO best",
    )
    add("--pyramid", metavar="2,1,0.5", help="export a feature pyramid at these grid scales, finest first")
    _add_output_options(export, Path("encoder.onnx"))


def _add_fit(commands: Commands) -> None:
    summary = "fit a linear map from one encoder's features to another's, for --convert"
    example = "--from onnx:old.onnx --to onnx:new.onnx --images photos/ --out map.safetensors"
    fit = _add_command(commands, "fit", "encoder", summary, example)
    add = fit.add_argument_group("encoders").add_argument
    add("--from", dest="source", required=True, metavar="SPEC", help="encoder of the features you have")
    add("--to", dest="target", required=True, metavar="SPEC", help="encoder of the features you want")
    add = fit.add_argument_group("fitting").add_argument
    add("--images", type=Path, required=True, metavar="DIR", help="images for fitting and validation")
    add("--images-max", type=_int_at_least(1), default=2000, metavar="N", help="image limit (default: 2000)")
    add("--min-cosine", type=float, default=0.95, metavar="C", help="minimum cosine similarity on held-out images")
    add("--out", type=Path, required=True, metavar="FILE.safetensors", help="output file")


def _add_bench(commands: Commands) -> None:
    summary = "time any encoder; with --images, also check int8: or try optimizing hf:"
    bench = _add_command(commands, "bench", "tune", summary, "--encoder int8:my-model --images photos/")
    _add_model_options(bench)
    _add_fidelity_options(bench)
    add = bench.add_argument_group("measurement").add_argument
    add("--batch", type=_int_at_least(1), default=1, metavar="N", help="batch size (default: 1)")
    add("--no-memory", action="store_true", help="skip measuring worker memory and startup time")
    add(
        "--minutes",
        type=_parse_positive_float,
        metavar="M",
        help="time limit (default: 20 s for timing, 2 minutes for an int8: model's accuracy, none for optimizations)",
    )
    _add_output_options(bench)


def _add_tune(commands: Commands) -> None:
    summary = "write a profile for the fastest configuration that meets --min-cosine"
    tune = _add_command(commands, "tune", "tune", summary, _MODEL_EXAMPLE)
    _add_model_options(tune)
    _add_fidelity_options(tune)
    add = tune.add_argument_group("search").add_argument
    add("--max-ms", type=_parse_positive_float, metavar="MS", help="fail if the latency per image exceeds this")
    add("--runtime", action="append", choices=list(Runtime), help="runtime to try; repeatable (default: all installed)")
    add("--minutes", type=_parse_positive_float, default=5.0, metavar="M", help="time to search (default: 5)")
    _add_output_options(tune, Path("profile.toml"))


def _add_train(commands: Commands) -> None:
    example = "--teacher hf:facebook/dinov2-small --images photos/ --depth 6"
    train = _add_command(commands, "train", "encoder", "distill an encoder into a smaller one", example)
    add = train.add_argument_group("training").add_argument
    add("--teacher", "--encoder", dest="teacher", required=True, metavar="SPEC", help="the encoder to learn from")
    add("--images", type=Path, required=True, metavar="DIR", help="training images; no labels needed")
    add("--images-max", type=_int_at_least(1), default=5000, metavar="N", help="image limit (default: 5000)")
    add("--minutes", type=_parse_positive_float, default=60.0, metavar="M", help="time to train (default: 60)")
    add("--batch", type=_int_at_least(1), default=32, metavar="N", help="batch size (default: 32)")
    add("--threads", type=_int_at_least(1), default=1, metavar="N", help="training threads (default: 1)")
    add = train.add_argument_group("student").add_argument
    add("--depth", type=_int_at_least(0), default=0, metavar="N", help="blocks (default: half of the teacher's)")
    add("--dim", type=_int_at_least(0), default=0, metavar="N", help="width (default: the teacher's)")
    add("--heads", type=_int_at_least(0), default=0, metavar="N", help="attention heads (default: scaled with --dim)")
    add("--sparsity", type=float, default=0.0, metavar="S", help="fraction of weights to prune")
    add("--for-int8", action="store_true", help="use quantization-aware training for the last third of the run")
    add = train.add_argument_group("loss").add_argument
    add("--temperature", type=float, default=2.0, metavar="T", help="softmax temperature, for a classifier teacher")
    add("--features-weight", type=float, default=1.0, metavar="W", help="weight of the feature loss")
    add("--logits-weight", type=float, default=0.5, metavar="W", help="weight of the logit loss")
    add("--attention-weight", type=float, default=0.5, metavar="W", help="weight of the attention loss")
    _add_output_options(train, Path("student.safetensors"))


def _add_library(commands: Commands) -> None:
    example = "photos/ --encoder dinov2-small --to s3://bucket/features"
    library = add_command(commands, "library", "precompute features for nodes that use --cloud", f"build {example}")
    summary = "encode new images and upload their features in packs; safe to interrupt and rerun"
    nested = library.add_subparsers(metavar="COMMAND", required=True)
    build = _add_command(nested, "build", "encoder,cloud", summary, example)
    build.add_argument("images", nargs="+", metavar="IMAGE", help="files, directories, or URLs like those of --to")
    encoding = build.add_argument_group("encoding")
    encoding.add_argument("--encoder", default=TINY, metavar="SPEC", help=SPEC_SYNTAX)
    encoding.add_argument(
        "--device",
        default="cpu",
        choices=("auto", "cpu", "cuda", "mps"),
        help="where the encoder runs, as for a node (default: cpu)",
    )
    add = encoding.add_mutually_exclusive_group().add_argument
    add("--processes", type=_int_at_least(1), metavar="N", help="workers (default: one per core; 1 unless on cpu)")
    add("--dask", metavar="tcp://HOST:PORT", help="encode on the workers of this Dask scheduler")
    add = build.add_argument_group("output").add_argument
    add("--to", required=True, metavar="URL", help="the nodes' --cloud: s3://, gs://, az://, file:///")
    add("--json", action="store_true", help="print the summary as JSON")
    add("--quiet", action="store_true", help="hide the progress bar")


def _add_model_options(command: OneLineParser) -> None:
    add = command.add_argument_group("model").add_argument
    add("--encoder", default=TINY, metavar="SPEC", help=SPEC_SYNTAX)
    add("--images", type=Path, metavar="DIR", help="directory or npz archive of evaluation images")
    add("--threads", type=_int_at_least(1), default=1, metavar="N", help="inference threads (default: 1)")


def _add_output_options(command: OneLineParser, out: Path | None = None) -> None:
    add = command.add_argument_group("output").add_argument
    if out is not None:
        add("--out", type=Path, default=out, metavar=f"FILE{out.suffix}", help="output file (default: %(default)s)")
    add("--json", type=Path, metavar="FILE", help="write the results as JSON")
    add("--plot", type=Path, metavar="FILE.png", help="plot latency against fidelity")


def _add_fidelity_options(command: OneLineParser) -> None:
    add = command.add_argument_group("fidelity").add_argument
    add(
        "--min-cosine",
        type=float,
        default=0.99,
        metavar="C",
        help="required mean cosine similarity to the unoptimized features (default: 0.99)",
    )
    add(
        "--min-token-cosine",
        type=_parse_cosine,
        metavar="C",
        help="required cosine similarity of the worst token (default: ten times the loss of --min-cosine, so 0.9)",
    )
    add(
        "--count",
        type=_int_at_least(3),
        default=600,
        metavar="N",
        help="number of images, a third of which are used for fitting (default: 600)",
    )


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
