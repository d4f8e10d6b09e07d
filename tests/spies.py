"""Observes the calls of a method without changing what it does."""

from types import ModuleType, SimpleNamespace
from unittest.mock import Mock


def isolate(monkeypatch, module, library):
    """Give `module` its own copy of the `library` that it imports, and return the copy for watching or patching."""
    copy = SimpleNamespace(**vars(getattr(module, library)))
    monkeypatch.setattr(module, library, copy)
    return copy


def watch(monkeypatch, owner, name):
    """Return a mock that records the arguments of each call of `owner.name`. `owner` may be a class or a module."""
    is_library = isinstance(owner, ModuleType) and not owner.__name__.startswith("edgecache.")
    assert not is_library, f"Any thread or finalizer may call {name}. Watch the copy that `isolate` returns."
    original, calls = getattr(owner, name), Mock()

    def record(*arguments, **options):
        calls(*arguments, **options)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, record)
    return calls
