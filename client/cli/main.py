"""`edgecache`: the cluster from a command line.

`key` makes keys and needs no node. Exit status: 0 done, 1 not found or refused, 2 wrong usage, 3 no node answers.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence

from ...common.command_line import OneLineParser, let_go_of_stdout
from ...protocol.errors import EdgeCacheError, InvalidValue
from ...protocol.tensor_files import NotATensor
from .. import environment
from ..client import TIMEOUT_S, Client
from ..errors import NoNodeAnswers
from ..images.files import Unreadable, are_missing
from ..transports.http import DEFAULT_URL
from ..video.reuse import PROMISE
from ..video.sampling import FPS
from . import commands
from . import digests as client_digests
from . import encode as client_encode
from . import similar as client_similar
from .completion import script
from .show import DONE, INTERRUPTED, NO_NODE, NOT_FOUND, WRONG_USAGE, fail
from .watch import watch as watch_command

_IMAGE = "a file, a folder of them, or - for standard input"
_DIGEST = "a file, a folder, what sha256sum prints, name:NAME for a name of your own, or - for a list on standard input"


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command; its exit status. SystemExit(2) for wrong usage, as argparse has it."""
    try:
        arguments = _parser().parse_args(argv)
        if arguments.is_local:
            status: int = arguments.run(arguments)
        else:
            status = asyncio.run(_run(arguments))
        sys.stdout.flush()
        return status
    except NoNodeAnswers as error:
        return fail(NO_NODE, str(error))
    except (InvalidValue, NotATensor) as error:
        return fail(WRONG_USAGE, str(error))
    except Unreadable as error:
        return fail(WRONG_USAGE if are_missing([error.path]) else NOT_FOUND, f"{error.path}: {error}")
    except EdgeCacheError as error:
        return fail(NOT_FOUND, str(error))
    except BrokenPipeError:  # `edgecache peers | head -1`
        let_go_of_stdout()
        return NOT_FOUND
    except OSError as error:
        why = error.strerror or str(error)
        return fail(WRONG_USAGE, f"{error.filename}: {why}" if error.filename else why)
    except KeyboardInterrupt:
        return INTERRUPTED


def _everywhere() -> OneLineParser:
    """The flags of every command. They may also stand before it, so they have no defaults here that overwrite those."""
    everywhere = OneLineParser(add_help=False, argument_default=argparse.SUPPRESS)
    everywhere.add_argument("--url", help=f"the node to ask (EDGECACHE_URL, or {DEFAULT_URL})")
    everywhere.add_argument(
        "--cluster-key", metavar="FILE", help="the key of a node on another machine (EDGECACHE_CLUSTER_KEY)"
    )
    everywhere.add_argument(
        "--namespace",
        metavar="FILE",
        help="a secret: only programs that give it too find the features (EDGECACHE_NAMESPACE)",
    )
    everywhere.add_argument("--json", action="store_true", help="print JSON")
    everywhere.add_argument("--timeout", type=float, metavar="SECONDS", help=f"for each answer ({TIMEOUT_S:g})")
    return everywhere


