"""SigLIP's tokenizers on the sentencepiece library, which loads SigLIP 2's 20 times as fast as tokenizers does."""

from __future__ import annotations

import re
import string
from collections.abc import Mapping
from typing import Any

_WORD_START = "▁"
_PUNCTUATION = str.maketrans("", "", string.punctuation)


class GemmaTokenizer:
    """Produces the IDs of Gemma's `tokenizer.json` from its `tokenizer.model` and its `tokenizer_config.json`."""

    def __init__(self, model: bytes, config: Mapping[str, Any]) -> None:
        from sentencepiece import SentencePieceProcessor  # Images must not depend on this import.

        self._processor = SentencePieceProcessor(model_proto=model)
        # tokenizers matches added tokens such as "<eos>" first, longest first. sentencepiece would spell some out.
        self._added = {token["content"]: int(number) for number, token in config["added_tokens_decoder"].items()}
        longest_first = sorted(self._added, key=len, reverse=True)
        self._added_pattern = re.compile(f"({'|'.join(map(re.escape, longest_first))})")
        self._end_id = self._added[config["eos_token"]]

    def tokenize(self, text: str, limit: int | None) -> list[int]:
        """Return at most `limit` IDs, including the end token."""
        token_ids: list[int] = []
        for part in self._added_pattern.split(text):
            if part in self._added:
                token_ids.append(self._added[part])
            else:
                token_ids += self._encode_part(part)
        if limit is not None:
            del token_ids[limit - 1 :]
        return [*token_ids, self._end_id]

    def find_id(self, token: str) -> int | None:
        return self._added.get(token)

    def _encode_part(self, text: str) -> list[int]:
        return list(self._processor.encode(text))


class SiglipTokenizer(GemmaTokenizer):
    """Produces the IDs of transformers' `SiglipTokenizer` from its `spiece.model`. It normalizes the text itself."""

    def __init__(self, model: bytes, config: Mapping[str, Any]) -> None:
        super().__init__(model, config)
        self._lowercase = config.get("do_lower_case", True)
        # transformers encodes each part after this text, so that a part does not start a word unless it has a marker.
        self._lead = config["unk_token"]
        self._lead_count = len(self._processor.encode(self._lead))

    def tokenize(self, text: str, limit: int | None) -> list[int]:
        token_ids = super().tokenize(_WORD_START + text.replace(_WORD_START, " "), limit)
        if token_ids[-2:] == [self._end_id] * 2:  # The text has spelled out its end token.
            token_ids.pop()
        return token_ids

    def _encode_part(self, text: str) -> list[int]:
        if self._lowercase:
            text = text.lower()
        return super()._encode_part(self._lead + remove_punctuation(text))[self._lead_count :]


def remove_punctuation(text: str) -> str:
    """Remove ASCII punctuation and repeated spaces, as SigLIP's training did."""
    return " ".join(text.translate(_PUNCTUATION).split())
