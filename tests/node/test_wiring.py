"""The components of a node are connected through constructors and listeners."""

import ast
from pathlib import Path

import pytest

NODE = Path(__file__).parents[2] / "node"


def is_own_attribute(target):
    return isinstance(target, ast.Attribute) and ast.unparse(target.value) == "self"


def is_callback_slot(statement):
    """Return whether `statement` declares a public attribute that holds one function, for others to replace."""
    if not isinstance(statement, ast.AnnAssign) or not is_own_attribute(statement.target):
        return False
    return not statement.target.attr.startswith("_") and ast.unparse(statement.annotation).startswith("Callable")


def assigns_foreign_callback(statement):
    if not isinstance(statement, ast.Assign):
        return False
    foreign = [each for each in statement.targets if isinstance(each, ast.Attribute) and not is_own_attribute(each)]
    return any(isinstance(statement.value, ast.Lambda) or each.attr.startswith("on_") for each in foreign)


@pytest.mark.slow
def test_no_object_assigns_the_callback_of_another():
    found = []
    for path in NODE.rglob("*.py"):
        for statement in ast.walk(ast.parse(path.read_text())):
            if is_callback_slot(statement) or assigns_foreign_callback(statement):
                found.append(f"{path}:{statement.lineno}")
    assert found == [], "Pass the function to the constructor, or append it to a list of listeners."
