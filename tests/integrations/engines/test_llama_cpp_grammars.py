"""Options with which llama.cpp would end the process. `make test-kiosk` runs these tests."""

import json
import re

import pytest
from edgecache import InvalidValue, SyncClient, cached

from tests.kiosks import ENCODER, load_llama, save_gguf
from tests.small_vlm import save_vlm

llama_cpp = pytest.importorskip("llama_cpp", reason="`make test-kiosk` runs this")

CHAT = [{"role": "user", "content": "When was it made?"}]


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    folder = tmp_path_factory.mktemp("grammars")
    return save_gguf(folder / "model.gguf", *save_vlm(folder / "vlm"))


@pytest.fixture(scope="module")
def llama(path):
    with SyncClient("http://127.0.0.1:1") as client:
        yield cached(load_llama(path), encoder=ENCODER, client=client)


def grammar(rules):
    return {"grammar": llama_cpp.LlamaGrammar.from_string(rules)}


def year(**constraints):
    return {"type": "object", "properties": {"year": {"type": "string", **constraints}}, "required": ["year"]}


def as_format(schema):
    return {"response_format": {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}}


def as_tool(schema):
    function = {"name": "date", "parameters": schema}
    return {"tools": [{"type": "function", "function": function}], "tool_choice": {"function": {"name": "date"}}}


def answer(llama, **options):
    return llama.create_chat_completion(CHAT, **{"max_tokens": 40, "temperature": 0} | options)["choices"][0]["message"]


REFUSED = {
    "lookahead": (as_format(year(pattern="^(?=1)[0-9]$")), "lookaround"),
    "escape in a tool": (as_tool(year(pattern=r"^\p$")), "cannot express"),
    "unanchored pattern": (as_format(year(pattern="[0-9]")), "must start with"),
    "quotation mark": (as_format({"enum": ['12" vase']}), "quotation mark"),
    "huge length": (as_format(year(minLength=10**12)), "minLength of"),
    "length above the limit": (as_format(year(maxLength=257)), "maxLength of 257"),
    "negative length": (as_format(year(minLength=-(10**9), maxLength=1)), "minLength of"),
    "huge length of a tool": (as_tool(year(minLength=10**12)), "minLength of"),
    "huge repetition": (as_format(year(pattern="^a{1000000000}$")), "repetition of"),
    "wide digits": (as_format(year(pattern="^a{\uff19\uff19\uff19}$")), "stray bracket"),
    "choice among tools": ({"tools": 2 * as_tool({})["tools"], "tool_choice": "required"}, "name one of the tools"),
    "long schema": (as_format({"enum": list(range(10_000))}), "the limit is 32,768"),
    "unknown format": ({"response_format": {"type": "yaml"}}, "response_format"),
    "typo": (grammar("root ::= [a-z"), "cannot parse"),
    "no root": (grammar('start ::= "a"'), "cannot parse"),
    "left recursion": (grammar('root ::= root "a"'), "cannot parse"),
    "nested repetition": (grammar('root ::= (("a"{1999}){1999}){1999}'), "cannot parse"),
    "deep": (grammar(f'root ::= {"(" * 100_000}"a"{")" * 100_000}'), "cannot parse"),
    "long": (grammar("root ::= " + '"a" ' * 100_000), "the limit is 262,144"),
    "unknown token": ({"logit_bias": {"99999999": 1.0}}, "logit_bias"),
    "malformed tools": ({"tools": [{"type": "function"}]}, "tools"),
    "logprobs": ({"logprobs": True, "top_logprobs": 1}, "logits_all"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_unusable_option_is_refused_before_a_stream_starts(llama, name):
    options, cause = REFUSED[name]
    with pytest.raises(InvalidValue, match=cause):
        llama.create_chat_completion(CHAT, stream=True, **options)
    assert answer(llama, **grammar("root ::= [a-z]{3}"))["content"].isalpha()


@pytest.mark.parametrize("sampling", [{}, {"temperature": 0.8}, {"temperature": 1, "mirostat_mode": 2}])
def test_answer_that_no_token_can_continue_is_an_error(llama, sampling):
    too_short = llama_cpp.LogitsProcessorList([llama_cpp.MinTokensLogitsProcessor(5, llama.token_eos())])
    for options in (
        grammar(r'root ::= "a" "\x00"'),
        grammar('root ::= "a"') | {"logits_processor": too_short},
    ):
        with pytest.raises(InvalidValue, match="no token can continue"):
            answer(llama, **options, **sampling)
    assert answer(llama, **grammar('root ::= "fine"'), **sampling)["content"] == "fine"


@pytest.mark.parametrize("sampling", [{}, {"temperature": 1.0, "seed": 3, "repeat_penalty": 1.3}])
def test_grammar_gives_the_answer_that_llama_cpp_gives(path, llama, sampling):
    options = {"max_tokens": 30, "temperature": 0} | grammar("root ::= [a-z]{20}") | sampling
    ours, theirs = (each.create_completion("Hi", **options) for each in (llama, load_llama(path)))
    assert ours["choices"] == theirs["choices"]


def test_json_schema_is_honored(llama):
    assert json.loads(answer(llama, **as_format(year(pattern="^[0-9]{4}$")), max_tokens=400)["content"])[
        "year"
    ].isdigit()


def test_schema_may_have_the_length_that_the_refusal_recommends(llama):
    assert answer(llama, **as_format({"type": "string", "maxLength": 256}))["content"].startswith('"')


@pytest.mark.parametrize("field", [{"type": "string", "maxLength": 255}, {"type": "array", "maxItems": 256}])
def test_optional_field_may_have_the_length_of_a_database_column(llama, field):
    schema = {"type": "object", "properties": {"title": {"anyOf": [field, {"type": "null"}]}}}
    assert answer(llama, **as_format(schema))["content"].startswith("{")


@pytest.mark.parametrize("pattern", [r"^\d{4}$", r"^[a-z]{2}\.jpg$", r"^\[[\w\-]]$", r"^\{(?:a|b)}\s$"])
def test_pattern_is_honored_in_a_format_and_in_a_tool(llama, pattern):
    content = answer(llama, **as_format(year(pattern=pattern)))["content"]
    call = answer(llama, **as_tool(year(pattern=pattern)) | {"tool_choice": "required"})["tool_calls"][0]
    for text in content, call["function"]["arguments"]:
        assert re.fullmatch(pattern, json.loads(text)["year"])


def test_schemas_that_pydantic_and_zod_write_are_usable(llama):
    pydantic = pytest.importorskip("pydantic")

    class Exhibit(pydantic.BaseModel):
        tags: list
        anything: object
        year: int = pydantic.Field(description="Such as {2024}")
        parts: list["Exhibit"]

    nested = {"type": "object", "properties": {"tags": {"items": {"$ref": "#"}}}, "required": ["tags"]}
    for schema in Exhibit.model_json_schema(), nested:
        assert re.match(r'\{ ?"tags" ?: ?\[', answer(llama, **as_format(schema))["content"])


def test_ambiguous_grammar_is_given_up(llama, monkeypatch):
    monkeypatch.setattr("edgecache.integrations.engines.llama_cpp_grammars.SAMPLE_S_MAX", 0.02)
    with pytest.raises(InvalidValue, match="too slow"):
        answer(llama, **grammar('root ::= s\ns ::= "a" s "x" | "a" s "y"'))
