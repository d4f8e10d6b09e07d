"""The two museum guides that `kiosk.py` compares. Each runs in its own process, which imports only what it needs.

The first argument is a JSON object of settings. Each line of input holds the arguments of `Guide.visit`, and each line
of output its result.
"""

import base64
import ctypes
import itertools
import json
import sys
import time
from functools import partial
from hashlib import sha256
from pathlib import Path

import llama_cpp
from llama_cpp.llama_chat_format import Jinja2ChatFormatter

MARKER = "<__media__>"
SMOLVLM_ENDS = b"<end_of_utterance><|im_end|><|endoftext|>"


class Guide:
    def __init__(self, settings):
        options = {"n_ctx": settings.get("n_ctx", 2048), "flash_attn": settings["flash"], "verbose": False}
        self.llama = llama_cpp.Llama(settings["model"], n_threads=1, n_threads_batch=1, **options)
        self.is_low = settings.get("is_low", False)
        self.is_smolvlm = len(self.tokenize(b"<fake_token_around_image>")) == 1
        # A random model would otherwise answer with single bytes, which no tokenizer reads back as they were written.
        self.banned = range(settings["first_word"]) if settings["first_word"] else [self.llama.token_eos()]
        if self.is_smolvlm:
            self.banned = self.tokenize(SMOLVLM_ENDS)
        self.pids = settings.get("pids", [])
        if settings.get("is_wall_time"):
            self.read_clock = time.perf_counter

    def read_clock(self):
        """Return the CPU time of this process and its nodes. Linux derives the ID of a CPU clock from the PID."""
        return time.process_time() + sum(time.clock_gettime((~pid << 3) | 2) for pid in self.pids)

    def tokenize(self, text):
        return self.llama.tokenize(text, add_bos=False, special=True)

    def visit(self, photo, is_upload, questions, length, may_end):
        """Ask `questions` about `photo`, and return each answer with its times and the tokens in the model."""
        options = {"stream": True, "temperature": 0, "max_tokens": length}
        if not may_end:
            options["logit_bias"] = dict.fromkeys(self.banned, -100.0)
        self.select(Path(photo), is_upload)
        turns = []
        for question in questions:
            started = self.read_clock()
            pieces = self.ask(question, [(turn["question"], turn["answer"]) for turn in turns], options)
            answer = next(pieces)
            first_s = self.read_clock() - started
            prompt_length = self.llama.n_tokens
            answer += "".join(pieces)
            total_s = self.read_clock() - started
            assert may_end or self.llama.n_tokens - prompt_length >= length - 2, "the answer ended early"
            times = {"first_s": first_s, "total_s": total_s}
            turns.append({"question": question, "answer": answer, "prompt_length": prompt_length, **times})
        return turns


class Ours(Guide):
    def __init__(self, settings):
        import edgecache

        super().__init__(settings)
        client = edgecache.SyncClient(settings["url"], cluster_key=settings.get("key"), token=settings.get("token"))
        edgecache.cached(self.llama, encoder=settings["encoder"], client=client, share_states="shares" in settings)
        self.get_info = partial(edgecache.cache_info, self.llama)
        if "never_fetches" in settings:
            from edgecache.integrations.engines.llama_cpp_prefill import Prefiller

            Prefiller._fetch = lambda *_: None

    def visit(self, *arguments):
        before = self.get_info().shared_states
        turns = super().visit(*arguments)
        turns[0]["is_fetched"] = self.get_info().shared_states > before
        return turns

    def select(self, photo, is_upload):
        url = f"sha256:{sha256(photo.read_bytes()).hexdigest()}"
        if is_upload:
            url = f"data:image/jpeg;base64,{base64.b64encode(photo.read_bytes()).decode()}"
        self.image = {"type": "image_url", "image_url": {"url": url, "detail": "low" if self.is_low else "auto"}}

    def ask(self, question, history, options):
        chat = []
        for earlier, answer in history:
            chat.append({"role": "user", "content": [{"type": "text", "text": earlier}]})
            chat.append({"role": "assistant", "content": answer})
        chat.append({"role": "user", "content": [{"type": "text", "text": question}]})
        chat[0]["content"].insert(0, self.image)
        for chunk in self.llama.create_chat_completion(chat, **options):
            if "content" in (delta := chunk["choices"][0]["delta"]):
                yield delta["content"]


