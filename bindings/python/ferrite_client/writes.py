"""The writes and the commit of a transaction, which fails if the program has not seen the rejection of a write."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Generator, Iterator
from typing import Any, TypeVar

from . import greenlets
from ._native import Operation, Receipt, Txn
from .calls import Call
from .errors import FerriteError

T = TypeVar("T")

#: The rejections that were raised in tasks, each with the futures in which it may end up unhandled.
Rejections = list[tuple[set["asyncio.Future[Any]"], Receipt]]

#: How often a commit yields to the tasks that are about to start its writes. Each wrapper, such as ``gather``, needs one turn.
_TURNS_MAX = 8


def _woken_by(callback: object) -> Iterator[object]:
    """Yields what a future's callback may pass its exception to. asyncio has no public interface for this."""
    owner = getattr(callback, "__self__", None)
    # A task that awaits the future, or the task of its TaskGroup.
    yield getattr(owner, "_parent_task", owner)
    if isinstance(callback, functools.partial):
        # The future that `wait_for` waits for.
        yield from callback.args
    elif getattr(callback, "__module__", None) == "asyncio.tasks":
        # The future of `gather` or `shield`.
        for cell in getattr(callback, "__closure__", None) or ():
            with contextlib.suppress(ValueError):
                yield cell.cell_contents


def _current_waiters() -> set[asyncio.Future[Any]]:
    """Returns the current task, and the futures that wait for it directly or indirectly."""
    found: set[asyncio.Future[Any]] = set()
    candidates: list[object] = [asyncio.current_task()]
    while candidates:
        future = candidates.pop()
        if isinstance(future, asyncio.Future) and future not in found:
            found.add(future)
            for callback, _ in getattr(future, "_callbacks", None) or ():
                candidates.extend(_woken_by(callback))
    return found


class Write(Call[T]):
    """A write, a lock or a rollback to a savepoint."""

    __slots__ = ("_rejections",)

    def __init__(self, operation: Operation, rejections: Rejections) -> None:
        super().__init__(operation)
        self._rejections = rejections

    def __await__(self) -> Generator[Any, None, T]:
        try:
            return (yield from super().__await__())
        except FerriteError as error:
            if error._receipt is not None:
                self._rejections.append((_current_waiters(), error._receipt))
            raise

    def wait(self) -> T:
        try:
            return super().wait()
        except FerriteError as error:
            if error._receipt is not None:
                error._receipt.acknowledge()
            raise


class Commit(Call[T]):
    """A commit. It first starts the writes whose tasks are already scheduled."""

    __slots__ = ("_native", "_rejections")

    def __init__(self, operation: Operation, native: Txn, rejections: Rejections) -> None:
        super().__init__(operation)
        self._native = native
        self._rejections = rejections

    def __await__(self) -> Generator[Any, None, T]:
        for _ in range(_TURNS_MAX):
            if not self._native.has_unstarted():
                break
            yield from asyncio.sleep(0).__await__()
        self._acknowledge()
        return (yield from super().__await__())

    def wait(self) -> T:
        if self._native.has_unstarted() and (waiters := greenlets.current()) is not None:
            waiters.pause()
        self._acknowledge()
        return super().wait()

    def _acknowledge(self) -> None:
        for waiters, receipt in self._rejections:
            # asyncio sets this flag on a future that failed, until its exception is retrieved.
            if not any(getattr(waiter, "_log_traceback", False) for waiter in waiters):
                receipt.acknowledge()
        self._rejections.clear()
