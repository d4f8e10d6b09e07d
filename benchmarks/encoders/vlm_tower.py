"""Compares SmolVLM on a node with transformers and ONNX Runtime, in CPU time on one thread.

    python -m benchmarks.encoders.vlm_tower [--images 8] [--questions 4] [--edge 2048] [--cache DIR] [PART ...]

The parts are `tile`, `photograph` and `answers`, which run by default, and `cores`, which measures wall time and
needs two idle cores. `--cache` keeps transformers' results and times, which take minutes, for the next run.
"""

import argparse
import copy
import functools
import io
import json
import tempfile
import time
from hashlib import sha256
from pathlib import Path
from statistics import median

import edgecache
import numpy as np
import onnxruntime
import psutil
import torch
import transformers
from edgecache.encoder.hub.model import resolve_model
from edgecache.encoder.images.tiling import cut_tiles
from edgecache.encoder.load import load
from edgecache.encoder.runtimes.processor import get_processor_name
from edgecache.protocol import payload
from edgecache.protocol.features import Features, Source
from edgecache.protocol.keys import SearchableKey
from onnxruntime.quantization import QuantType, quantize_dynamic
from PIL import Image, ImageOps

from tests.system.nodes import Nodes

PHOTOS = Path(__file__).parents[2] / "docs" / "photos"
QUESTIONS = ("What is this?", "What is the main color?", "Where was this taken?", "Describe the background.")
ANSWER_TOKENS = 12
PARTS = ("tile", "photograph", "answers", "cores")


def measure(function, *arguments):
    """Return the result of a call and its CPU time."""
    started = time.process_time()
    result = function(*arguments)
    return result, time.process_time() - started


def make_chat(image, question):
    return [{"role": "user", "content": [{"type": "image", "image": image}, {"type": "text", "text": question}]}]


def list_images(count):
    """Return the manual's photographs, followed by their mirror images."""
    photos = [Image.open(path).convert("RGB") for path in sorted(PHOTOS.glob("*g"))]
    return [*photos, *map(ImageOps.mirror, photos)][:count]


def format_cosines(features, expected):
    cosines = torch.cosine_similarity(torch.cat(features).double(), torch.cat(expected).double())
    return f"mean cosine {cosines.mean():.4f}, worst {cosines.min():.4f}"


class Tower(torch.nn.Module):
    """The tower and the connector, without the masks for padded tiles, which cannot be exported."""

    def __init__(self, model):
        super().__init__()
        self.vision = model.model.vision_model
        self.connector = model.model.connector

    def forward(self, pixels):
        embeddings = self.vision.embeddings
        patches = embeddings.patch_embedding(pixels).flatten(2).transpose(1, 2) + embeddings.position_embedding.weight
        return self.connector(self.vision.post_layernorm(self.vision.encoder(patches).last_hidden_state))