def _parser() -> argparse.ArgumentParser:
    whose = OneLineParser(add_help=False)
    whose.add_argument("--encoder", metavar="NAME", help="whose features (default: the node's own)")
    whose.add_argument("--version", metavar="V", help="of which version (default: the current one)")

    about = "The features of images, from the nearest device that has them."
    parser = OneLineParser(prog="edgecache", description=about, parents=[_everywhere()])
    parser.set_defaults(
        url=environment.said(environment.URL) or DEFAULT_URL,
        cluster_key=environment.said(environment.CLUSTER_KEY),
        namespace=environment.said(environment.NAMESPACE),
        json=False,
        timeout=TIMEOUT_S,
        is_local=False,
    )
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")

    def command(name: str, run: Callable[..., Awaitable[int]], about: str, *parents: OneLineParser) -> OneLineParser:
        made: OneLineParser = subparsers.add_parser(
            name, help=about, description=about, parents=[_everywhere(), *parents]
        )
        made.set_defaults(run=run)
        return made

    exactly = OneLineParser(add_help=False)
    exactly.add_argument("--exact", action="store_true", help="bit for bit what the encoder made, not in 8 bits")
    put = command("put", client_encode.put, "have images encoded and kept, and print their digests", whose, exactly)
    put.add_argument("images", nargs="+", metavar="IMAGE", help=_IMAGE)
    put.add_argument(
        "--features", metavar="FILE", help="keep these of the one IMAGE (a file or a DIGEST), as npy or safetensors"
    )
    put.add_argument("--name", metavar="NAME", help="keep those of the one IMAGE under name:NAME, too")
    about = "get the features of images, encoded where nobody has them"
    encode = command("encode", client_encode.encode, about, whose, exactly)
    encode.add_argument("images", nargs="+", metavar="IMAGE", help=_IMAGE)
    encode.add_argument(
        "-o",
        dest="output",
        default=".",
        metavar="DIR|FILE",
        help="a folder for NAME.npy (default: here), or FILE.npy or FILE.safetensors for one image; - prints npy",
    )
    get = command("get", client_digests.get, "get the features of images by digest, and say what they are", whose)
    get.add_argument("digests", nargs="+", metavar="DIGEST", help=_DIGEST)
    get.add_argument(
        "-o",
        dest="output",
        metavar="FILE",
        help="write them, - for standard output: one DIGEST as npy, several or *.safetensors as safetensors",
    )
    has = command("has", client_digests.has, "say whether somebody holds them", whose)
    has.add_argument("digests", nargs="+", metavar="DIGEST", help=_DIGEST)
    similar = command(
        "similar", client_similar.similar, "find the pictures most like one, among what the nodes hold", whose
    )
    similar.add_argument(
        "image", nargs="?", metavar="IMAGE", help="a file, a DIGEST or name:NAME, or - for standard input"
    )
    similar.add_argument("--text", nargs="+", metavar="TEXT", help="instead of IMAGE: what is in the pictures")
    similar.add_argument("-k", dest="count", type=int, default=10, metavar="N", help="how many to name (10)")
    similar.add_argument(
        "--names", action="append", default=[], metavar="DIR", help="also print what they are called in this folder"
    )
    rm = command("rm", client_digests.rm, "forget them on every node; without --encoder, those of every encoder", whose)
    rm.add_argument("digests", nargs="+", metavar="DIGEST", help=_DIGEST)
    invalidate = command("invalidate", commands.invalidate, "make a version current: older features are gone")
    invalidate.add_argument("--encoder", required=True, metavar="NAME")
    invalidate.add_argument("--version", metavar="V", help="(default: the one that is current)")
    invalidate.add_argument("--now", action="store_true", help="even if no node runs that version: drop the old one")
    invalidate.add_argument("--new", action="store_true", help="even if only encoders with similar names are known")
    clear = command("clear", commands.clear, "delete all features of an encoder from every device and the cloud")
    clear.add_argument("--encoder", required=True, metavar="NAME", help="all of its versions are cleared")
    clear.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    clear.add_argument("--new", action="store_true", help="even if only encoders with similar names are known")
    watch = command("watch", watch_command, "the features of a film, a camera or a folder, frame by frame", whose)
    watch.add_argument("source", metavar="SOURCE", help="a file, a folder, /dev/video0, rtsp://, rtmp://, http(s)://")
    watch.add_argument("--fps", type=float, default=FPS, metavar="N", help=f"frames a second to look at ({FPS:g})")
    watch.add_argument(
        "--promise",
        type=float,
        default=PROMISE,
        metavar="C",
        help=f"how near reused features are to the frame's own, as a cosine ({PROMISE:g}); 1 reuses none",
    )
    watch.add_argument("--name", metavar="NAME", help="share key frames with devices that watch by this name")
    watch.add_argument("--out", metavar="FILE", help="add a line of JSON for each frame, - for standard output")
    watch.add_argument(
        "--links", action="store_true", help="let others find a reused frame's features by its own digest, with reuse="
    )
    watch.add_argument("--plot", metavar="FILE.png", help="draw what was reused, encoded and fetched, at the end")
    command("status", commands.status, "what the node is and has counted")
    command("peers", commands.peers, "the members of the cluster")
    top = command("top", commands.top, "what every member does, each second; without a terminal, once")
    top.add_argument("--interval", type=float, default=1.0, metavar="SECONDS", help="between two readings (1)")
    bench = command("bench", commands.bench, "how long the node takes to encode, and to answer from memory and a peer")
    bench.add_argument("--count", type=int, default=50, metavar="N", help="images that are encoded for each row (50)")
    command("doctor", commands.doctor, "why devices do not see each other, or answer slowly")

    about = "make the key that lets devices into a cluster, or show the token of one"
    key_parser = subparsers.add_parser("key", help=about, description=about, parents=[_everywhere()])
    keys = key_parser.add_subparsers(required=True, metavar="COMMAND")
    for name, run, about in (
        ("new", commands.key_new, "write a new key to FILE, for every device of a cluster to have"),
        ("rotate", commands.key_rotate, "put a new key into FILE; nodes that have the file take the former key too"),
        ("retire", commands.key_retire, "take the former key out of FILE, once every device has the new one"),
        ("token", commands.key_token, "print what HTTP requests from other machines need, for curl"),
    ):
        key = keys.add_parser(name, help=about, description=about, parents=[_everywhere()])
        key.add_argument("file", metavar="FILE")
        key.set_defaults(run=run, is_local=True)

    about = "print what bash and zsh need to complete these commands"
    completion = subparsers.add_parser("completion", help=about, description=about)
    completion.set_defaults(run=lambda arguments: print(script(parser), end="") or DONE, is_local=True)
    return parser


async def _run(arguments: argparse.Namespace) -> int:
    if not arguments.timeout > 0:
        raise InvalidValue(f"timeout {arguments.timeout}: expected seconds above zero")
    namespace = None if arguments.namespace is None else environment.secret_in(arguments.namespace)
    encoder, version = getattr(arguments, "encoder", None), getattr(arguments, "version", None)

    def client(url: str) -> Client:
        return Client(
            url,
            encoder=encoder,
            version=version,
            timeout_s=arguments.timeout,
            cluster_key=arguments.cluster_key,
            namespace=namespace,
        )

    arguments.elsewhere = client
    async with client(arguments.url) as cache:
        status: int = await arguments.run(cache, arguments)
        return status


if __name__ == "__main__":
    sys.exit(main())
