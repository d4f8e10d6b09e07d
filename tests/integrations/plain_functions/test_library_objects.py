"""Which parts of a library's object a cached function's call reads."""

import json
import tracemalloc

import pytest
from edgecache.integrations.plain_functions.traversal import Subject, read_origin

transformers = pytest.importorskip("transformers", minversion="5")  # Earlier tokenizers keep no copy of a vocabulary.


def read(function):
    return read_origin(Subject(function, None, frozenset(), ()), None, [], None)


def make_tokenizer(words, name="loaded"):
    vocabulary = {}
    for word in words:
        for token in word, "a" + word:
            vocabulary[token] = len(vocabulary)
    vocabulary["a"] = len(vocabulary)
    return transformers.GPT2Tokenizer(vocab=vocabulary, merges=[("a", word) for word in words], name_or_path=name)


def measure_peak_bytes(tokenizer):
    def count(text):
        return len(tokenizer(text).input_ids)

    read(count)
    tracemalloc.start()
    try:
        read(count)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_cost_of_a_call_does_not_grow_with_its_tokenizers_vocabulary():
    large = make_tokenizer([str(number) for number in range(30_000)])
    assert measure_peak_bytes(large) < measure_peak_bytes(make_tokenizer(["0"])) + 100_000


def test_vocabulary_that_is_built_in_memory_counts():
    def identify(words):
        tokenizer = make_tokenizer(words, name="")
        return read(lambda text: tokenizer(text).input_ids).digest

    assert identify(["0", "1"]) == identify(["0", "1"]) != identify(["0", "2"])


def test_settings_of_a_tokenizer_count():
    tokenizer = make_tokenizer(["0"])

    def count(text):
        return len(tokenizer(text).input_ids)

    before = read(count).digest
    tokenizer.padding_side = "left"
    assert read(count).digest != before


def test_vocabulary_counts_if_the_function_names_it():
    tokenizer = make_tokenizer(["0"])

    def look_up(text):
        return tokenizer(text), tokenizer._vocab[text]

    before = read(look_up).digest
    tokenizer._vocab["0"] = 7
    assert read(look_up).digest != before


def test_vocabulary_that_is_given_as_a_file_counts(tmp_path):
    vocabulary = tmp_path / "vocab.json"
    merges = tmp_path / "merges.txt"
    merges.write_text("")
    vocabulary.write_text(json.dumps({"a": 0, "b": 1}))
    tokenizer = transformers.GPT2Tokenizer(vocab=str(vocabulary), merges=str(merges))

    def count(text):
        return len(tokenizer(text).input_ids)

    before = read(count).digest
    vocabulary.write_text(json.dumps({"b": 0, "a": 1, "c": 2}))
    assert read(count).digest != before
