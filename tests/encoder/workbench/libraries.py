"""A stand-in model for library builds, a real Dask cluster, and a reader of the packs."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from edgecache.common.objectstore.pack import FOOTER_BYTES, Footer, PackIndex
from edgecache.protocol.errors import InvalidValue, UndecodableImage
from edgecache.protocol.keys import EncoderIdentity, digest_of

ROOT = Path(__file__).parents[3]
SPEC = f"module:{__name__}:Model"
IDENTITY = EncoderIdentity.declared("catalog", "1")
BUILD = [sys.executable, "-c", "from edgecache.encoder.workbench.cli import main; raise SystemExit(main())"]
BUILD += ["library", "build"]


def compute(image, tokens=1):
    features = np.random.default_rng(list(digest_of(image))).standard_normal((tokens, 384), np.float32)
    features[0, 0] = 60  # With this outlier, 8 bits reach a fidelity of 0.99 but not of 0.9999.
    return features


class Model:
    """Keeps its input in an attribute, so it is not thread-safe. An image's first word may name a fault."""

    def __init__(self):
        self.identity = EncoderIdentity.declared("catalog", os.environ.get("MODEL_VERSION", "1"))
        self.shape = int(os.environ.get("MODEL_TOKENS", "1")), 384

    def encode_batch(self, images):
        return [self.encode(image) for image in images]

    def encode(self, image):
        self.input = image
        match image.split(maxsplit=1):
            case [b"broken", *_]:
                return UndecodableImage("it is broken")
            case [b"raise", *_]:
                raise RuntimeError("no such layer")
            case [b"invalid", *_]:
                raise InvalidValue("this would end a node's encoder")
            case [b"crash", *_]:
                os._exit(9)
            case [b"slow", *_]:
                time.sleep(0.02)
            case [b"hang", path] if not os.path.exists(path):  # Only the first time. The file names this process.
                os.symlink(f"/proc/{os.getpid()}", path + b".process")
                Path(os.fsdecode(path)).touch()
                time.sleep(100)
        return compute(self.input, self.shape[0])


def write_images(directory, *contents):
    directory.mkdir(exist_ok=True)
    for number, content in enumerate(contents):
        (directory / f"{number:04}.jpg").write_text(content)
    return directory


def read_entries(objects):
    """Return the payloads by digest, given the content of each object by name. No image may be stored twice."""
    entries = {}
    for name, data in objects.items():
        if "packs/" in name:
            footer = Footer.parse(data[-FOOTER_BYTES:], len(data), bytes.fromhex(name.split("/")[-2]))
            for digest, start, length in PackIndex(footer, data[footer.index_offset : -FOOTER_BYTES]).locations():
                assert digest not in entries
                entries[digest] = data[start : start + length]
    return entries


def read_directory(bucket):
    return read_entries({str(path): path.read_bytes() for path in bucket.glob("packs/*/*")})


@contextmanager
def dask_cluster(directory, *environments):
    """Run a scheduler, and for each environment a worker with two threads under its default nanny."""
    import distributed

    def start(*arguments, environment):
        command = [sys.executable, "-m", "dask", *arguments, "--scheduler-file", directory / "scheduler.json"]
        command += ["--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0"]
        environment = os.environ | {"DASK_TEMPORARY_DIRECTORY": str(directory)} | environment
        process = stack.enter_context(subprocess.Popen(command, env=environment, cwd=ROOT, stderr=log))
        stack.callback(process.kill)
        return process

    with ExitStack() as stack, open(directory / "dask.log", "w") as log:
        scheduler = start("scheduler", "--port", "0", environment={})
        nannies = [start("worker", "--nthreads", "2", environment=environment) for environment in environments]
        with distributed.Client(scheduler_file=str(directory / "scheduler.json"), timeout=120) as client:
            client.wait_for_workers(len(nannies), timeout=120)
            address = client.scheduler.address
        yield SimpleNamespace(address=address, scheduler=scheduler, nannies=nannies)
