"""`cached(function, name=..., version=...)`: caches a plain or async function's results by its arguments.

The function always runs on the caller's thread or task, so thread-local state such as `torch.no_grad()` applies.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import inspect
import pkgutil
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

from ...protocol.errors import InvalidValue
from ...protocol.keys import check_names
from ..read_through import AdaptiveTimeout
from ..single_flight import NO_FLIGHT
from .function_batches import BatchError, join_results, select_inputs, split_inputs, split_result
from .function_keys import ArgumentKey, TorchMode
from .hashing import Unhashable, hash_value
from .statistics import BreakEven

if TYPE_CHECKING:
    from .model_cache import ModelCache

# Packed results have their own layout, so they cannot share an encoder with features from `put` or `encode=`.
ENCODER_PREFIX: Final = "function:"


def cache_function(
    function: Callable[..., Any], cache: ModelCache, *, name: str | None, version: str | int | None, batched: bool
) -> Any:
    """Return a wrapper that calls `function` only for arguments whose result is not in `cache`.

    Raises:
        InvalidValue: If `name` or `version` is missing or invalid, or `function` is a generator function.
    """
    if not isinstance(name, str) or not name or type(version) not in (str, int) or version == "":
        raise InvalidValue(
            f"name {name!a:.40} and version {version!a:.40}: a function needs both to identify its model, as in "
            'cached(embed, name="my-model", version="1")'
        )
    check_names(ENCODER_PREFIX + name, str(version))
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidValue(f"{name}: a generator cannot be cached; return a list instead")
    # Wrapping again, as when a notebook cell is rerun, must not copy the old version's results to the new one.
    if getattr(function, "_edgecache_wrapper", None) is function:
        function = vars(function)["__wrapped__"]
    cached = CachedFunction(function, cache, name, str(version), batched)

    async def call_async(*args: Any, **kwargs: Any) -> Any:  # Frameworks test for a real coroutine function.
        return await cached.call_async(args, kwargs)

    is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
    wrapper = functools.update_wrapper(call_async if is_async else cached, function, updated=())
    vars(wrapper).update(_edgecache=cache, _edgecache_wrapper=wrapper)
    return wrapper


class CachedFunction:
    """A function together with its cache and timing estimates. Create one with `cache_function`."""

    def __init__(self, function: Callable[..., Any], cache: ModelCache, name: str, version: str, batched: bool) -> None:
        self.function, self.cache, self.name, self.version, self.batched = function, cache, name, version, batched
        self.timeout, self.break_even = AdaptiveTimeout(), BreakEven(name)  # Size is measured in inputs.
        self.disabled_reason: str | None = None
        self.signature: inspect.Signature | None = None
        with suppress(TypeError, ValueError):  # Some extension functions have none.
            self.signature = inspect.signature(function, follow_wrapped=False)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        with closing(_Call(self, args, kwargs)) as call:
            call.look_up()
            while not call.is_done:
                if call.is_waiting:
                    call.flight.wait()
                    call.resume()
                else:
                    call.accept(call.run())
        return call.result

    async def call_async(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call an async function, keeping hashing and cache access off the event loop."""
        with closing(_Call(self, args, kwargs)) as call:
            await asyncio.to_thread(call.look_up)
            while not call.is_done:
                if call.is_waiting:
                    await call.flight.wait_async()
                    await asyncio.to_thread(call.resume)
                else:
                    await asyncio.to_thread(call.accept, await call.run())
        return call.result

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind to an instance if the function would."""
        return self if instance is None or not inspect.isfunction(self.function) else MethodType(self, instance)

    def __reduce__(self) -> tuple[Any, ...]:
        """Refer to the function by its path if this wrapper has taken its name, which pickle would reject."""
        function: Any = self.function
        with suppress(AttributeError, ImportError, ValueError):
            if pkgutil.resolve_name(path := f"{function.__module__}:{function.__qualname__}") is self:
                function = path
        return _unpickle, (function, self.cache, self.name, self.version, self.batched)


class _Call:
    """The state of one call. An unbatched call is treated as a batch with a single input.

    The function runs again only for inputs that another caller failed to deliver, or if the results of a partial
    batch cannot be joined with the cached ones.
    """

    def __init__(self, owner: CachedFunction, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if kwargs and owner.signature is not None:
            with suppress(TypeError):  # The function itself reports invalid arguments.
                bound = owner.signature.bind(*args, **kwargs)
                args, kwargs = bound.args, bound.kwargs
        self._owner, self._args, self._kwargs = owner, args, kwargs
        self._statistics = owner.cache.statistics
        self._identity = ENCODER_PREFIX + owner.name, owner.version
        self._inputs: list[Any] = []
        self._hits: dict[int, Any] = {}
        self._misses: list[int] = []  # The inputs of the next run. Empty if the call bypasses the cache.
        self._deferred: list[int] = []  # Repeated inputs, and those that another caller is computing.
        self._computed: dict[int, Any] = {}
        self._is_closed = False
        self.flight = NO_FLIGHT
        self._saved_s = 0.0
        self.is_done = False
        self.result: Any = None
        try:
            self._mode = TorchMode.current()
            self._inputs = split_inputs(args[0] if args else None) if owner.batched else [args[:1]]
        except (BatchError, Unhashable) as error:
            self._statistics.record_bypass(str(error))

    @property
    def is_waiting(self) -> bool:
        """Whether all missing inputs are in the hands of other callers."""
        return bool(self._deferred) and not self._misses

    @property
    def _is_partial(self) -> bool:
        return 0 < len(self._misses) < len(self._inputs)

    def close(self) -> None:
        """Release the claims of a call that has ended, even if a canceled one is still looking up on another thread."""
        self._is_closed = True
        self.flight.close()

    def look_up(self) -> None:
        """Fetch the cached results, and complete the call if none is missing."""
        owner, count = self._owner, len(self._inputs)
        if owner.disabled_reason:
            self._statistics.record_bypass(owner.disabled_reason)
            return
        if not count or not owner.cache.probe_node():
            return
        started = time.perf_counter()
        try:
            self._options = ArgumentKey([owner.batched, self._args[1:], dict(sorted(self._kwargs.items()))], self._mode)
            self._keys = [ArgumentKey(value, self._mode) for value in self._inputs]
        except Unhashable as error:
            self._statistics.record_bypass(str(error))
            return
        self._digests = [hash_value([self._options.digest, key.digest]) for key in self._keys]
        missing = self._load(range(count))
        lookup_s = time.perf_counter() - started
        owner.break_even.record_lookup(count, lookup_s)
        self._saved_s -= lookup_s
        self._claim(missing)

    def resume(self) -> None:
        """Fetch the results of the deferred inputs, which should have been stored by now."""
        self._claim(self._load(self._deferred))

    def _load(self, indexes: Sequence[int]) -> list[int]:
        """Record the hits among the inputs at `indexes`, and return the other indexes."""
        digests = [*{self._digests[index]: None for index in indexes}]
        found = self._owner.cache.load(digests, *self._identity, self._owner.timeout.timeout_s(len(indexes)))
        used: set[bytes] = set()
        for index in indexes:
            if (entry := found.get(digest := self._digests[index])) is not None:
                # The results of repeated inputs must not share memory.
                self._hits[index] = copy.deepcopy(entry.value) if digest in used else entry.value
                self._saved_s += entry.compute_s
                used.add(digest)
        return [index for index in indexes if index not in self._hits]

    def _claim(self, missing: list[int]) -> None:
        """Choose the `missing` inputs to compute now, or complete the call if there are none."""
        if not missing:
            self._misses = self._deferred = []
            self._assemble()
            return
        if self.flight is NO_FLIGHT:
            owner, count = self._owner, len(missing)
            self.flight = owner.cache.begin_flight(self._identity[0], owner.timeout.compute_s(count), count)
            if self._is_closed:
                self.flight.close()
        slots = [(self._identity[1], self._digests[index]) for index in missing]
        self._misses = [missing[position] for position in self.flight.claim(slots)]
        self._deferred = sorted({*missing} - {*self._misses})
        if self._misses and self._computed:
            with suppress(RuntimeError, TypeError):  # The next run may reuse its output buffer.
                self._computed = copy.deepcopy(self._computed)

    def run(self) -> Any:
        """Call the function on the inputs that were not found."""
        args = (select_inputs(self._args[0], self._misses), *self._args[1:]) if self._is_partial else self._args
        self._sent, self._started = args, time.perf_counter()
        return self._owner.function(*args, **self._kwargs)

    def accept(self, result: Any) -> None:
        """Store the result of `run` and try to complete the call."""
        owner, compute_s = self._owner, time.perf_counter() - self._started
        if count := len(self._misses or self._inputs):
            owner.timeout.record(count, compute_s)
            owner.break_even.record_compute(count, compute_s)
        if not self._is_partial:
            self.result, self.is_done = result, True
        if not self._misses:
            return
        self._statistics.record_misses(count)
        try:
            if not self._is_batch_unchanged():
                raise BatchError("the function modified its list of inputs")
            computed = dict(zip(self._misses, split_result(result, count) if owner.batched else [result], strict=True))
        except BatchError as error:
            self._disable(error)
            return
        self._store(computed, compute_s / count)
        self.flight.release()
        self._computed |= computed
        if self._deferred:
            self.resume()
        elif self._is_partial:
            self._assemble()

    def _store(self, computed: dict[int, Any], compute_s: float) -> None:
        keys, results = [self._options, *(self._keys[index] for index in computed)], list(computed.values())
        if not all(key.is_current() for key in keys):
            self._statistics.record_bypass("an argument or its file was modified during the call")
        elif any(map(ArgumentKey.is_named_in, keys, [results, *results])):
            self._statistics.record_bypass("the result contains a file name, but files are identified by content")
        else:
            entries = {self._digests[index]: value for index, value in computed.items()}
            self._owner.cache.store(entries, *self._identity, compute_s)

    def _is_batch_unchanged(self) -> bool:
        """Return whether a list of inputs still has its items in order. The function may have sorted it."""
        if not self._owner.batched or type(self._args[0]) is not list:
            return True
        return list(map(id, self._sent[0])) == [id(self._inputs[index][0]) for index in self._misses]

    def _assemble(self) -> None:
        results = [value for _, value in sorted((self._hits | self._computed).items())]
        try:
            self.result = join_results(results) if self._owner.batched else results[0]
        except BatchError as error:
            self._disable(error)
        else:
            self.is_done = True
            self._statistics.record_hits(len(self._hits), self._saved_s)

    def _disable(self, error: BatchError) -> None:
        """Stop caching a function that has shown that it does not process its inputs independently."""
        self._owner.disabled_reason = str(error)
        self._statistics.record_bypass(str(error))
        self._hits, self._misses, self._deferred = {}, [], []
        self.flight.release()


def _unpickle(function: Any, cache: ModelCache, name: str, version: str, batched: bool) -> Any:
    function = pkgutil.resolve_name(function) if isinstance(function, str) else function
    return cache_function(function, cache, name=name, version=version, batched=batched)
