"""Reads a SPEC, and describes its encoder before it is loaded, with neither torch nor Pillow."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from pathlib import Path

from ..common.command_line import nearest
from ..protocol.errors import InvalidValue
from ..protocol.keys import EncoderIdentity
from .description import Description, fingerprint_of
from .images.preprocessing import Preprocessing

TINY = "edgecache/tiny"
EXPECTED = f"{TINY}, hf:ID-or-directory, vit:FILE, onnx:FILE, PROFILE.toml or module:python.path:factory"
PROJECTED = "?output=projected"
"""Behind a model's id: its pictures and texts come in one space."""
PROFILE_SUFFIX = ".toml"
TINY_VERSION = "1"
TINY_WEIGHTS = Path(__file__).parent / "models" / "tiny.safetensors"
TINY_SHAPE = (64, 192)
TINY_PREPROCESSING = Preprocessing(
    height=32, width=32, shorter_side=32, mean=(0.4914, 0.4822, 0.4465), std=(0.2470, 0.2435, 0.2616)
)


class Kind(StrEnum):
    """Where an encoder comes from: the part of a SPEC before the colon, or its suffix."""

    TINY = TINY
    HUGGINGFACE = "hf"
    VIT = "vit"
    ONNX = "onnx"
    MODULE = "module"
    PROFILE = "profile"


@dataclass(frozen=True, slots=True)
class Spec:
    """A parsed SPEC. `source` is a model's id, directory or file, or `python.path:factory`; empty for tiny."""

    kind: Kind
    source: str = ""
    is_projected: bool = False

    @classmethod
    def parse(cls, text: str) -> Spec:
        """Parse a `text` such as EXPECTED lists, or raise InvalidValue."""
        if text == TINY:
            return cls(Kind.TINY)
        if text.lower().endswith(PROFILE_SUFFIX) and text.isprintable():
            return cls(Kind.PROFILE, text)
        kind, _, source = text.partition(":")
        if source and text.isprintable():
            if kind == Kind.HUGGINGFACE and "?" in source:
                if not source.endswith(PROJECTED) or source == PROJECTED:
                    raise InvalidValue(f"encoder {text!a}: expected nothing or {PROJECTED} behind the model")
                return cls(Kind(kind), source.removesuffix(PROJECTED), is_projected=True)
            if kind in (Kind.HUGGINGFACE, Kind.VIT, Kind.ONNX):
                return cls(Kind(kind), source)
            if kind == Kind.MODULE and all(source.partition(":")):
                return cls(Kind.MODULE, source)
        raise InvalidValue(f"encoder {text!a}: expected {EXPECTED}{_meant(text)}")


def _meant(text: str) -> str:
    """The end of a message about a SPEC without its kind: a file, or a model's name or address on the hub."""
    if near := nearest(text, [TINY]):
        return near
    name = text.removeprefix("https://huggingface.co/")
    kind = {".onnx": Kind.ONNX, ".safetensors": Kind.VIT}.get(Path(name).suffix)
    if kind is None and "/" in name:
        kind = Kind.HUGGINGFACE
    return f"; did you mean {kind}:{name}?" if kind and ":" not in name and name.isprintable() else ""


def tiny_description(weights: bytes) -> Description:
    """Describe `edgecache/tiny` with these weights: the content of a safetensors file."""
    fingerprint = fingerprint_of([("tiny.safetensors", sha256(weights).digest())], TINY_PREPROCESSING, TINY_SHAPE)
    return Description(EncoderIdentity(TINY, TINY_VERSION, fingerprint), TINY_SHAPE)
