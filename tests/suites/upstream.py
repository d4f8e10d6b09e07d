"""Imports transformers' common model tests from its source distribution, and observes the models that they use."""

from __future__ import annotations

import ast
import os
import random
import re
import sys
import tarfile
from pathlib import Path
from types import ModuleType
from typing import Any

from edgecache.integrations.programs.torch_models import cache_model
from torch import nn

from tests.suites.plugin import RUN_DIRECTORY, record

CONSTRUCTOR = re.compile(r".*(model_class|base_class|\._from_config|model_classes\[\w+\])")
MODEL = re.compile(r"(\w+_)?model(_\w+)?(\.(forward\w*|generate|get_\w+_features))?")


class Instrumenter(ast.NodeTransformer):
    """Wraps the calls in the tests' source. A hook on a model, or a patch to its class, would bypass the cache."""

    def visit_Call(self, call: ast.Call) -> ast.Call:
        callee = ast.unparse(call.func)
        self.generic_visit(call)
        if CONSTRUCTOR.fullmatch(callee):
            return ast.Call(ast.Name("_treat_as_loaded", ast.Load()), [call], [])
        if MODEL.fullmatch(callee):
            return ast.Call(ast.Name("_record", ast.Load()), [call], [])
        return call

    def visit_ImportFrom(self, statement: ast.ImportFrom) -> Any:
        """Replace the mixins for generation and export, which the distribution omits, with empty classes."""
        if not statement.level:
            return statement
        return [ast.parse(f"class {alias.name}: pass").body[0] for alias in statement.names]


def treat_as_loaded(model: Any) -> Any:
    """Cache a model that a test has built from a configuration, as if it came from `from_pretrained`."""
    if RUN_DIRECTORY is not None and isinstance(model, nn.Module):
        cache_model(model, RUN_DIRECTORY, "torch")
    return model


def import_common_tests() -> ModuleType:
    archive = Path(os.environ["TESTS_TRANSFORMERS_SOURCE"])
    path = archive.with_name("test_modeling_common.py")  # Tracebacks quote this file.
    with tarfile.open(archive) as files:
        path.write_bytes(files.extractfile(f"{archive.name.removesuffix('.tar.gz')}/tests/{path.name}").read())
    tree = ast.fix_missing_locations(Instrumenter().visit(ast.parse(path.read_bytes())))
    module = sys.modules[path.stem] = ModuleType(path.stem)
    vars(module).update(__file__=str(path), _treat_as_loaded=treat_as_loaded, _record=record)
    exec(compile(tree, path, "exec"), vars(module))  # noqa: S102
    module.global_rng = random  # The plugin seeds this one.
    return module
