"""A stateful model that runs a given statement.

`exec` makes `cached` read every variable of this module. Beside fixtures, that would include the shared download cache.
"""

import logging
import threading
from collections import deque
from types import SimpleNamespace

import numpy as np
import torch


def create_predictor(statement, result=None):
    class Predictor:
        shared = []  # noqa: RUF012

        def __init__(self):
            self.calls, self.total, self.myself = 0, np.float32(0), self
            self.array, self.tensor, self.strided = np.zeros(100_000), torch.zeros(2), np.zeros((6, 6)).T[::2]
            self.nested = SimpleNamespace(a=[{"b": ([[]],)}], states=[{"features": np.ones(1)} for _ in range(3)])
            self.files, self.arrays = [(str(n), n) for n in range(1000)], list(np.zeros((1000, 1)))
            self.recent, self.selected = deque(maxlen=1), self.nested.states[0]
            self.objects = np.array([np.zeros(1), None], object)
            self.odd = [np.zeros(0), np.array(1), np.zeros(1, "M8[s]"), np.ma.zeros(2), torch.eye(2).to_sparse()]
            self.log, self.lock = logging.getLogger(), threading.Lock()

        def __call__(self, n):
            self.calls += 1
            exec(statement)  # noqa: S102
            return result

        async def set_image(self, n):
            self(n)

    return Predictor()
