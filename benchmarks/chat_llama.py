"""The chat of `chat.py` with llama-cpp-python, which `--mmproj FILE` asks for."""

from __future__ import annotations

import base64
import os
import time
from pathlib import Path
from typing import Any


def talk(
    model: str, mmproj: str, turns: list[tuple[Path | None, str]], words: int, url: str | None
) -> list[dict[str, Any]]:
    """What each turn took, how many tiles of pictures were encoded, and the answer."""
    import edgecache
    from llama_cpp import Llama, mtmd_cpp
    from llama_cpp.llama_chat_format import MTMDChatHandler

    tiles: list[object] = []
    encode, evaluate = mtmd_cpp.mtmd_encode_chunk, mtmd_cpp.mtmd_helper_eval_chunk_single

    def counted_encode(context: Any, piece: Any) -> int:
        tiles.append(piece)
        return encode(context, piece)

    def counted_evaluate(context: Any, llama: Any, piece: Any, *rest: Any) -> int:
        tiles.append(piece)  # the handler gives it pictures only
        return evaluate(context, llama, piece, *rest)

    mtmd_cpp.mtmd_encode_chunk, mtmd_cpp.mtmd_helper_eval_chunk_single = counted_encode, counted_evaluate
    handler = MTMDChatHandler(clip_model_path=mmproj, verbose=False)
    if url is not None:
        edgecache.cached(handler, client=edgecache.SyncClient(url))
    llama = Llama(model, chat_handler=handler, n_ctx=8192, n_threads=os.cpu_count(), verbose=False)
    conversation: list[dict[str, Any]] = []
    said = []
    for photo, question in turns:
        content: list[dict[str, Any]] = [{"type": "text", "text": question}]
        if photo is not None:
            data = "data:image/jpeg;base64," + base64.b64encode(photo.read_bytes()).decode()
            content.insert(0, {"type": "image_url", "image_url": {"url": data}})
        conversation.append({"role": "user", "content": content})
        tiles.clear()
        began, used = time.perf_counter(), time.process_time()
        answered = llama.create_chat_completion(messages=conversation, max_tokens=words, temperature=0.0)
        took, used = time.perf_counter() - began, time.process_time() - used
        answer = answered["choices"][0]["message"]["content"]
        conversation.append({"role": "assistant", "content": answer})
        said.append({"s": took, "processor_s": used, "encodes": len(tiles), "answer": answer})
    return said
