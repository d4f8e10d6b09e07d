"""Argument parsing and error handling for the `edgecache` command.

The exit status is 0 on success, 1 if something was not found or was refused, 2 for a usage error and 3 if no node
responds. The `key` and `completion` subcommands do not need a node.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module

from ...common.command_line import OneLineParser, discard_stdout
from ...protocol.errors import EdgeCacheError, InvalidValue
from .. import environment
from ..defaults import DEFAULT_TIMEOUT_S, DEFAULT_URL, PROMISE
from ..errors import NoNodeAnswers
from ..images.files import Unreadable, are_all_missing
from ..video.sampling import FPS
from .completion import generate_script
from .formatting import INTERRUPTED, NO_NODE, NOT_FOUND, SUCCESS, USAGE_ERROR, fail

_IMAGE_HELP = "an image file, a directory of images, or - for standard input"
_DIGEST_HELP = "a SHA-256 digest, a file, a directory, name:NAME, or - to read a list from standard input"


def main(
    argv: Sequence[str] | None = None, import_guard: Callable[[], AbstractContextManager[None]] = nullcontext
) -> int:
    """Run one subcommand and return its exit status. Raises `SystemExit(2)` if the arguments cannot be parsed.

    The subcommand is imported on demand, within `import_guard`, so that `--help` loads neither numpy nor aiohttp.
    """
    try:
        arguments = _build_parser().parse_args(argv)
        if isinstance(arguments.run, str):  # MODULE.FUNCTION
            module, _, function = arguments.run.partition(".")
            with import_guard():
                import_module("..client", __package__)
                arguments.run = getattr(import_module(f".{module}", __package__), function)
        if arguments.is_local:
            status: int = arguments.run(arguments)
        else:
            import asyncio

            status = asyncio.run(_run(arguments))
        sys.stdout.flush()
        return status
    except NoNodeAnswers as error:
        return fail(NO_NODE, str(error))
    except InvalidValue as error:
        return fail(USAGE_ERROR, str(error))
    except Unreadable as error:
        return fail(USAGE_ERROR if are_all_missing([error.path]) else NOT_FOUND, f"{error.path}: {error}")
    except EdgeCacheError as error:
        from ...protocol.tensor_files import InvalidTensor

        return fail(USAGE_ERROR if isinstance(error, InvalidTensor) else NOT_FOUND, str(error))
    except BrokenPipeError:  # `edgecache peers | head -1`
        discard_stdout()
        return NOT_FOUND
    except OSError as error:
        reason = error.strerror or str(error)
        return fail(USAGE_ERROR, f"{error.filename}: {reason}" if error.filename else reason)
    except KeyboardInterrupt:
        return INTERRUPTED


def _build_common_options() -> OneLineParser:
    """Return a parent parser with the options that all subcommands accept.

    The options have no defaults here, because those would overwrite values given before the subcommand.
    """
    parser = OneLineParser(add_help=False, argument_default=argparse.SUPPRESS)
    parser.add_argument("--url", help=f"URL of the node (default: EDGECACHE_URL or {DEFAULT_URL})")
    parser.add_argument(
        "--cluster-key", metavar="FILE", help="key file for a remote node (default: EDGECACHE_CLUSTER_KEY)"
    )
    parser.add_argument(
        "--namespace",
        metavar="FILE",
        help="file with a secret; only clients with the same secret find the features (default: EDGECACHE_NAMESPACE)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument(
        "--timeout", type=float, metavar="SECONDS", help=f"timeout per request (default: {DEFAULT_TIMEOUT_S:g})"
    )
    return parser


def _build_parser() -> argparse.ArgumentParser:
    """Return the argument parser for `edgecache` and all its subcommands."""
    encoder_options = OneLineParser(add_help=False)
    encoder_options.add_argument("--encoder", metavar="NAME", help="encoder name (default: the node's encoder)")
    encoder_options.add_argument("--version", metavar="V", help="encoder version (default: the current version)")

    summary = "Get the features of images from the nearest device that has them."
    parser = OneLineParser(prog="edgecache", description=summary, parents=[_build_common_options()])
    parser.set_defaults(
        url=environment.get_variable(environment.URL) or DEFAULT_URL,
        cluster_key=environment.get_variable(environment.CLUSTER_KEY),
        namespace=environment.get_variable(environment.NAMESPACE),
        json=False,
        timeout=DEFAULT_TIMEOUT_S,
        is_local=False,
    )
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")

    def add_command(name: str, run: str, summary: str, *parents: OneLineParser) -> OneLineParser:
        subparser: OneLineParser = subparsers.add_parser(
            name, help=summary, description=summary, parents=[_build_common_options(), *parents]
        )
        subparser.set_defaults(run=run)
        return subparser

    exact_option = OneLineParser(add_help=False)
    exact_option.add_argument(
        "--exact", action="store_true", help="use lossless features instead of 8-bit quantization"
    )
    put = add_command(
        "put",
        "encode.put",
        "encode images, cache their features and print their digests",
        encoder_options,
        exact_option,
    )
    put.add_argument("images", nargs="+", metavar="IMAGE", help=_IMAGE_HELP)
    put.add_argument(
        "--features",
        metavar="FILE",
        help="store this npy or safetensors file as the features of one IMAGE (a file or a digest)",
    )
    put.add_argument("--name", metavar="NAME", help="also store the features of one IMAGE under name:NAME")
    summary = "write the features of images to files, encoding them on a cache miss"
    encode = add_command("encode", "encode.encode", summary, encoder_options, exact_option)
    encode.add_argument("images", nargs="+", metavar="IMAGE", help=_IMAGE_HELP)
    encode.add_argument(
        "-o",
        dest="output",
        default=".",
        metavar="DIR|FILE",
        help="directory for NAME.npy (default: .); for one image also FILE.npy, FILE.safetensors, or - to print npy",
    )
    get = add_command("get", "digests.get", "look up features by digest and describe them", encoder_options)
    get.add_argument("digests", nargs="+", metavar="DIGEST", help=_DIGEST_HELP)
    get.add_argument(
        "-o",
        dest="output",
        metavar="FILE",
        help="output file, or - for standard output: npy for one DIGEST, safetensors for several or for *.safetensors",
    )
    has = add_command("has", "digests.has", "check whether features are cached", encoder_options)
    has.add_argument("digests", nargs="+", metavar="DIGEST", help=_DIGEST_HELP)
    similar = add_command(
        "similar", "similar.similar", "find the cached images most similar to an image or text", encoder_options
    )
    similar.add_argument(
        "image", nargs="?", metavar="IMAGE", help="a file, a DIGEST or name:NAME, or - for standard input"
    )
    similar.add_argument("--text", nargs="+", metavar="TEXT", help="search by description instead of by IMAGE")
    similar.add_argument(
        "--pooling",
        choices=("mean", "model"),
        help="compare mean tokens or the model's pooled output (default: model for presets, otherwise mean)",
    )
    similar.add_argument("-k", dest="count", type=int, default=10, metavar="N", help="number of results (default: 10)")
    similar.add_argument(
        "--names", action="append", default=[], metavar="DIR", help="print the names of matching files in DIR"
    )
    rm = add_command(
        "rm",
        "digests.rm",
        "delete features from every node, for all encoders unless --encoder is given",
        encoder_options,
    )
    rm.add_argument("digests", nargs="+", metavar="DIGEST", help=_DIGEST_HELP)
    invalidate = add_command(
        "invalidate", "commands.invalidate", "make an encoder version current and delete older features"
    )
    invalidate.add_argument("--encoder", required=True, metavar="NAME", help="encoder name")
    invalidate.add_argument("--version", metavar="V", help="version to make current (default: the current version)")
    invalidate.add_argument(
        "--now", action="store_true", help="delete older features even if no node runs the new version yet"
    )
    invalidate.add_argument(
        "--new", action="store_true", help="accept an unknown encoder name that resembles a known one"
    )
    clear = add_command("clear", "commands.clear", "delete all features of an encoder from every device and the cloud")
    clear.add_argument("--encoder", required=True, metavar="NAME", help="encoder name; all versions are cleared")
    clear.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    clear.add_argument("--new", action="store_true", help="accept an unknown encoder name that resembles a known one")
    watch = add_command(
        "watch", "watch.watch", "get features for the frames of a video, camera or directory", encoder_options
    )
    watch.add_argument(
        "source", metavar="SOURCE", help="a file, a directory, /dev/video0, rtsp://, rtmp://, http(s)://"
    )
    watch.add_argument(
        "--fps", type=float, default=FPS, metavar="N", help=f"frames to sample per second (default: {FPS:g})"
    )
    watch.add_argument(
        "--promise",
        type=float,
        default=PROMISE,
        metavar="C",
        help=f"target cosine similarity of reused features to a frame's own; 1 disables reuse (default: {PROMISE:g})",
    )
    watch.add_argument("--name", metavar="NAME", help="share key frames with devices that use the same stream name")
    watch.add_argument("--out", metavar="FILE", help="append one JSON line per frame to FILE, or - for standard output")
    watch.add_argument(
        "--links", action="store_true", help="let clients that pass reuse= look up a reused frame by its own digest"
    )
    watch.add_argument("--plot", metavar="FILE.png", help="plot the reused, encoded and fetched frames on exit")
    add_command("status", "commands.status", "show the node's status and counters")
    add_command("peers", "commands.peers", "list the cluster members")
    top = add_command("top", "commands.top", "show each member's activity, live on a terminal and otherwise once")
    top.add_argument("--interval", type=float, default=1.0, metavar="SECONDS", help="refresh interval (default: 1)")
    bench = add_command("bench", "commands.bench", "measure the latency of encoding, memory hits and peer hits")
    bench.add_argument("--count", type=int, default=50, metavar="N", help="images to encode per tier (default: 50)")
    add_command("doctor", "commands.doctor", "diagnose discovery and connection problems")

    summary = "create or rotate a cluster key, or print its token"
    key_parser = subparsers.add_parser("key", help=summary, description=summary, parents=[_build_common_options()])
    keys = key_parser.add_subparsers(required=True, metavar="COMMAND")
    for name, run, summary in (
        ("new", "commands.key_new", "write a new key to FILE, to be copied to every device in the cluster"),
        ("rotate", "commands.key_rotate", "add a new key to FILE, keeping the previous key valid"),
        ("retire", "commands.key_retire", "remove the previous key from FILE once every device has the new one"),
        ("token", "commands.key_token", "print the bearer token for HTTP requests from other machines"),
    ):
        key = keys.add_parser(name, help=summary, description=summary, parents=[_build_common_options()])
        key.add_argument("file", metavar="FILE")
        key.set_defaults(run=run, is_local=True)

    summary = "print a completion script for bash and zsh"
    completion = subparsers.add_parser("completion", help=summary, description=summary)
    completion.set_defaults(run=lambda arguments: print(generate_script(parser), end="") or SUCCESS, is_local=True)
    return parser


async def _run(arguments: argparse.Namespace) -> int:
    """Create a client from the parsed options, run the selected subcommand with it and return the exit status."""
    from ..client import Client

    if not arguments.timeout > 0:
        raise InvalidValue(f"timeout {arguments.timeout}: expected a positive number of seconds")
    namespace = None if arguments.namespace is None else environment.read_secret(arguments.namespace)
    encoder, version = getattr(arguments, "encoder", None), getattr(arguments, "version", None)

    def create_client(url: str) -> Client:
        return Client(
            url,
            encoder=encoder,
            version=version,
            timeout_s=arguments.timeout,
            cluster_key=arguments.cluster_key,
            namespace=namespace,
        )

    arguments.client_factory = create_client
    async with create_client(arguments.url) as cache:
        status: int = await arguments.run(cache, arguments)
        return status


if __name__ == "__main__":
    sys.exit(main())
