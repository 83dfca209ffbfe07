"""Wrappers that are coroutines themselves, so that ``create_task`` and ``TaskGroup`` accept them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any])


class _Wrapper(Coroutine[Any, Any, T], Generator[Any, Any, T]):
    """Passes each step on to another coroutine."""

    def __init__(self, inner: Coroutine[Any, Any, T]) -> None:
        self._inner = inner

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def send(self, value: Any, /) -> Any:
        return self._step(self._inner.send, value)

    def throw(self, *error: Any) -> Any:
        return self._step(self._inner.throw, *error)

    def close(self) -> None:
        self._inner.close()

    def _step(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        return resume(*arguments)


class Observed(_Wrapper[T]):
    """Calls ``on_end`` once, with the coroutine's exception or with None.

    A ``finally`` clause in the coroutine would miss a task that is cancelled before its first step."""

    def __init__(self, inner: Coroutine[Any, Any, T], on_end: Callable[[BaseException | None], None]) -> None:
        super().__init__(inner)
        self._on_end: Callable[[BaseException | None], None] | None = on_end

    def _step(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return resume(*arguments)
        except BaseException as error:
            on_end, self._on_end = self._on_end, None
            if on_end is not None:
                on_end(None if isinstance(error, StopIteration) else error)
            raise


class Opening(_Wrapper[Resource]):
    """Await it to get the resource, or use it in ``async with``, which also ends the resource."""

    async def __aenter__(self) -> Resource:
        self._resource = await self
        await self._resource.__aenter__()
        return self._resource

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self._resource.__aexit__(kind, error, trace)


def opening(function: Callable[P, Coroutine[Any, Any, Resource]]) -> Callable[P, Opening[Resource]]:
    """Lets ``async with function()`` stand for ``async with await function()``."""

    @functools.wraps(function)
    def call(*arguments: P.args, **options: P.kwargs) -> Opening[Resource]:
        return Opening(function(*arguments, **options))

    return call
