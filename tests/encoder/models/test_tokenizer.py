"""Tests for text tokenization. They pass with tokenizers both before and after 1.0."""

import io
import json
import random
import string
import sys
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest
import sentencepiece
import tokenizers
from edgecache.common.extras import install_command
from edgecache.encoder.models import tokenizer as tokenizer_module
from edgecache.encoder.models.tokenizer import TEXT_CHARS_MAX, OptionalTokenizer, TextTokenizer
from edgecache.encoder.presets import PRESETS, PresetFile
from edgecache.protocol.errors import ImageTooLarge, InvalidValue, UnsupportedImage
from edgecache.protocol.texts import TRUNCATE_TO_FIT, wrap_text

from tests.spies import isolate

WORDS = ["<pad>", "<end>", "?", "a", "b", "ab", "/"]
VOCABULARY = {word: index for index, word in enumerate(WORDS)}
TEMPLATE = [{"Sequence": {"id": "A", "type_id": 0}}, {"SpecialToken": {"id": "<end>", "type_id": 0}}]
SPECIFICATION = {
    "version": "1.0",
    "added_tokens": [],
    "model": {"type": "WordLevel", "vocab": VOCABULARY, "unk_token": "?"},
    "pre_tokenizer": {"type": "Whitespace"},
    "post_processor": {
        "type": "TemplateProcessing",
        "single": TEMPLATE,
        "pair": [*TEMPLATE, {"Sequence": {"id": "B", "type_id": 1}}],
        "special_tokens": {"<end>": {"id": "<end>", "ids": [1], "tokens": ["<end>"]}},
    },
    # These two must be ignored.
    "truncation": {"max_length": 2, "strategy": "LongestFirst", "stride": 0, "direction": "Right"},
    "padding": {"strategy": {"Fixed": 9}, "direction": "Left", "pad_id": 2, "pad_type_id": 0, "pad_token": "?"},
}


def write_files(directory, specification=SPECIFICATION, **config):
    (directory / "tokenizer.json").write_text(json.dumps(specification))
    (directory / "tokenizer_config.json").write_text(json.dumps({"pad_token": "<pad>", **config}))


def make_tokenizer(directory, family="siglip", **config):
    write_files(directory, **config)
    return TextTokenizer(directory, family, 4)


def spell(tokens):
    return " ".join(WORDS[token] for token in tokens)


def test_only_siglips_own_tokenizer_drops_punctuation(tmp_path):
    assert spell(make_tokenizer(tmp_path, tokenizer_class="SiglipTokenizer").encode("<A/b>")) == "ab <end> <pad> <pad>"
    assert spell(make_tokenizer(tmp_path, tokenizer_class="GemmaTokenizer").encode("A/b")) == "a / b <end>"
    assert spell(make_tokenizer(tmp_path, "clip").encode("a/")) == "a / <end>"


@pytest.mark.slow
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


@pytest.mark.skipif(hasattr(tokenizers.Tokenizer, "compile"), reason="the other tests use the real interface")
def test_interface_of_tokenizers_1_is_supported(tmp_path, monkeypatch):
    """transformers keeps 1.0 out of the development environment. `make test-install` covers the real one."""
    load = tokenizers.Tokenizer.from_file

    def from_file(path):
        def encode(text, *, padding, truncation):
            assert padding is None
            real.no_padding()
            real.enable_truncation(truncation.max_length if truncation else sys.maxsize)
            return real.encode(text)

        real = load(path)
        return SimpleNamespace(compile=lambda: SimpleNamespace(encode=encode, token_to_id=real.token_to_id))

    monkeypatch.setattr(tokenizers, "Tokenizer", SimpleNamespace(from_file=from_file))
    monkeypatch.setattr(tokenizers, "Truncation", lambda limit: SimpleNamespace(max_length=limit), raising=False)
    tokenizer = make_tokenizer(tmp_path)
    assert spell(tokenizer.encode("a b a", 3)) == "a b <end> <pad>"
    assert spell(tokenizer.encode("a b a")) == "a b a <end>"


