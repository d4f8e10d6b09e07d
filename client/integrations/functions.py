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
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from hashlib import sha256
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

from ...protocol.errors import InvalidValue
from ..read_through import AdaptiveTimeout
from ..single_flight import NO_FLIGHT
from .function_batches import BatchError, join_results, select_inputs, split_inputs, split_result
from .function_keys import ArgumentKey, TorchMode, describe_instance
from .function_parameters import NamedArguments, Parameters
from .function_store import FunctionStore, Lookup
from .hashing import Unhashable, hash_value
from .legacy_keys import hash_legacy_call
from .statistics import BreakEven

if TYPE_CHECKING:
    from .model_cache import ModelCache

CONTEXTS_MAX: Final = 256
_CODE_PICKLERS: Final = frozenset({"cloudpickle", "dill"})


def cache_function(
    function: Callable[..., Any],
    cache: ModelCache,
    *,
    name: str,
    version: str,
    batched: bool,
    key: Callable[..., object] | None = None,
    ignore: str | Iterable[str] = (),
) -> Any:
    """Return a wrapper that calls `function` only for arguments whose result is not in `cache`.

    Raises:
        InvalidValue: If an option is invalid, or `function` is a generator function.
    """
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidValue(f"{name}: a generator cannot be cached; return a list instead")
    ignored = tuple(ignore) if isinstance(ignore, Iterable) and not isinstance(ignore, str) else (ignore,)
    if not all(isinstance(each, str) for each in ignored):
        raise InvalidValue(f"ignore {ignore!a:.80}: expected the names of parameters")
    if key is not None and (not callable(key) or ignored):
        raise InvalidValue(f"key {key!a:.80}: expected a function of the call's arguments, and no ignore=")
    # Wrapping again, as when a notebook cell is rerun, must not copy the old version's results to the new one.
    if getattr(function, "_edgecache_wrapper", None) is function:
        function = vars(function)["__wrapped__"]
    cached = CachedFunction(function, cache, name, version, batched, key, ignored)
    if not inspect.iscoroutinefunction(function) and not inspect.iscoroutinefunction(type(function).__call__):
        return cached

    @functools.wraps(function, updated=())
    async def call_async(*args: Any, **kwargs: Any) -> Any:  # Frameworks test for a real coroutine function.
        return await cached.call_async(args, kwargs)

    vars(call_async).update(_edgecache=cache, _edgecache_wrapper=call_async)
    return call_async


class CachedFunction:
    """A function together with its cache and timing estimates. Create one with `cache_function`."""

    def __init__(
        self,
        function: Callable[..., Any],
        cache: ModelCache,
        name: str,
        version: str,
        batched: bool,
        key: Callable[..., object] | None = None,
        ignore: Sequence[str] = (),
    ) -> None:
        self.function, self.cache, self.name, self.version, self.batched = function, cache, name, version, batched
        self.key, self.ignore = key, ignore
        self.parameters, self.store = Parameters(function, ignore), FunctionStore(cache, name, version)
        self.timeout, self.break_even = AdaptiveTimeout(), BreakEven(name)  # Size is measured in inputs.
        self.disabled_reason: str | None = None
        functools.update_wrapper(self, function, updated=())
        self._edgecache, self._edgecache_wrapper = cache, self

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
        """Refer to the function by its path if this wrapper has taken its name, which pickle would reject.

        The workers of joblib and Dask cannot import a script, so their pickler gets its function and sends the code.
        """
        function: Any = self.function
        key: Any = self.key
        with suppress(AttributeError, ImportError, ValueError):
            is_by_value = function.__module__ == "__main__" and _is_pickling_code()
            if (
                not is_by_value
                and pkgutil.resolve_name(path := f"{function.__module__}:{function.__qualname__}") is self
            ):
                function = path
                key = f"{path}.key" if "<" in getattr(key, "__qualname__", "") else key  # A lambda has no name.
        return _unpickle, (function, self.cache, self.name, self.version, self.batched, key, self.ignore)


