"""Checks a chat's grammar, so that none can end the process.

llama-cpp-python uses the null sampler of a grammar that llama.cpp cannot parse, and llama.cpp aborts on a token that
its grammar forbids.
"""

from __future__ import annotations

import ctypes
import math
import time
from typing import Any, Final

import llama_cpp
import numpy as np
from llama_cpp._internals import LlamaTokenDataArray

from ...protocol.errors import InvalidValue

GRAMMAR_CHARS_MAX: Final = 262_144
# With an ambiguous grammar, each token takes several times as long as the last. Others take milliseconds.
SAMPLE_S_MAX: Final = 5.0


def check_grammar(llama: Any, grammar: Any) -> None:
    """Raise `InvalidValue` unless llama.cpp can parse `grammar`."""
    rules, root = grammar._grammar, grammar._root  # noqa: SLF001
    if len(rules) > GRAMMAR_CHARS_MAX:
        raise InvalidValue(f"the grammar has {len(rules):,} characters; the limit is {GRAMMAR_CHARS_MAX:,}")
    vocabulary = llama_cpp.llama_model_get_vocab(llama.model)
    sampler = llama_cpp.llama_sampler_init_grammar(vocabulary, rules.encode(), root.encode())
    if not sampler:
        raise InvalidValue(
            "llama.cpp cannot parse this grammar, and has printed the cause on standard error. "
            "In a schema, an enum or a const cannot have a quotation mark or a backslash."
        )
    llama_cpp.llama_sampler_free(sampler)


def sample_safely(llama: Any, *arguments: Any, **options: Any) -> int:
    """Do what `Llama.sample` does, but raise `InvalidValue` if a grammar allows none of the remaining tokens."""
    sampler = llama._sampler  # noqa: SLF001
    if options.get("grammar") is None or sampler is None:
        return int(llama_cpp.Llama.sample(llama, *arguments, **options))
    index = -1 if options.get("idx") is None else options["idx"] - llama.n_tokens
    tokens = LlamaTokenDataArray(n_vocab=llama.n_vocab())
    tokens.copy_logits(np.ctypeslib.as_array(llama_cpp.llama_get_logits_ith(llama.ctx, index), (llama.n_vocab(),)))
    candidates = tokens.candidates
    candidates.selected = -1
    started = time.thread_time()
    llama_cpp.llama_sampler_apply(sampler.sampler, ctypes.byref(candidates))
    if time.thread_time() - started > SAMPLE_S_MAX:
        raise InvalidValue("the grammar is too slow, because it can match the answer in many ways. Simplify it.")
    chosen = candidates.data[candidates.selected] if 0 <= candidates.selected < candidates.size else None
    if chosen is None or math.isnan(chosen.logit) or chosen.logit == -math.inf:
        raise InvalidValue("no token can continue the answer: check the grammar or schema, min_tokens and logit_bias")
    llama_cpp.llama_sampler_accept(sampler.sampler, chosen.id)
    return int(chosen.id)
