"""Tokenizes text for CLIP and SigLIP as transformers does, without importing transformers or torch."""

from __future__ import annotations

import string
import unicodedata
from pathlib import Path
from typing import Any, Final

import msgspec
from tokenizers import Regex, Tokenizer, normalizers

from ...protocol.errors import ImageTooLarge, InvalidValue
from ...protocol.texts import NO_TRUNCATION, read_truncation, unwrap_text

TOKENIZER: Final = "tokenizer.json"
TOKENIZER_CONFIG: Final = "tokenizer_config.json"
# Bounds the time and memory spent on a text that is far longer than any model's context.
TEXT_CHARS_MAX: Final = 100_000

_PUNCTUATION: Final = str.maketrans("▁", " ", string.punctuation)


class TextTokenizer:
    """Converts texts to the token IDs of one model. It is not thread-safe."""

    def __init__(self, directory: Path, family: str, tokens_max: int) -> None:
        """Load the tokenizer of a `clip` or `siglip` model. Raises `InvalidValue` if its files are unusable."""
        if not (directory / TOKENIZER).exists():
            raise InvalidValue(f"it lacks {TOKENIZER}, which is required to encode text")
        try:
            self._tokenizer = Tokenizer.from_file(str(directory / TOKENIZER))
            path = directory / TOKENIZER_CONFIG
            config = msgspec.json.decode(path.read_bytes(), type=dict[str, Any]) if path.exists() else {}
        except Exception as error:  # tokenizers raises plain exceptions for corrupt files.
            raise InvalidValue(f"{directory.name}: {type(error).__name__}: {error}") from error
        self._tokenizer.no_padding()
        self._tokenizer.no_truncation()  # The file may ask for silent truncation.
        self._tokens_max = tokens_max
        self._lowercase = family == "siglip"
        # SigLIP 2 checkpoints have the same model type, but use Gemma's tokenizer and keep punctuation.
        self._canonicalize = config.get("tokenizer_class") == "SiglipTokenizer"
        if self._canonicalize and self._tokenizer.normalizer is not None:
            # Normalization turns invisible characters into spaces, which SentencePiece trims.
            trim = normalizers.Replace(Regex(" +$"), "")
            self._tokenizer.normalizer = normalizers.Sequence([self._tokenizer.normalizer, trim])
        # SigLIP was trained on text padded to a fixed length.
        self._padding = [self._find_pad_id(config)] if family == "siglip" else []

    def encode_file(self, file: bytes) -> list[int]:
        """Return the token IDs of a file created by `wrap_text`, truncated as its header requests."""
        return self.encode(unwrap_text(file), read_truncation(file))

    def encode(self, text: str, truncation: int = NO_TRUNCATION) -> list[int]:
        """Return the token IDs of `text`, with the special tokens and the padding that the model expects.

        Raises:
            ImageTooLarge: If the text is too long and `truncation` is off, or leaves no room for any of it.
        """
        if len(text) > TEXT_CHARS_MAX and truncation == NO_TRUNCATION:
            raise _too_long(len(text), "characters", TEXT_CHARS_MAX)
        encoding = self._tokenizer.encode(self._normalize(text[:TEXT_CHARS_MAX]), add_special_tokens=False)
        if truncation != NO_TRUNCATION:
            limit = min(truncation, self._tokens_max) if truncation > 0 else self._tokens_max
            special = self._tokenizer.num_special_tokens_to_add(False)
            if limit <= special:
                raise ImageTooLarge(f"cannot truncate a text to {limit} tokens; the minimum is {special + 1}")
            encoding.truncate(limit - special)
        tokens: list[int] = self._tokenizer.post_process(encoding).ids
        if len(tokens) > self._tokens_max:
            raise _too_long(len(tokens), "tokens", self._tokens_max)
        return tokens + self._padding * (self._tokens_max - len(tokens))

    def _normalize(self, text: str) -> str:
        text = text.lower() if self._lowercase else text
        if not self._canonicalize:
            return text
        # SigLIP's tokenizer.json differs from the original tokenizer: it keeps "/", "<" and ">", and it drops the
        # second of two combining accents.
        return unicodedata.normalize("NFC", " ".join(text.translate(_PUNCTUATION).split()))

    def _find_pad_id(self, config: dict[str, Any]) -> int:
        pad = config.get("pad_token")
        token = str(pad.get("content") if isinstance(pad, dict) else pad)
        if (pad_id := self._tokenizer.token_to_id(token)) is None:
            raise InvalidValue(f"{TOKENIZER} has no token {token!a}, which {TOKENIZER_CONFIG} uses for padding")
        return int(pad_id)


def _too_long(length: int, unit: str, limit: int) -> ImageTooLarge:
    return ImageTooLarge(
        f"text has {length} {unit}; the limit is {limit}. "
        'Shorten it, or send "truncate_prompt_tokens": -1 to /v1/embeddings.'
    )
