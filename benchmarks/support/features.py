"""The encoder under which benchmarks store synthetic features."""

from edgecache.protocol.keys import EncoderIdentity

ENCODER = EncoderIdentity.declared("bench/vit", "1")
