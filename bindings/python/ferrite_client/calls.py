"""Calls that can be awaited or waited for, and scans."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary

from . import greenlets
from ._native import Hub, Operation, Started
from ._native import Scan as NativeScan

T = TypeVar("T")

_hubs: WeakKeyDictionary[asyncio.AbstractEventLoop, Hub] = WeakKeyDictionary()


def _hub(loop: asyncio.AbstractEventLoop) -> Hub:
    hub = _hubs.get(loop)
    if hub is None:
        # A loop that was closed with calls under way is held by their ends, which nobody takes.
        for ref in _hubs.keyrefs():
            other = ref()
            if other is not None and other.is_closed():
                _hubs.pop(other, None)
        hub = _hubs[loop] = Hub()
        loop.add_reader(hub.fileno(), _settle, loop, hub)
    return hub


def _settle(loop: asyncio.AbstractEventLoop, hub: Hub) -> None:
    """Ends calls. Those that tasks begin right then start together, so that their requests leave in one message."""
    try:
        hub.drain()
    finally:
        # Runs behind the tasks that were woken.
        loop.call_soon(hub.hand_over)


class Call(Generic[T]):
    """A call that begins when it is awaited or waited for, once."""

    __slots__ = ("_operation", "_shape")

    def __init__(self, operation: Operation | _Reading[Any], shape: Callable[[Any], T] | None = None) -> None:
        self._operation = operation
        self._shape = shape

    def __await__(self) -> Generator[Any, None, T]:
        answer = self._operation.now()
        if answer is ...:
            loop = asyncio.get_running_loop()
            future: asyncio.Future[Any] = loop.create_future()
            started = self._operation.start(_hub(loop), future)
            try:
                answer = yield from future
            except BaseException:
                # Of no use after an error of the call itself, but then it does nothing.
                started.cancel()
                # A cancelled task's future may have its result. The traceback must not keep that alive, because it can be a lock.
                del future
                raise
        return answer if self._shape is None else self._shape(answer)

    def wait(self) -> T:
        """Blocks until the call has ended; other threads and gevent's greenlets continue."""
        loop = asyncio._get_running_loop()
        if loop is not None and loop in _hubs:
            # What tasks of this thread began before may be what this call waits for.
            _hubs[loop].hand_over()
        waiters = greenlets.current()
        answer = self._operation.wait() if waiters is None else waiters.wait(self._operation)
        return answer if self._shape is None else self._shape(answer)


class Pages(Generic[T]):
    """The items of a scan, page by page."""

    def __init__(self, native: NativeScan) -> None:
        self._native = native
        #: Read, but not given yet.
        self._pairs: deque[T] = deque()

    async def __aiter__(self) -> AsyncIterator[T]:
        while self._pairs or await self._more():
            for pair in self._taken():
                yield pair

    def __iter__(self) -> Iterator[T]:
        # A generator would end at its first exception, and so skip the rest.
        return self

    def __next__(self) -> T:
        while self._pairs or self._more().wait():
            try:
                return self._pairs.popleft()
            except IndexError:
                # Another thread has taken the page.
                continue
        raise StopIteration

    def page(self, pairs_max: int = 0) -> Call[list[T]]:
        """Reads up to ``pairs_max`` pairs, or about 1 MiB if it is 0. The page is empty at the end."""
        return Call(_Reading(self, pairs_max))

    def _more(self) -> Call[bool]:
        """Reads on; whether there was more."""
        return Call(_Reading(self, 0), self._keep)

    def _keep(self, page: list[T]) -> bool:
        self._pairs.extend(page)
        return bool(page)

    def _taken(self) -> Iterator[T]:
        """Takes out what was read. Others may do so at the same time."""
        with suppress(IndexError):
            while True:
                yield self._pairs.popleft()


class Scan(Pages[tuple[bytes, bytes]]):
    """Pairs of a range, page by page: ``async for key, value in scan``, or ``for`` in a blocking program. Left and read on, also after a failure or
    a time-out, it goes on there."""


class _Reading(Generic[T]):
    """The operation that gives the next pairs: those that a scan has, or else a page. For the hub it is the future as well, and for the call what
    it can cancel: the page of a reader who was cancelled goes to the scan nevertheless, for the next one."""

    __slots__ = ("_page", "_pairs_max", "_reader", "_scan", "_started")

    _reader: asyncio.Future[list[T]]
    _started: Started

    def __init__(self, scan: Pages[T], pairs_max: int) -> None:
        self._scan = scan
        self._pairs_max = pairs_max
        #: What the reader was given, but may not have taken.
        self._page: list[T] = []

    def now(self) -> Any:
        return self._there() or ...

    def start(self, hub: Hub, reader: asyncio.Future[list[T]]) -> _Reading[T]:
        self._reader = reader
        self._started = self._scan._native.next(self._pairs_max).start(hub, self)
        return self

    def wait(self) -> Any:
        return self._there() or self._scan._native.next(self._pairs_max).wait() or self._there()

    def cancel(self) -> None:
        self._started.cancel()
        self._reader.cancel()
        self._scan._pairs.extendleft(reversed(self._page))

    def _there(self) -> list[T]:
        return list(islice(self._scan._taken(), self._pairs_max or None))

    def done(self) -> bool:
        return False

    def set_result(self, page: list[T]) -> None:
        if self._reader.done() or self._scan._pairs:
            # Behind what came before it.
            self._scan._keep(page)
            page = []
        if not self._reader.done():
            self._page = page or self._there()
            self._reader.set_result(self._page)

    def set_exception(self, error: BaseException) -> None:
        if not self._reader.done():
            self._reader.set_exception(error)
