"""The static types of what `cached` returns."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, overload

from ...compat.pickled_paths import pickled_as

if TYPE_CHECKING:
    from ...compat import Self
    from ..statistics import CacheInfo

_P = ParamSpec("_P")
_Rest = ParamSpec("_Rest")
_T = TypeVar("_T")
_Instance = TypeVar("_Instance")
_Result_co = TypeVar("_Result_co", covariant=True)


class Module(Protocol):
    """A torch module. torch may not be installed."""

    def named_modules(self) -> Any: ...


class Pipeline(Protocol):
    """A transformers pipeline."""

    def check_model_type(self, supported_models: Any) -> Any: ...


class ChatHandler(Protocol):
    """A llama-cpp-python chat handler."""

    clip_model_path: str


class Llama(Protocol):
    """A llama-cpp-python model."""

    chat_handler: Any


Model = TypeVar("Model", bound=Module | Pipeline | ChatHandler | Llama)


@pickled_as("edgecache")
class Cached(Protocol[_P, _Result_co]):
    """A cached function, with the parameters and the result of the original."""

    __name__: str

    @property
    def __wrapped__(self) -> Callable[_P, _Result_co]: ...

    def __call__(self, *args: _P.args, **kwargs: _P.kwargs) -> _Result_co: ...

    # Through the class, a type checker cannot tell a class method from the other kinds.
    @overload
    def __get__(self, instance: None, owner: type | None = None) -> Cached[..., _Result_co]: ...
    @overload
    def __get__(
        self: Cached[Concatenate[_Instance, _Rest], _T], instance: _Instance, owner: type | None = None
    ) -> Cached[_Rest, _T]: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None) -> Self: ...

    def cache_info(self) -> CacheInfo:
        """Return the hits, misses, time saved and bypass reasons of this function in this process."""

    def cache_clear(self) -> None:
        """Delete the results with this name and version from every node, and reset the counters."""

    @overload
    def is_cached(  # type: ignore[overload-overlap]
        self: Cached[_Rest, Coroutine[Any, Any, Any]], *args: _Rest.args, **kwargs: _Rest.kwargs
    ) -> Coroutine[Any, Any, bool]: ...
    @overload
    def is_cached(self, *args: _P.args, **kwargs: _P.kwargs) -> bool:
        """Return whether this call would be a hit, for every input of a batch. Await it for an async function."""

    def recompute(self, *args: _P.args, **kwargs: _P.kwargs) -> _Result_co:
        """Delete the result of this call, run the function, and store and return the new result."""


class Decorator(Protocol):
    """The result of calling `cached` with options alone."""

    @overload
    def __call__(self, model: Model, /) -> Model: ...
    @overload
    def __call__(self, model: Callable[_P, _T], /) -> Cached[_P, _T]: ...
