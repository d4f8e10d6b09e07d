import json
import random
import string
from pathlib import Path

import pytest
from edgecache.encoder.models.tokenizer import TEXT_CHARS_MAX, TextTokenizer
from edgecache.protocol.errors import ImageTooLarge, InvalidValue
from edgecache.protocol.texts import TRUNCATE_TO_FIT, wrap_text
from tokenizers import Tokenizer, models, pre_tokenizers, processors

WORDS = ["<pad>", "<end>", "?", "a", "b", "ab", "/"]


def make_tokenizer(directory, family="siglip", **config):
    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.post_processor = processors.TemplateProcessing(single="$A <end>", special_tokens=[("<end>", 1)])
    tokenizer.enable_truncation(2)  # Must be ignored.
    tokenizer.save(str(directory / "tokenizer.json"))
    (directory / "tokenizer_config.json").write_text(json.dumps({"pad_token": "<pad>", **config}))
    return TextTokenizer(directory, family, 4)


def spell(tokens):
    return " ".join(WORDS[token] for token in tokens)


def test_only_siglips_own_tokenizer_drops_punctuation(tmp_path):
    assert spell(make_tokenizer(tmp_path, tokenizer_class="SiglipTokenizer").encode("<A/b>")) == "ab <end> <pad> <pad>"
    assert spell(make_tokenizer(tmp_path, tokenizer_class="GemmaTokenizer").encode("A/b")) == "a / b <end>"
    assert spell(make_tokenizer(tmp_path, "clip").encode("a/")) == "a / <end>"


@pytest.mark.parametrize(
    ("truncation", "expected"), [(TRUNCATE_TO_FIT, "a b b <end>"), (99, "a b b <end>"), (2, "a <end> <pad> <pad>")]
)
def test_truncation_keeps_the_start_and_the_end_token(tmp_path, truncation, expected):
    assert spell(make_tokenizer(tmp_path).encode_file(wrap_text("a" + " b" * TEXT_CHARS_MAX, truncation))) == expected


def test_limits_are_reported(tmp_path):
    tokenizer = make_tokenizer(tmp_path)
    with pytest.raises(ImageTooLarge, match=r"5 tokens; the limit is 4.*truncate_prompt_tokens"):
        tokenizer.encode_file(wrap_text("a b a b"))
    with pytest.raises(ImageTooLarge, match=f"characters; the limit is {TEXT_CHARS_MAX}"):
        tokenizer.encode("a" * (TEXT_CHARS_MAX + 1))
    with pytest.raises(ImageTooLarge, match="the minimum is 2"):
        tokenizer.encode("a", 1)
    with pytest.raises(InvalidValue, match="has no token 'other'"):
        make_tokenizer(tmp_path, pad_token="other")


@pytest.mark.soak
def test_real_siglip_tokens_match_transformers():
    from huggingface_hub import hf_hub_download
    from transformers import SiglipTokenizer

    for name in ("tokenizer.json", "tokenizer_config.json", "spiece.model"):
        directory = Path(hf_hub_download("google/siglip-base-patch16-224", name)).parent
    reference, tokenizer = SiglipTokenizer.from_pretrained(directory), TextTokenizer(directory, "siglip", 64)
    pieces = ["a", "Photo", " of ", "3.5", "ΟΣ", "हिन्दी", "e\u0323\u0302", "<pad>", *string.punctuation]
    pieces += "   \n\té猫😀ßİ’—…，½ﬁ▁´\xa0\x1c\u200b\ufeff"
    generator = random.Random(1)
    for _ in range(2000):
        text = "".join(generator.choices(pieces, k=generator.choice([1, 3, 8, 100])))
        expected = reference(text, padding="max_length", truncation=True).input_ids
        assert tokenizer.encode(text, TRUNCATE_TO_FIT) == expected, ascii(text)
