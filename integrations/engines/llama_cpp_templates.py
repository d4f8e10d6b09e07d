"""Gives a chat the form that a GGUF model's chat template takes. Templates differ in whether they take parts."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from jinja2 import TemplateError
from llama_cpp.llama_chat_format import Jinja2ChatFormatter, chat_formatter_to_chat_completion_handler

from ...protocol.errors import InvalidValue
from .llama_cpp_prompts import GRID_MARKER, MARKER, escape_texts, tokenize

_PROBE: Final = "edgecache probe"


class ChatTemplate:
    """The chat template of a `Llama`. Raises `InvalidValue` if it has none that can be rendered."""

    def __init__(self, llama: Any) -> None:
        source = llama.metadata.get("tokenizer.chat_template", "")
        start, end = (_spell(llama, token) for token in (llama.token_bos(), llama.token_eos()))
        self._formatter = Jinja2ChatFormatter(source, bos_token=start, eos_token=end)
        self._takes_strings = self._renders(_PROBE)
        self._takes_parts = self._renders([{"type": "text", "text": _PROBE}])
        if not self._takes_strings and not self._takes_parts:
            raise InvalidValue(
                f"{llama.model_path} has no usable chat template. Use the GGUF file of an instruction-tuned model."
            )
        self.unrepeated_count = self._count_unrepeated(llama)
        """The number of tokens at the end of a prompt that its follow-up lacks, such as Qwen3.5's `<think>`."""
        self.answer = chat_formatter_to_chat_completion_handler(partial(_format, self._formatter))
        """llama-cpp-python's own handler, which renders a chat, applies the options and formats the answer.

        The template gets the argument `shown_tools` in place of `tools`.
        """

    def adapt(self, llama: Any, chat: Sequence[dict[str, Any]], marker: str) -> list[dict[str, Any]]:
        """Return the result of `split_chat` such that the template writes `marker` for each image, and for no text.

        For `GRID_MARKER`, the prompt is that of transformers. For `MARKER`, it is that of llama.cpp.
        """
        return [{**message, "content": self._adapt_content(llama, message, marker)} for message in chat]

    def _adapt_content(self, llama: Any, message: dict[str, Any], marker: str) -> str | list[dict[str, Any]]:
        is_answer = message["role"] == "assistant"
        texts = [part["text"] for part in message["content"] if part["type"] == "text"]
        escaped = iter(escape_texts(llama, texts, marker, is_answer=is_answer))
        parts = []
        for part in message["content"]:
            if part["type"] == "text":
                parts.append({**part, "text": next(escaped)})
            elif marker == GRID_MARKER:
                parts.append(part)
            else:
                parts.append({"type": "text", "text": MARKER})
        if marker == GRID_MARKER:
            if is_answer and "text" in parts[0]:
                # An answer starts with the space that the template also writes. With both, it would be evaluated again.
                parts[0]["text"] = parts[0]["text"].removeprefix(" ")
            return parts
        # Many templates take parts only from the user, and would print any other list as Python does.
        is_plain = [part["type"] for part in message["content"]] == ["text"] or message["role"] != "user"
        if not self._takes_parts or (is_plain and self._takes_strings):
            return "".join(part["text"] for part in parts)
        return parts

    def _renders(self, content: object) -> bool:
        prompt = self._render(content)
        return _PROBE in prompt and repr(_PROBE) not in prompt

    def _count_unrepeated(self, llama: Any) -> int:
        content = _PROBE if self._takes_strings else [{"type": "text", "text": _PROBE}]
        first, follow_up = (tokenize(llama, self._render(*[content] * count)) for count in (1, 3))
        for index, (before, after) in enumerate(zip(first, follow_up, strict=False)):
            if before != after:
                return len(first) - index
        return 0

    def _render(self, *contents: object) -> str:
        """Return the prompt in which the user and the assistant say these in turn, or "" if the template fails."""
        roles = itertools.cycle(["user", "assistant"])
        messages = [{"role": next(roles), "content": content} for content in contents]
        try:
            return str(self._formatter(messages=messages).prompt)
        except (TypeError, ValueError, TemplateError):
            return ""


def _format(formatter: Jinja2ChatFormatter, shown_tools: object = None, **arguments: Any) -> Any:
    try:
        return formatter(**arguments | {"tools": shown_tools})
    except (TypeError, TemplateError, RecursionError) as error:
        raise InvalidValue(f"the model's chat template cannot render this chat: {error!s:.200}") from None


def _spell(llama: Any, token: int) -> str:
    return "" if token < 0 else str(llama.detokenize([token], special=True).decode())
