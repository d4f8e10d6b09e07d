"""Prints the public names of the edgecache that it imports, one per line, each followed by a tab and its last word.

`test_documented_names.py` also runs this with the latest release, so it may import only what both have.
"""

import argparse
import inspect
import re
from pathlib import Path

import edgecache
from edgecache.cli import parser as client_cli
from edgecache.common.extras import REQUIREMENTS
from edgecache.encoder.workbench import cli as encoder_cli
from edgecache.node.api.http.openapi import document
from edgecache.node.daemon.user_settings import config
from edgecache.protocol.problems import ProblemCode
from edgecache.simulations import cli as simulator_cli


def list_python_names():
    for name in edgecache.__all__:
        value = getattr(edgecache, name)
        yield name, name
        if inspect.isfunction(value) or name.endswith("Client"):
            yield from list_parameters(name, value)
        if inspect.isclass(value):
            for member in {*dir(value), *inspect.get_annotations(value)}:
                if not member.startswith("_"):
                    yield f"{name}.{member}", member
                    if inspect.isfunction(method := getattr(value, member, None)):
                        yield from list_parameters(f"{name}.{member}", method)


def list_parameters(name, function):
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        yield f"{name}({parameter.name})", parameter.name
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            yield f"{name}({parameter.name} at {position})", parameter.name


def list_commands(parser):
    yield parser.prog, parser.prog.split()[-1]
    for action in parser._actions:
        for flag in action.option_strings:
            yield f"{parser.prog} {flag}", flag
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from list_commands(command)


def list_http_names():
    api = document()
    for path, methods in api["paths"].items():
        for method in methods.keys() - {"parameters"}:
            yield f"{method.upper()} {path}", path.replace("{digest}", "DIGEST")
    for parameter in api["components"]["parameters"].values():
        yield f"{parameter['in']} {parameter['name']}", parameter["name"]
    for code in ProblemCode:
        yield f"code {code}", code


def list_names():
    yield from list_python_names()
    yield from list_http_names()
    for parser in config.build_parser(), client_cli.build_parser(), encoder_cli.build_parser():
        yield from list_commands(parser)
    yield from list_commands(simulator_cli._build_parser())
    for extra in REQUIREMENTS:
        yield f"extra {extra}", f"`{extra}`"
    # Variables and metrics have no table that lists them all.
    for package in "cli", "client", "common", "encoder", "integrations", "node":
        for file in Path(edgecache.__file__).with_name(package).rglob("*.py"):
            for word in re.findall(r"\b(?:EDGECACHE_[A-Z_]+|edgecache_[a-z_]+)\b", file.read_text()):
                yield word, word


if __name__ == "__main__":
    print("\n".join(f"{name}\t{word}" for name, word in list_names()))
