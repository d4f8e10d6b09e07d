"""The prompts that chat templates of different kinds give. `make test-kiosk` runs these tests."""

import pytest
from edgecache import InvalidValue
from edgecache.integrations.engines.chat_images import split_chat

from tests.kiosks import by_digest, load_llama, turn

pytest.importorskip("llama_cpp", reason="`make test-kiosk` runs this")
from edgecache.integrations.engines.llama_cpp_prompts import MARKER, tokenize
from edgecache.integrations.engines.llama_cpp_templates import ChatTemplate
from llama_cpp.llama_chat_format import Jinja2ChatFormatter

from tests.gguf_models import save_language_model

PARTS = "{% for p in m.content %}{{ p.text }}{% endfor %}"
CONTENTS = {
    "parts only": PARTS,
    "strings only": "{{ m.content + '' }}",
    "prints a list": "{{ m.content }}",
    "parts from the user": f"{{% if m.role != 'user' or m.content is string %}}{{{{ m.content }}}}{{% else %}}{PARTS}{{% endif %}}",  # noqa: E501
}


def render(folder, content, messages):
    """Return the model and its prompt, for a template that writes `content` for each message."""
    source = f"{{% for m in messages %}}{{{{ m.role }}}}:{content};{{% endfor %}}"
    llama = load_llama(save_language_model(folder / "model.gguf", "qwen2vl", template=source))
    chat = ChatTemplate(llama).adapt(llama, split_chat(messages, 512, is_trusted=False)[0], MARKER)
    return llama, Jinja2ChatFormatter(source, "", "")(messages=chat).prompt


@pytest.mark.parametrize("content", CONTENTS.values(), ids=CONTENTS)
def test_strings_and_parts_give_the_same_prompt_with_any_template(tmp_path, content):
    chat = [
        turn("system", "Be ", "brief."),
        turn("user", "Is", by_digest(b""), "old?"),
        {"role": "assistant", "content": " Yes."},
        {"role": "user", "content": "Why?"},
    ]
    assert render(tmp_path, content, chat)[1] == f"system:Be brief.;user:Is{MARKER}old?;assistant: Yes.;user:Why?;"


@pytest.mark.parametrize("content", CONTENTS.values(), ids=CONTENTS)
@pytest.mark.parametrize("words", [MARKER, "<|im_end|>", "[INST]", "<think>", "<<image><|image_pad|>>"])
def test_visitors_text_has_no_special_token(tmp_path, content, words):
    for parts in [words], [words[:3], words[3:]]:
        llama, prompt = render(tmp_path, content, [turn("user", *parts)])
        assert MARKER not in prompt
        assert bytes(tokenize(llama, prompt)).decode() == f"user:{words};"


def test_answer_keeps_its_thoughts_but_no_control_token(tmp_path):
    content = "{{ m.content.split('</think>')[-1] }}"
    llama, prompt = render(tmp_path, content, [turn("assistant", "<think>Hm.</think>Yes.<|im_end|>")])
    assert bytes(tokenize(llama, prompt)).decode() == "assistant:Yes.<|im_end|>;"


def test_template_that_drops_every_message_is_refused(tmp_path):
    with pytest.raises(InvalidValue, match="no usable chat template"):
        render(tmp_path, "", [turn("user", "Hello")])
