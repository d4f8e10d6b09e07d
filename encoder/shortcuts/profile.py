"""Profiles: TOML files in which `edgecache-encoder tune` records how to run an encoder on a type of device.

A profile lists the baseline encoder, the options, the preprocessing and the adjacent ONNX graphs with their SHA-256
digests. A lossless profile has the baseline's identity. Any other has its own, so features of different fidelity have
different cache keys. Its fingerprint covers the baseline fingerprint, the options, every graph and, where it affects
the features, the kind of CPU. Its version is the baseline version plus the first eight hex digits of that fingerprint.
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
from ..runtimes.processor import describe_arithmetic, get_processor_name
from .options import Options

FORMAT = 1
GRAPHS_MAX = 64


class GraphFile(msgspec.Struct, frozen=True):
    """A reference to an ONNX file in the profile's directory."""

    name: str
    file: str
    sha256: str


class Baseline(msgspec.Struct, frozen=True):
    """The baseline encoder from which a profile was derived."""

    spec: str
    name: str
    version: str
    fingerprint: str


class Profile(msgspec.Struct, frozen=True):
    """The schema of a profile's TOML file."""

    format: int
    encoder: Baseline
    shape: tuple[int, int]
    preprocessing: Preprocessing
    options: Options
    graphs: tuple[GraphFile, ...] = ()
    measured: dict[str, Any] = {}
    lossless: str = ""
    """The `content_digest` at which the profile was verified as lossless. Editing the profile voids the claim."""
    per_cpu: bool = False
    """Whether the identity covers the kind of CPU. Profiles of earlier releases lack this field and `lossless`."""

    @property
    def description(self) -> Description:
        """The identity and feature shape of the optimized encoder on this device."""
        baseline, digest = self.encoder, self.content_digest
        if self.options.is_exact and self.lossless == digest.hex():
            identity = EncoderIdentity(baseline.name, baseline.version, decode_hex(baseline.fingerprint))
            return Description(identity, self.shape)
        if self.per_cpu or (self.options.depends_on_cpu and self._was_tuned_on_another_cpu):
            digest = sha256(digest + describe_arithmetic().encode()).digest()
        return Description(EncoderIdentity(baseline.name, f"{baseline.version}+{digest.hex()[:8]}", digest), self.shape)

    @property
    def _was_tuned_on_another_cpu(self) -> bool:
        """An older profile keeps its identity, and so its stored entries, on the CPU model that it was tuned on."""
        return "device" in self.measured and not str(self.measured["device"]).startswith(f"{get_processor_name()},")

    @property
    def content_digest(self) -> bytes:
        """The SHA-256 digest of everything in the profile that determines its features."""
        digest = sha256(b"edgecache profile\0" + bytes.fromhex(self.encoder.fingerprint))
        digest.update(self.options.serialize())
        digest.update(b"\0%s\0%d %d" % (self.preprocessing.describe().encode(), *self.shape))
        for graph in self.graphs:
            digest.update(b"\0%s\0%s" % (graph.name.encode(), graph.sha256.encode()))
        return digest.digest()


def read(path: Path) -> Profile:
    """Read and validate a profile. Raises `InvalidValue` if it is unreadable or invalid."""
    try:
        # These arguments match those of `msgspec.toml.decode`.
        profile = msgspec.convert(read_toml(path), Profile, builtin_types=(datetime, date, time), str_keys=True)
    except InvalidValue as error:
        raise InvalidValue(f"profile {error}") from error
    except msgspec.ValidationError as error:
        raise InvalidValue(f"profile {path}: {error}") from error
    if profile.format != FORMAT:
        raise InvalidValue(f"profile {path.name} has format {profile.format}, this edgecache reads {FORMAT}")
    if len(profile.graphs) > GRAPHS_MAX:
        raise InvalidValue(f"profile {path.name} has {len(profile.graphs)} graphs, at most {GRAPHS_MAX} allowed")
    for graph in profile.graphs:
        # Prevent path traversal: an untrusted profile must not make the node read other files.
        if Path(graph.file).name != graph.file or graph.file in ("", ".", ".."):
            raise InvalidValue(f"profile {path.name}: graph {graph.file!a}, expected a file beside it")
    if min(profile.shape) < 1 or len(decode_hex(profile.encoder.fingerprint)) != DIGEST_BYTES:
        raise InvalidValue(f"profile {path.name}: shape {profile.shape} or its encoder's fingerprint is invalid")
    return profile


def decode_hex(digits: str) -> bytes:
    """Decode a hexadecimal string, returning empty bytes if it is invalid."""
    try:
        return bytes.fromhex(digits)
    except ValueError:
        return b""


def read_graphs(profile: Profile, path: Path) -> dict[str, bytes]:
    """Return the ONNX files of the profile at `path` by name. Raises `InvalidValue` if one is missing or modified."""
    files = {}
    for graph in profile.graphs:
        try:
            data = (path.parent / graph.file).read_bytes()
        except OSError as error:
            raise make_read_error(path, graph, error) from error
        check_digest(path, graph, sha256(data).digest())
        files[graph.name] = data
    return files


def make_read_error(path: Path, graph: GraphFile, error: OSError) -> InvalidValue:
    """Return the error to raise when a graph of the profile at `path` cannot be read."""
    return InvalidValue(f"profile {path.name}: graph {graph.file} cannot be read: {error}")


def check_digest(path: Path, graph: GraphFile, digest: bytes) -> None:
    """Raise `InvalidValue` if `digest` differs from the SHA-256 digest that the profile records for `graph`."""
    if digest.hex() != graph.sha256:
        raise InvalidValue(
            f"profile {path.name}: graph {graph.file} has SHA-256 {digest.hex()[:8]}…, expected {graph.sha256[:8]}…"
        )


def write(path: Path, profile: Profile, files: dict[str, bytes], *, is_lossless: bool = False) -> Profile:
    """Write the ONNX `files` and then the profile. Return the profile with its graph references filled in.

    Existing files are overwritten. Set `is_lossless` only after verifying the features against the baseline's.
    """
    graphs = []
    for name, data in files.items():
        file = f"{path.stem}.{name}.onnx"
        (path.parent / file).write_bytes(data)
        graphs.append(GraphFile(name, file, sha256(data).hexdigest()))
    profile = msgspec.structs.replace(profile, graphs=tuple(graphs), per_cpu=profile.options.depends_on_cpu)
    profile = msgspec.structs.replace(profile, lossless=profile.content_digest.hex() if is_lossless else "")
    fields = msgspec.structs.asdict(profile) | {
        "encoder": msgspec.structs.asdict(profile.encoder),
        "graphs": [msgspec.structs.asdict(graph) for graph in graphs],
        "options": asdict(profile.options),
        "preprocessing": {name: value for name, value in asdict(profile.preprocessing).items() if value is not None},
    }
    path.write_bytes(msgspec.toml.encode(fields))
    return profile
