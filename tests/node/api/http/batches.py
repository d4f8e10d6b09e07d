"""Request bodies for `batchPut`."""

import numpy as np
from edgecache.protocol import messages, payload
from edgecache.protocol.http import BATCH_HEAD_LENGTH, UNBOUND_KEY


def features(dim=8):
    return bytes(payload.encode(np.ones((1, dim), np.float32), UNBOUND_KEY).data)


def batch(*bodies):
    items = [messages.PutItem(number.to_bytes(32, "big"), len(body)) for number, body in enumerate(bodies)]
    head = messages.encode(messages.ClientPut(items))
    return b"".join([BATCH_HEAD_LENGTH.pack(len(head)), head, *bodies])
