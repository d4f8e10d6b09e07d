"""Encoders that report what their worker process was given, as the `runtime` and `device` in a node's status."""

import os
import time
from functools import partial
from hashlib import sha256

import numpy as np
from edgecache.protocol.keys import EncoderIdentity

FIRST, SECOND = "module:tests.system.probe:first", "module:tests.system.probe:second"
DELAY_VARIABLE = "PROBE_ENCODE_S"


class Probe:
    shape = (2, 16)

    def __init__(self, name):
        self.identity = EncoderIdentity(name, "1", sha256(name.encode()).digest())
        self.runtime = f"{os.environ.get('OMP_NUM_THREADS')} threads"
        self.device = "gpu" if os.environ.get("CUDA_VISIBLE_DEVICES") else "cpu"

    def encode_batch(self, images):
        time.sleep(float(os.environ.get(DELAY_VARIABLE, "0")) * len(images))
        return [np.ones(self.shape, np.float32) for _ in images]


first, second = partial(Probe, "first"), partial(Probe, "second")