class _Call:
    """The state of one call. An unbatched call is treated as a batch with a single input.

    The function runs again only for inputs that another caller failed to deliver, or if the results of a partial
    batch cannot be joined with the cached ones.
    """

    def __init__(self, owner: CachedFunction, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._owner, self._statistics = owner, owner.cache.statistics
        self._args, self._kwargs = owner.parameters.normalize(args, kwargs)
        self._position = owner.parameters.first_index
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
            self._batch: Any = self._args[self._position] if len(self._args) > self._position else None
            self._inputs = split_inputs(self._batch) if owner.batched else [self._args[:1]]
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
        started, timeout_s = time.perf_counter(), owner.timeout.timeout_s(count)
        try:
            if owner.key is None:
                self._find_by_arguments(timeout_s)
            else:
                self._find_by_key(owner.key, timeout_s)
        except Unhashable as error:
            self._statistics.record_bypass(str(error))
            return
        lookup_s = time.perf_counter() - started
        owner.break_even.record_lookup(count, lookup_s)
        self._saved_s -= lookup_s
        self._claim(self._collect(range(count)))

    def resume(self) -> None:
        """Fetch the results of the deferred inputs, which should have been stored by now."""
        lookups = [self._lookups[index] for index in self._deferred]
        self._owner.store.find(lookups, self._owner.timeout.timeout_s(len(lookups)))
        self._claim(self._collect(self._deferred))

    def _collect(self, indexes: Iterable[int]) -> list[int]:
        """Record the hits among the inputs at `indexes`, and return the other indexes."""
        missing = []
        for index in indexes:
            if (hit := self._lookups[index].hit) is None:
                missing.append(index)
            else:
                self._hits[index] = hit.value
                self._saved_s += hit.compute_s
        return missing

    def _claim(self, missing: list[int]) -> None:
        """Choose the `missing` inputs to compute now, or complete the call if there are none."""
        if not missing:
            self._misses = self._deferred = []
            self._assemble()
            return
        if self.flight is NO_FLIGHT:
            owner, count = self._owner, len(missing)
            self.flight = owner.cache.begin_flight(owner.store.encoder, owner.timeout.compute_s(count), count)
            if self._is_closed:
                self.flight.close()
        slots = [self._lookups[index].slot[:2] for index in missing]
        self._misses = [missing[position] for position in self.flight.claim(slots)]
        self._deferred = sorted({*missing} - {*self._misses})
        if self._misses and self._computed:
            with suppress(RuntimeError, TypeError):  # The next run may reuse its output buffer.
                self._computed = copy.deepcopy(self._computed)

    def _find_by_arguments(self, timeout_s: float) -> None:
        owner, mode = self._owner, self._mode
        named = owner.parameters.name(self._args, self._kwargs)
        options = self._identify_options(named)
        self._shared = [*(ArgumentKey(each, mode, describe_instance) for each in named.instance), *options.values()]
        items = [batch[0] for batch in self._inputs] if owner.batched else named.first
        self._keys = [ArgumentKey(item, mode) for item in items or [()]]
        context = len(named.instance), len(named.first), owner.parameters.defaults_digest, *options
        self._lookups = [self._create_lookup(key, context, has_options=bool(options)) for key in self._keys]
        owner.store.find(self._lookups, timeout_s)
        missed = [index for index, each in enumerate(self._lookups) if each.hit is None and not each.depends_on_path]
        if missed and not owner.ignore and owner.store.has_legacy_entries():
            with suppress(Unhashable):
                rest = [owner.batched, self._args[1:], dict(sorted(self._kwargs.items()))]
                digests = hash_legacy_call([self._inputs[index] for index in missed], rest, mode)
                owner.store.find_legacy(digests, [self._lookups[index] for index in missed], timeout_s)

    def _identify_options(self, named: NamedArguments) -> dict[str, ArgumentKey]:
        """Return the keys of the options that differ from their defaults, or that name files."""
        parameters, options = self._owner.parameters, {}
        for name, value in named.options.items():
            if not parameters.is_opaque_default(name, value):
                key = ArgumentKey(value, self._mode)
                is_on_disk = key.names_directory or any(source.paths for source in key.sources)
                if is_on_disk or not parameters.equals_default(name, value):
                    options[name] = key
        return options

    def _find_by_key(self, key: Callable[..., object], timeout_s: float) -> None:
        """Look up the values of the user's key. If they hold no image, a miss records the images in the arguments."""
        owner, store = self._owner, self._owner.store
        calls = [self._replace_batch(batch[0]) for batch in self._inputs] if owner.batched else [self._args]
        self._shared = []
        self._keys = [ArgumentKey(key(*args, **self._kwargs), self._mode, _reject_opaque) for args in calls]
        self._lookups = [self._create_lookup(each, "key", has_options=False) for each in self._keys]
        hidden = {each: args for each, args in zip(self._lookups, calls, strict=True) if not each.images}
        recorded = store.find_images({each.call for each in hidden}, timeout_s)
        for each in hidden:
            each.images = recorded.get(each.call, ())
        store.find([each for each in self._lookups if each not in hidden or each.call in recorded], timeout_s)
        missed = [each for each in hidden if each.hit is None]
        for each in missed:
            sources = ArgumentKey([hidden[each][self._position :], self._kwargs], self._mode, lambda _: None).sources
            each.images = [digest for source in sources for digest in source.digests]
        store.record_images(missed)
        store.find(missed, timeout_s)

    def _create_lookup(self, key: ArgumentKey, context: object, *, has_options: bool) -> Lookup:
        keys, mode = [key, *self._shared], self._mode
        batch_type = type(self._batch).__name__ if self._owner.batched else None
        call = sha256(
            b"".join([_hash_context(batch_type, context, mode.autocast), *[each.digest for each in keys]])
        ).digest()
        sources = [source for each in keys for source in each.sources]
        images = [digest for source in sources for digest in source.digests]
        is_one_image = len(images) == 1 and not has_options and key.is_image
        return Lookup(call, sources, images, is_one_image, mode.is_grad_enabled)

    def _replace_batch(self, batch: Any) -> tuple[Any, ...]:
        return *self._args[: self._position], batch, *self._args[self._position + 1 :]

    def run(self) -> Any:
        """Call the function on the inputs that were not found."""
        self._sent: Any = select_inputs(self._batch, self._misses) if self._is_partial else self._batch
        args = self._replace_batch(self._sent) if self._is_partial else self._args
        self._started = time.perf_counter()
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
        if all(key.is_current() for key in [*self._shared, *(self._keys[index] for index in computed)]):
            self._owner.store.store([(self._lookups[index], value) for index, value in computed.items()], compute_s)
        else:
            self._statistics.record_bypass("an argument or its file was modified during the call")

    def _is_batch_unchanged(self) -> bool:
        """Return whether a list of inputs still has its items in order. The function may have sorted it."""
        if not self._owner.batched or type(self._batch) is not list:
            return True
        return list(map(id, self._sent)) == [id(self._inputs[index][0]) for index in self._misses]

    def _assemble(self) -> None:
        results = [value for _, value in sorted((self._hits | self._computed).items())]
        try:
            self.result = join_results(results) if self._owner.batched else results[0]
        except BatchError as error:
            self._disable(error)
        else:
            self.is_done = True
            for index in self._hits:
                self._lookups[index].advance_files()
            self._statistics.record_hits(len(self._hits), self._saved_s)

    def _disable(self, error: BatchError) -> None:
        """Stop caching a function that has shown that it does not process its inputs independently."""
        self._owner.disabled_reason = str(error)
        self._statistics.record_bypass(str(error))
        self._hits, self._misses, self._deferred = {}, [], []
        self.flight.release()


@functools.lru_cache(CONTEXTS_MAX)
def _hash_context(*context: object) -> bytes:
    return hash_value(context)


def _reject_opaque(value: object) -> object:
    raise Unhashable(f"key= returned a value of type {type(value).__name__}, which cannot be hashed")


def _is_pickling_code() -> bool:
    """Return whether cloudpickle or dill is running. The pickle protocol has no way to ask."""
    return any(
        frame.f_code.co_name == "dump" and not _CODE_PICKLERS.isdisjoint(frame.f_globals.get("__name__", "").split("."))
        for frame, _ in traceback.walk_stack(inspect.currentframe())
    )


def _unpickle(
    function: Any,
    cache: ModelCache,
    name: str,
    version: str,
    batched: bool,
    key: Any = None,
    ignore: Sequence[str] = (),
) -> CachedFunction:
    function, key = (pkgutil.resolve_name(each) if isinstance(each, str) else each for each in (function, key))
    function = function.function if isinstance(function, CachedFunction) else function
    return CachedFunction(function, cache, name, version, batched, key, ignore)
