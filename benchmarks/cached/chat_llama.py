"""Runs the chat of `chat.py` with llama-cpp-python. Selected by `--mmproj FILE`."""

from __future__ import annotations

import base64
import os
import time
from pathlib import Path
from typing import Any


def run_chat(
    model: str, mmproj: str, turns: list[tuple[Path | None, str]], max_tokens: int, url: str | None
) -> list[dict[str, Any]]:
    """Return each turn's duration, number of encoded image tiles and reply."""
    import edgecache
    from llama_cpp import Llama, mtmd_cpp
    from llama_cpp.llama_chat_format import MTMDChatHandler

    tiles: list[object] = []
    encode, evaluate = mtmd_cpp.mtmd_encode_chunk, mtmd_cpp.mtmd_helper_eval_chunk_single

    def counted_encode(context: Any, chunk: Any) -> int:
        tiles.append(chunk)
        return encode(context, chunk)

    def counted_evaluate(context: Any, llama: Any, chunk: Any, *rest: Any) -> int:
        tiles.append(chunk)  # The handler passes only image chunks.
        return evaluate(context, llama, chunk, *rest)

    mtmd_cpp.mtmd_encode_chunk, mtmd_cpp.mtmd_helper_eval_chunk_single = counted_encode, counted_evaluate
    handler = MTMDChatHandler(clip_model_path=mmproj, verbose=False)
    if url is not None:
        edgecache.cached(handler, client=edgecache.SyncClient(url))
    llama = Llama(model, chat_handler=handler, n_ctx=8192, n_threads=os.cpu_count(), verbose=False)
    conversation: list[dict[str, Any]] = []
    results = []
    for photo, question in turns:
        content: list[dict[str, Any]] = [{"type": "text", "text": question}]
        if photo is not None:
            data = "data:image/jpeg;base64," + base64.b64encode(photo.read_bytes()).decode()
            content.insert(0, {"type": "image_url", "image_url": {"url": data}})
        conversation.append({"role": "user", "content": content})
        tiles.clear()
        started, cpu_s = time.perf_counter(), time.process_time()
        completion = llama.create_chat_completion(messages=conversation, max_tokens=max_tokens, temperature=0.0)
        wall_s, cpu_s = time.perf_counter() - started, time.process_time() - cpu_s
        reply = completion["choices"][0]["message"]["content"]
        conversation.append({"role": "assistant", "content": reply})
        results.append({"s": wall_s, "processor_s": cpu_s, "encodes": len(tiles), "answer": reply})
    return results
