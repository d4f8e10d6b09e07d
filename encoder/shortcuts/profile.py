"""A profile: how an encoder runs on this kind of device, as `edgecache-encoder tune` found it. A TOML file.

It names the encoder that it came from, the options, the preprocessing and the graphs beside it with their SHA-256; its
measurements are for people. An encoder with a profile has another identity than the plain one: its version is the plain
version and eight digits of the digest of options and graphs, and its fingerprint covers the plain encoder's, the
options and every graph. So features of different fidelity have different keys.
"""

from __future__ import annotations

from dataclasses import asdict
from datetime import date, datetime, time
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec

from ...common.text_files import read_toml
from ...protocol.errors import InvalidValue
from ...protocol.keys import DIGEST_BYTES, EncoderIdentity
from ..description import Description
from ..images.preprocessing import Preprocessing
from .options import Options

FORMAT = 1
GRAPHS_MAX = 64


class GraphFile(msgspec.Struct, frozen=True):
    """One ONNX file beside the profile."""

    name: str
    file: str
    sha256: str


class Origin(msgspec.Struct, frozen=True):
    """The plain encoder."""

    spec: str
    name: str
    version: str
    fingerprint: str


class Profile(msgspec.Struct, frozen=True):
    """The content of the TOML file."""

    format: int
    encoder: Origin
    shape: tuple[int, int]
    preprocessing: Preprocessing
    options: Options
    graphs: tuple[GraphFile, ...] = ()
    measured: dict[str, Any] = {}

    @property
    def description(self) -> Description:
        """The identity of the encoder with this profile, and the shape of its features."""
        digest = sha256(b"edgecache profile\0" + bytes.fromhex(self.encoder.fingerprint))
        digest.update(self.options.canonical())
        digest.update(b"\0%s\0%d %d" % (self.preprocessing.describe().encode(), *self.shape))
        for graph in self.graphs:
            digest.update(b"\0%s\0%s" % (graph.name.encode(), graph.sha256.encode()))
        version = f"{self.encoder.version}+{digest.hexdigest()[:8]}"
        return Description(EncoderIdentity(self.encoder.name, version, digest.digest()), self.shape)


def read(path: Path) -> Profile:
    """Read the profile in a file; InvalidValue names what is wrong with it."""
    try:
        # As `msgspec.toml.decode` converts it.
        profile = msgspec.convert(read_toml(path), Profile, builtin_types=(datetime, date, time), str_keys=True)
    except InvalidValue as error:
        raise InvalidValue(f"profile {error}") from error
    except msgspec.ValidationError as error:
        raise InvalidValue(f"profile {path}: {error}") from error
    if profile.format != FORMAT:
        raise InvalidValue(f"profile {path.name} of format {profile.format}, this edgecache reads {FORMAT}")
    if len(profile.graphs) > GRAPHS_MAX:
        raise InvalidValue(f"profile {path.name} with {len(profile.graphs)} graphs, at most {GRAPHS_MAX}")
    for graph in profile.graphs:
        # A name without a path: a profile from elsewhere must not make a node read its other files.
        if Path(graph.file).name != graph.file or graph.file in ("", ".", ".."):
            raise InvalidValue(f"profile {path.name}: graph {graph.file!a}, expected a file beside it")
    if min(profile.shape) < 1 or len(bytes_of(profile.encoder.fingerprint)) != DIGEST_BYTES:
        raise InvalidValue(f"profile {path.name}: shape {profile.shape} or its encoder's fingerprint is invalid")
    return profile


def bytes_of(digits: str) -> bytes:
    """The bytes that hexadecimal digits stand for; empty if they are no such digits."""
    try:
        return bytes.fromhex(digits)
    except ValueError:
        return b""


def graphs_of(profile: Profile, path: Path) -> dict[str, bytes]:
    """Read every graph; InvalidValue if one is missing, or is not the one that was measured."""
    files = {}
    for graph in profile.graphs:
        try:
            data = (path.parent / graph.file).read_bytes()
        except OSError as error:
            raise unreadable(path, graph, error) from error
        check_digest(path, graph, sha256(data).digest())
        files[graph.name] = data
    return files


def unreadable(path: Path, graph: GraphFile, error: OSError) -> InvalidValue:
    """The error for a graph that cannot be read."""
    return InvalidValue(f"profile {path.name}: graph {graph.file} cannot be read: {error}")


def check_digest(path: Path, graph: GraphFile, digest: bytes) -> None:
    """Raise InvalidValue for a graph that is not the one that was measured."""
    if digest.hex() != graph.sha256:
        raise InvalidValue(
            f"profile {path.name}: graph {graph.file} has SHA-256 {digest.hex()[:8]}…, expected {graph.sha256[:8]}…"
        )


def write(path: Path, profile: Profile, files: dict[str, bytes]) -> Profile:
    """Write the graphs, then the profile that names them; return the profile as written."""
    graphs = []
    for name, data in files.items():
        file = f"{path.stem}.{name}.onnx"
        (path.parent / file).write_bytes(data)
        graphs.append(GraphFile(name, file, sha256(data).hexdigest()))
    profile = msgspec.structs.replace(profile, graphs=tuple(graphs))
    fields = msgspec.structs.asdict(profile) | {
        "encoder": msgspec.structs.asdict(profile.encoder),
        "graphs": [msgspec.structs.asdict(graph) for graph in graphs],
        "options": asdict(profile.options),
        "preprocessing": {name: value for name, value in asdict(profile.preprocessing).items() if value is not None},
    }
    path.write_bytes(msgspec.toml.encode(fields))
    return profile
