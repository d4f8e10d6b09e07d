"""Observes the calls of a method without changing what it does."""

from unittest.mock import Mock


def watch(monkeypatch, owner, name):
    """Return a mock that records the arguments of each call of `owner.name`. `owner` may be a class or a module."""
    original, calls = getattr(owner, name), Mock()

    def record(*arguments, **options):
        calls(*arguments, **options)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, record)
    return calls