def test_truncation_does_not_affect_later_texts(tmp_path):
    tokenizer = make_tokenizer(tmp_path, "clip")
    assert [spell(tokenizer.encode("a b", 2)), spell(tokenizer.encode("a b"))] == ["a <end>", "a b <end>"]


def rejection(directory):
    tokenizer = OptionalTokenizer(directory, "siglip", 4)
    with pytest.raises(UnsupportedImage) as raised:
        tokenizer.encode_file(wrap_text("a cat"))
    return str(raised.value)


def test_missing_package_is_reported_only_for_texts(tmp_path, monkeypatch, caplog):
    write_files(tmp_path)
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    assert install_command("text") in rejection(tmp_path)
    assert not caplog.records


@pytest.mark.parametrize(
    "source",
    [
        "raise OSError('invalid ELF header')",
        "import a_missing_dependency",
        "",
        "Regex = Tokenizer = normalizers = type('T', (), {'from_file': str})",
    ],
    ids=["crashes", "lacks a dependency", "lacks names", "has another interface"],
)
def test_broken_package_is_logged_and_reported(tmp_path, monkeypatch, caplog, source):
    write_files(tmp_path)
    (tmp_path / "tokenizers.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "tokenizers")
    message = rejection(tmp_path)
    assert f"{install_command('text')} --force-reinstall" in message
    assert message in caplog.text


@pytest.mark.parametrize("name", ["tokenizer.json", "tokenizer_config.json"])
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("{")], ids=["missing", "corrupt"])
def test_unusable_file_is_reported(tmp_path, name, damage):
    write_files(tmp_path)
    damage(tmp_path / name)
    assert "Restore the model's tokenizer.json" in rejection(tmp_path)


def test_damaged_sentencepiece_file_is_named(tmp_path):
    write_files(tmp_path, tokenizer_class="SiglipTokenizer")
    (tmp_path / "tokenizer.json").rename(tmp_path / "spiece.model")
    message = rejection(tmp_path)
    assert "Restore the model's spiece.model and tokenizer_config.json" in message
    assert "tokenizer.json" not in message


def test_rust_panic_is_reported(tmp_path):
    write_files(tmp_path, SPECIFICATION | {"normalizer": {"type": "Precompiled", "precompiled_charsmap": "AA=="}})
    assert "text is disabled" in rejection(tmp_path)


def test_failure_to_encode_affects_only_that_text(tmp_path, monkeypatch):
    def fail(*_arguments):
        raise RuntimeError("no unknown token")

    write_files(tmp_path, tokenizer_class="SiglipTokenizer")
    tokenizer = OptionalTokenizer(tmp_path, "siglip", 4)
    with monkeypatch.context() as patch:
        isolate(patch, tokenizer_module, "unicodedata").normalize = fail
        with pytest.raises(UnsupportedImage, match=r"cannot tokenize.*no unknown token"):
            tokenizer.encode_file(wrap_text("a"))
    assert spell(tokenizer.encode_file(wrap_text("a"))) == "a <end> <pad> <pad>"
    with pytest.raises(ImageTooLarge):
        tokenizer.encode_file(wrap_text("a b a b"))


@pytest.mark.parametrize("method", ["__init__", "encode_file"])
def test_cancellation_is_not_a_failure(tmp_path, monkeypatch, method):
    class Canceled(BaseException):
        pass

    def cancel(*_arguments):
        raise Canceled

    write_files(tmp_path)
    monkeypatch.setattr(TextTokenizer, method, cancel)
    with pytest.raises(Canceled):
        OptionalTokenizer(tmp_path, "siglip", 4).encode_file(wrap_text("a"))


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