class Theirs(Guide):
    """llama.cpp as an expert would use it. It preprocesses no photograph twice, and keeps any number of states."""

    def __init__(self, settings):
        from llama_cpp import mtmd_cpp

        super().__init__(settings)
        self.mtmd = mtmd_cpp
        self.states = Path(settings["states"])
        self.states.mkdir()
        options = mtmd_cpp.mtmd_context_params_default()
        options.n_threads = 1
        options.use_gpu = options.print_timings = options.warmup = False
        options.flash_attn_type = llama_cpp.LLAMA_FLASH_ATTN_TYPE_ENABLED
        if self.is_low:
            options.image_max_tokens = 64  # The photograph is then resized only to one tile.
        self.tower = mtmd_cpp.mtmd_init_from_file(settings["mmproj"].encode(), self.llama.model, options)
        assert self.tower, "the mmproj file cannot be loaded"
        start = self.llama.detokenize([self.llama.token_bos()], special=True).decode()
        self.formatter = Jinja2ChatFormatter(self.llama.metadata["tokenizer.chat_template"], "", start)
        self.checkpoint = None
        self.closings = {}

    def select(self, photo, is_upload):
        self.photo = photo
        self.is_upload = is_upload

    def ask(self, question, history, options):
        if not history:
            self.start_chat()
        tokens = self.prefix + self.tokenize(self.render(question, history)[1])
        if history and self.llama.metadata["general.architecture"] == "qwen35":
            self.go_back(tokens)
        for chunk in self.llama.create_completion(tokens, **options):
            yield chunk["choices"][0]["text"]

    def render(self, question, history):
        """Return the prompt before and after the photograph."""
        if self.is_smolvlm:
            text = ""
            for earlier, answer in history:
                text += f"{earlier}<end_of_utterance>\nAssistant:{answer}<end_of_utterance>\nUser: "
            return b"<|im_start|>User:", f"{text}{question}<end_of_utterance>\nAssistant:".encode()
        texts = [*itertools.chain(*history), question]
        texts[0] = MARKER + texts[0]
        chat = [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]
        return self.formatter(messages=chat).prompt.encode().split(MARKER.encode())

    def go_back(self, tokens):
        """Qwen3.5 is recurrent, and its history lacks `<think>`. Like llama-server, keep the state before that tag."""
        llama = self.llama
        if self.checkpoint is None:
            self.load_state(self.states / self.photo.name)
        else:
            state, llama.n_tokens = self.checkpoint
            assert llama_cpp.llama_state_seq_set_data(llama.ctx, state, len(state), 0)
        (tag,) = self.tokenize(b"<think>")
        llama.eval(tokens[llama.n_tokens : tokens.index(tag)])
        state = (ctypes.c_uint8 * llama_cpp.llama_state_seq_get_size(llama.ctx, 0))()
        assert llama_cpp.llama_state_seq_get_data(llama.ctx, state, len(state), 0)
        self.checkpoint = state, llama.n_tokens

    def load_state(self, path):
        llama = self.llama
        tokens = llama.input_ids.ctypes.data_as(llama_cpp.llama_token_p)
        count = ctypes.c_size_t()
        assert llama_cpp.llama_state_seq_load_file(llama.ctx, bytes(path), 0, tokens, 2048, ctypes.byref(count))
        llama.n_tokens = count.value

    def start_chat(self):
        llama = self.llama
        path = self.states / self.photo.name
        tokens = llama.input_ids.ctypes.data_as(llama_cpp.llama_token_p)
        llama.reset()
        self.checkpoint = None
        if path.exists():
            self.load_state(path)
        else:
            self.closings[path] = self.evaluate_photograph()
            if not self.is_upload:
                assert llama_cpp.llama_state_seq_save_file(llama.ctx, bytes(path), 0, tokens, llama.n_tokens)
        self.prefix = llama.input_ids[: llama.n_tokens].tolist() + self.closings[path]

    def evaluate_photograph(self):
        """Evaluate the prompt up to the photograph's last chunk, and return the tokens that close the photograph."""
        llama, mtmd = self.llama, self.mtmd
        start = self.render("", [])[0]
        prompt = start + mtmd.mtmd_default_marker()
        text = mtmd.mtmd_input_text(text=prompt, text_len=len(prompt), add_special=False, parse_special=True)
        bitmap = mtmd.mtmd_helper_bitmap_init_from_file(self.tower, bytes(self.photo), False)
        chunks = mtmd.mtmd_input_chunks_init()
        bitmaps = (mtmd.mtmd_bitmap_p_ctypes * 1)(bitmap)
        assert mtmd.mtmd_tokenize(self.tower, chunks, ctypes.byref(text), bitmaps, 1) == 0
        count = mtmd.mtmd_input_chunks_size(chunks)
        first = 0
        llama.eval([])  # This drops the previous chat.
        if self.is_low:  # llama.cpp has no setting for one tile, so this skips all that precedes the whole image.
            llama.eval(self.tokenize(start + b"<fake_token_around_image><global-img>"))
            first = count - 2
        for index in range(first, count - 1):
            chunk = mtmd.mtmd_input_chunks_get(chunks, index)
            end = llama_cpp.llama_pos(llama.n_tokens)
            arguments = llama.ctx, chunk, llama.n_tokens, 0, llama.n_batch, False, ctypes.byref(end)
            assert mtmd.mtmd_helper_eval_chunk_single(self.tower, *arguments) == 0
            llama.input_ids[llama.n_tokens : end.value] = 0
            llama.n_tokens = end.value
        size = ctypes.c_size_t()
        last = mtmd.mtmd_input_chunks_get(chunks, count - 1)
        closing = mtmd.mtmd_input_chunk_get_tokens_text(last, ctypes.byref(size))[: size.value]
        mtmd.mtmd_input_chunks_free(chunks)
        mtmd.mtmd_bitmap_free(bitmap)
        return closing


def main():
    settings = json.loads(sys.argv[1])
    guide = Theirs(settings) if "mmproj" in settings else Ours(settings)
    for line in sys.stdin:
        print(json.dumps(guide.visit(*json.loads(line))), flush=True)


if __name__ == "__main__":
    main()
