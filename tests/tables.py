"""Runs a table of cases within one test, so that they share its fixtures."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator
from typing import Any


def for_each(names: str | tuple[str, ...], cases: Iterable[Any]) -> Callable[[Any], Any]:
    """Like `pytest.mark.parametrize`, but all cases run in one test, which stops at the first failure and names it.

    Starting a node and its server takes ten times as long as a request. Use this only if no case can affect the outcome
    of a later one.
    """
    parameters = (names,) if isinstance(names, str) else names
    rows = []
    for case in cases:
        assert not hasattr(case, "marks"), "`pytest.param` needs `pytest.mark.parametrize`."
        values = (case,) if isinstance(names, str) else case
        rows.append(dict(zip(parameters, values, strict=True)))
    assert rows, "The test would check nothing."

    def decorate(test: Any) -> Any:
        def run(**fixtures: Any) -> None:
            for arguments in rows:
                with _naming(arguments):
                    test(**fixtures, **arguments)

        async def run_async(**fixtures: Any) -> None:
            for arguments in rows:
                with _naming(arguments):
                    await test(**fixtures, **arguments)

        wrapper: Any = functools.wraps(test)(run_async if inspect.iscoroutinefunction(test) else run)
        remaining = [each for each in inspect.signature(test).parameters.values() if each.name not in parameters]
        wrapper.__signature__ = inspect.Signature(remaining)
        return wrapper

    return decorate


@contextlib.contextmanager
def _naming(arguments: dict[str, Any]) -> Iterator[None]:
    try:
        yield
    except BaseException:
        print(f"Failed case: {arguments!r:.300}")  # pytest shows it
        raise