class Comparison:
    def __init__(self, options, scratch):
        self.options = options
        self.scratch = scratch
        self.directory = resolve_model(options.model).directory
        self.processor = transformers.AutoProcessor.from_pretrained(self.directory, backend="pil")
        self.images = list_images(options.images)

    @functools.cache  # noqa: B019
    def load_model(self, dtype):
        return transformers.AutoModelForImageTextToText.from_pretrained(self.directory, dtype=dtype)

    def remember(self, label, compute):
        digest = sha256(repr([self.options.model, get_processor_name(), label]).encode()).hexdigest()
        path = (self.options.cache or self.scratch) / f"{digest[:16]}.pt"
        if not path.exists():
            torch.save(compute(), path)
        return torch.load(path)

    def link_model(self, name, **settings):
        """Return the spec of the model with other settings for its image processor."""
        directory = self.scratch / name
        if not directory.exists():
            directory.mkdir()
            for path in [*self.directory.glob("*.safetensors"), self.directory / "config.json"]:
                (directory / path.name).symlink_to(path.resolve())
            settings = json.loads((self.directory / "preprocessor_config.json").read_text()) | settings
            (directory / "preprocessor_config.json").write_text(json.dumps(settings))
        return f"int8:{directory}"

    def process(self, image, question, **settings):
        prompt = self.processor.apply_chat_template(make_chat(image, question), add_generation_prompt=True)
        return self.processor(text=prompt, images=[[image]], return_tensors="pt", **settings)

    def process_tile(self, index, question=""):
        return self.process(self.images[index], question, do_image_splitting=False)

    def run_transformers(self, dtype, index):
        """Return the image tokens of an image as one tile, and their CPU time."""

        def compute():
            inner = self.load_model(dtype).model
            pixels = self.process_tile(index)["pixel_values"][0].to(inner.dtype)
            return measure(lambda: inner.connector(inner.vision_model(pixels).last_hidden_state)[0].float())

        return self.remember(["tile", dtype, index], compute)

    @functools.cached_property
    def native_tiles(self):
        """The image tokens of each image as a node stores them, and their CPU time."""
        encoder = load(self.link_model("whole", do_image_splitting=False))
        print(f"{encoder.runtime} on {get_processor_name()}, transformers {transformers.__version__}")
        results = []
        for image in self.images:
            features, cpu_s = measure(encoder.encode_image, image)
            cpu_s -= measure(cut_tiles, image, encoder.preprocessing)[1]  # The others start from the tile.
            key = SearchableKey(bytes(32), encoder.identity)
            stored = payload.encode(features, key, min_fidelity=payload.choose_fidelity(features))
            results.append((Features(stored, key, stored.fidelity, "", Source.MEMORY, "").tensor, cpu_s))
        return results

    def run_onnx(self):
        tiles = [self.process_tile(index)["pixel_values"][0] for index in range(len(self.images))]
        exported, quantized = self.scratch / "float.onnx", self.scratch / "int8.onnx"
        tower = Tower(copy.deepcopy(self.load_model("float32"))).eval()
        torch.onnx.export(tower, (tiles[0],), exported, input_names=["pixels"], dynamo=False)
        quantize_dynamic(exported, quantized, op_types_to_quantize=["MatMul"], weight_type=QuantType.QInt8)
        settings = onnxruntime.SessionOptions()
        settings.intra_op_num_threads = 1
        session = onnxruntime.InferenceSession(quantized, settings)
        runs = [measure(session.run, None, {"pixels": tile.numpy()}) for tile in tiles]
        return [(torch.from_numpy(outputs[0][0]), cpu_s) for outputs, cpu_s in runs]

    def tile(self):
        indexes = range(len(self.images))
        native_s = median(cpu_s for _, cpu_s in self.native_tiles)
        expected = [self.run_transformers("float32", index)[0] for index in indexes]
        runtimes = {
            "int8:, as stored": lambda: self.native_tiles,
            "transformers float32": lambda: [self.run_transformers("float32", index) for index in indexes],
            "ONNX Runtime INT8": lambda: self.remember(["onnx", len(indexes)], self.run_onnx),
            "transformers bfloat16": lambda: [self.run_transformers("bfloat16", index) for index in indexes],
        }
        for name, run in runtimes.items():
            features, times_s = zip(*run(), strict=True)
            cpu_s = median(times_s)
            print(
                f"{name}: {cpu_s:.2f} s per tile, {cpu_s / native_s:.2f} × int8:, {format_cosines(features, expected)}"
            )

    def generate_answer(self, index, question):
        model = self.load_model("float32")
        prompt = self.process_tile(index, question)["input_ids"]
        embeddings = self.embed(model, prompt, self.run_transformers("float32", index)[0])
        output = model.generate(prompt, inputs_embeds=embeddings, max_new_tokens=ANSWER_TOKENS, do_sample=False)
        return output, prompt.shape[1]

    def embed(self, model, tokens, image_tokens):
        embeddings = model.get_input_embeddings()(tokens)
        embeddings[tokens == model.config.image_token_id] = image_tokens.to(embeddings)
        return embeddings

    def has_same_answer(self, dtype, image_tokens, index, question):
        """Greedy decoding gives float32's answer exactly if each of its tokens is the likeliest after those before."""
        model = self.load_model(dtype)
        tokens, start = self.remember(["answer", index, question], lambda: self.generate_answer(index, question))
        embeddings = self.embed(model, tokens[:, :-1], image_tokens)
        logits = model(inputs_embeds=embeddings, logits_to_keep=tokens.shape[1] - start).logits
        return torch.equal(logits.argmax(-1), tokens[:, start:])

    def answers(self):
        native = bfloat16 = 0
        questions = QUESTIONS[: self.options.questions]
        for index, (stored, _) in enumerate(self.native_tiles):
            rounded, _ = self.run_transformers("bfloat16", index)
            for question in questions:
                native += self.has_same_answer("float32", stored, index, question)
                score = functools.partial(self.has_same_answer, "bfloat16", rounded, index, question)
                bfloat16 += self.remember(["bfloat16 answer", index, question], score)
        total = len(self.images) * len(questions)
        print(f"Answers that match float32's, of {total}: {native} with int8:, {bfloat16} in bfloat16")

    def photograph(self):
        file = (PHOTOS / "coffee.jpg").read_bytes()
        size = {"longest_edge": self.options.edge}
        model = self.load_model("float32")

        def answer_uncached():
            inputs = self.process(Image.open(io.BytesIO(file)), QUESTIONS[0], size=size)
            return model.generate(**inputs, max_new_tokens=1, do_sample=False)

        def answer_by_hash():
            chat = make_chat(sha256(file).hexdigest(), QUESTIONS[0])
            inputs = edgecache.prepare_chat(model, self.processor, chat, client=client)
            return model.generate(**inputs, max_new_tokens=1, do_sample=False)

        spec = self.link_model("tiled", size=size)
        load(spec)  # Only a first start packs the weights.
        nodes = Nodes(self.scratch)
        try:
            node = nodes.start("--encoder", spec, "--encoder-threads", "1", "--no-mdns")
            with edgecache.SyncClient(node.url) as client:
                tiles = client.encode(file).shape[0] // self.processor.image_seq_len
                process = psutil.Process(node.process.pid)
                resident = sum(each.memory_info().rss for each in [process, *process.children(recursive=True)])
                runs = [measure(answer_by_hash) for _ in range(3)]
        finally:
            nodes.kill_all()
        print(f"The node and its worker: {resident / 2**20:.0f} MiB resident")
        expected, uncached_s = self.remember(["photograph", size], lambda: measure(answer_uncached))
        assert torch.equal(runs[0][0], expected), "the prompt or the first token differs"
        hash_s = median(cpu_s for _, cpu_s in runs)
        speedup = uncached_s / hash_s
        print(f"First token, {tiles} tiles: {hash_s:.2f} s by hash, {uncached_s:.1f} s uncached ({speedup:.1f} ×)")

    def cores(self):
        spec = self.link_model("tiled", size={"longest_edge": self.options.edge})
        file = (PHOTOS / "coffee.jpg").read_bytes()
        encoders = {threads: load(spec, threads) for threads in (1, 2)}
        times_s = {1: [], 2: []}
        features = {}
        for threads in (1, 2) * 3:
            started = time.perf_counter()
            (features[threads],) = encoders[threads].encode_batch([file])
            times_s[threads].append(time.perf_counter() - started)
        assert np.array_equal(features[1], features[2])
        one_s, two_s = map(median, times_s.values())
        print(f"A lone photograph: {one_s:.1f} s on one core, {two_s:.1f} s on two ({one_s / two_s:.2f} ×)")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", default=PARTS[:3])
    parser.add_argument("--model", default="HuggingFaceTB/SmolVLM-256M-Instruct")
    parser.add_argument("--images", type=int, default=8, choices=range(1, 13), metavar="N", help="of one tile each")
    parser.add_argument("--questions", type=int, default=4, choices=range(1, 5), metavar="N", help="per image")
    parser.add_argument("--edge", type=int, default=2048, help="of the photograph; 2048 gives 13 tiles, and 1024 five")
    parser.add_argument("--cache", type=Path, metavar="DIR")
    options = parser.parse_args()
    if not set(options.parts) <= set(PARTS):
        parser.error(f"PART is one of {', '.join(PARTS)}")
    if options.cache:
        options.cache.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as scratch, torch.no_grad():
        comparison = Comparison(options, Path(scratch))
        for part in options.parts:
            getattr(comparison, part)()


if __name__ == "__main__":
    main()
