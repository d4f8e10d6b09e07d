"""Measures what each family needs of a server and of a kiosk, with the random models of `kiosk_models.py`.

    python -m benchmarks.cached.kiosk_families DIRECTORY [MODEL...] [--size 512x384] [--server-only] [--device cuda]

The server's node encodes the manual's photographs one at a time, and llama.cpp alone then does the same in this
process, with its own decoder. Those times are medians of wall time. The kiosk's program answers about one photograph,
with the manual's options. Memory is the peak resident size, which includes the model's mapped file.
"""

import argparse
import ctypes
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import edgecache
import numpy as np
import psutil
from edgecache.encoder.runtimes.mtmd import MARKER, LanguageModel
from edgecache.encoder.runtimes.processor import get_processor_name
from edgecache.protocol.features import get_payload
from edgecache.protocol.keys import digest_of
from llama_cpp import mtmd_cpp
from PIL import Image

from benchmarks.cached.kiosk import VISIT, GuideProcess, read_peak_mib, save_photos
from benchmarks.cached.kiosk_models import MODELS, save_files
from benchmarks.support.report import Table, seconds
from tests.gguf_models import FIRST_WORD
from tests.system.nodes import Nodes


class LlamaCppTower:
    def __init__(self, model, mmproj, threads, *, use_gpu):
        self.model = LanguageModel(model)
        options = mtmd_cpp.mtmd_context_params_default()
        options.n_threads = threads
        options.use_gpu = use_gpu
        self.context = mtmd_cpp.mtmd_init_from_file(mmproj.encode(), self.model.handle, options)

    def encode(self, photo):
        text = mtmd_cpp.mtmd_input_text(MARKER.encode(), len(MARKER), add_special=False, parse_special=True)
        bitmap = mtmd_cpp.mtmd_helper_bitmap_init_from_file(self.context, bytes(photo), False)
        chunks = mtmd_cpp.mtmd_input_chunks_init()
        bitmaps = (mtmd_cpp.mtmd_bitmap_p_ctypes * 1)(bitmap)
        assert mtmd_cpp.mtmd_tokenize(self.context, chunks, ctypes.byref(text), bitmaps, 1) == 0
        values = []
        for index in range(mtmd_cpp.mtmd_input_chunks_size(chunks)):
            chunk = mtmd_cpp.mtmd_input_chunks_get(chunks, index)
            if mtmd_cpp.mtmd_input_chunk_get_type(chunk) == mtmd_cpp.MTMD_INPUT_CHUNK_TYPE_IMAGE:
                assert mtmd_cpp.mtmd_encode_chunk(self.context, chunk) == 0
                shape = mtmd_cpp.mtmd_input_chunk_get_n_tokens(chunk), self.model.input_width
                values.append(np.ctypeslib.as_array(mtmd_cpp.mtmd_get_output_embd(self.context), shape).copy())
        mtmd_cpp.mtmd_input_chunks_free(chunks)
        mtmd_cpp.mtmd_bitmap_free(bitmap)
        return np.concatenate(values)


def time_each(encode, photos):
    times_s = []
    for photo in photos:
        started = time.perf_counter()
        encode(photo)
        times_s.append(time.perf_counter() - started)
    return median(times_s)


def measure(stack, name, options):
    model, mmproj = save_files(options.directory, name)
    scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
    photos = save_photos(scratch, tuple(map(int, options.size.split("x"))))[: options.photos]
    nodes = Nodes(scratch)
    stack.callback(nodes.kill_all)
    flags = "--device", options.device, "--encoder-threads", str(options.threads), "--memory", "1GiB"
    server = nodes.start("--no-mdns", "--encoder", f"gguf:{model}?mmproj={mmproj}", *flags)
    client = stack.enter_context(edgecache.SyncClient(server.url))
    server.until_loaded()
    ours_s = time_each(client.encode, photos)
    (worker,) = psutil.Process(server.process.pid).children()
    server_mib = read_peak_mib(server.process.pid) + read_peak_mib(worker.pid)
    entry = client.get(digest_of(photos[0].read_bytes()), copy=False)

    tower = LlamaCppTower(model, mmproj, options.threads, use_gpu=options.device != "cpu")
    stack.callback(mtmd_cpp.mtmd_free, tower.context)
    theirs_s = time_each(tower.encode, photos)
    Image.open(photos[0]).save(scratch / "same.bmp")  # The two decoders of JPEG round differently.
    expected = tower.encode(scratch / "same.bmp")
    error = np.linalg.norm(entry.array.reshape(expected.shape) - expected) / np.linalg.norm(expected)
    row = [name, f"{len(expected):,}", f"{get_payload(entry).nbytes / 1e6:.2f} MB", f"{error:.1%}"]
    row += [seconds(ours_s), seconds(theirs_s), f"{server_mib:,.0f} MiB"]
    if options.server_only:
        return row
    settings = {"url": server.url, "key": None, "encoder": f"gguf:{name}", "first_word": FIRST_WORD}
    guide = GuideProcess(stack, scratch / "cache", model=model, flash=False, n_ctx=options.context, **settings)
    (turn,) = guide.visit(photos[0], VISIT[:1], 8)
    (state,) = (scratch / "cache").rglob("prefixes/*")
    kiosk_mib = read_peak_mib(guide.process.pid)
    return [*row, f"{kiosk_mib:,.0f} MiB", seconds(turn["first_s"]), f"{state.stat().st_size / 1e6:.1f} MB"]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, help="where the models are written, or found")
    parser.add_argument("models", nargs="*", metavar="MODEL", help=f"any of {', '.join(MODELS)}")
    parser.add_argument("--size", default="512x384", help="of the photographs")
    parser.add_argument("--photos", type=int, default=3)
    parser.add_argument("--threads", type=int, default=1, help="of the towers")
    parser.add_argument("--context", type=int, default=2048, help="the kiosk's n_ctx")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--server-only", action="store_true")
    options = parser.parse_args()
    rows = []
    for name in options.models or MODELS:
        with ExitStack() as stack:
            rows.append(measure(stack, name, options))
    headings = ["", "Tokens", "Entry", "Its error", "Node", "llama.cpp", "Server", "Kiosk", "First token", "State"]
    print(Table(get_processor_name(), headings[: len(rows[0])], rows).markdown())


if __name__ == "__main__":
    main()