@pytest.mark.soak
def test_real_siglip2_tokens_match_tokenizers_and_transformers():
    from huggingface_hub import hf_hub_download
    from transformers import AutoTokenizer

    preset = PRESETS["siglip2-base"]
    for name in ("config.json", "tokenizer.json", "tokenizer_config.json", "tokenizer.model"):
        directory = Path(hf_hub_download(preset.repository, name, revision=preset.commit)).parent
    model = (directory / preset.sentencepiece.name).read_bytes()
    assert sha256(model).hexdigest() == preset.sentencepiece.sha256
    reference = AutoTokenizer.from_pretrained(directory)
    fast, slow = TextTokenizer(directory, "siglip", 64, model), TextTokenizer(directory, "siglip", 64)
    words = sorted(word.replace("▁", " ") for word in reference.get_vocab())
    pieces = [*reference.get_added_vocab(), "<0x41>", "</s", "eos>", *string.punctuation, *" " * 100, " " * 40]
    pieces += "\0\t\r\né猫😀ßİ’—…，½ﬁ▁´\xa0\x1c\u200b\ufeff\ufffd\U0010ffff"
    generator = random.Random(1)
    for number in range(6000):
        text = "".join(generator.choices(words if number % 2 else pieces, k=generator.choice([1, 3, 8, 100])))
        expected = reference(text.lower(), padding="max_length", max_length=64, truncation=True).input_ids
        assert fast.encode(text, TRUNCATE_TO_FIT) == slow.encode(text, TRUNCATE_TO_FIT) == expected, ascii(text)


@pytest.fixture
def gemma_file(tmp_path, monkeypatch):
    """Write a small `tokenizer.model` beside a `tokenizer.json` that counts as large and has other IDs."""
    monkeypatch.setattr("edgecache.encoder.models.tokenizer.EAGER_FILE_BYTES_MAX", 10)
    special = {"pad_id": 0, "eos_id": 1, "unk_id": 2, "bos_id": -1, "eos_piece": "<eos>"}
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(["b", "b", "a"]),
        model_writer=(file := io.BytesIO()),
        model_type="char",
        add_dummy_prefix=False,
        minloglevel=2,
        **special,
    )
    (tmp_path / "tokenizer.model").write_bytes(file.getvalue())
    added = {"0": "<pad>", "1": "<eos>", "8": "\n", "9": "\n\n"}
    decoder = {number: {"content": content} for number, content in added.items()}
    write_files(tmp_path, eos_token="<eos>", added_tokens_decoder=decoder)
    return PresetFile("tokenizer.model", file.tell(), sha256(file.getvalue()).hexdigest())


def test_sentencepiece_is_loaded_at_once_and_matches_added_tokens_literally(tmp_path, gemma_file):
    tokenizer = OptionalTokenizer(tmp_path, "siglip", 7, gemma_file)
    (tmp_path / "tokenizer.model").unlink()
    assert tokenizer.encode_file(wrap_text("A<eos>b\n\n\n")) == [4, 1, 3, 9, 8, 1, 0]
    assert tokenizer.encode_file(wrap_text("abab", 3)) == [4, 3, 1, 0, 0, 0, 0]


@pytest.mark.parametrize("fault", ["missing", "damaged", "unverified", "no library"])
def test_tokenizer_json_stands_in_for_sentencepiece_from_the_first_text(tmp_path, gemma_file, monkeypatch, fault):
    if fault == "missing":
        (tmp_path / "tokenizer.model").unlink()
    elif fault == "damaged":
        (tmp_path / "tokenizer.model").write_bytes(bytes(gemma_file.size_bytes))
    elif fault == "no library":
        monkeypatch.setitem(sys.modules, "sentencepiece", None)
    (tmp_path / "tokenizer.json").write_text("This is not read before the first text.")
    tokenizer = OptionalTokenizer(tmp_path, "siglip", 4, None if fault == "unverified" else gemma_file)
    write_files(tmp_path)
    assert spell(tokenizer.encode_file(wrap_text("a b"))) == "a b <end> <pad>"
