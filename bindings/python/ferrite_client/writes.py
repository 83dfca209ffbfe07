"""The writes and the commit of a transaction, which fails if the program has not seen the rejection of a write."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import Any, TypeVar

from . import greenlets
from ._native import Operation, Receipt, Txn
from .calls import Call
from .errors import FerriteError

T = TypeVar("T")

#: The rejections that were raised in tasks, and whose tasks may not have handled them.
Rejections = list[tuple["asyncio.Task[Any] | None", Receipt]]

#: How often a commit yields to the tasks that are about to start its writes. Each wrapper, such as ``gather``, needs one turn.
_TURNS_MAX = 8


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
                self._rejections.append((asyncio.current_task(), error._receipt))
            raise

    def wait(self) -> T:
        try:
            return super().wait()
        except FerriteError as error:
            if error._receipt is not None:
                error._receipt.acknowledge()
            raise


class Commit(Call["int | None"]):
    """A commit. It first starts the writes whose tasks are already scheduled."""

    __slots__ = ("_native", "_rejections")

    def __init__(self, native: Txn, rejections: Rejections) -> None:
        super().__init__(native.commit())
        self._native = native
        self._rejections = rejections

    def __await__(self) -> Generator[Any, None, int | None]:
        for _ in range(_TURNS_MAX):
            if not self._native.has_unstarted():
                break
            yield from asyncio.sleep(0).__await__()
        self._acknowledge()
        return (yield from super().__await__())

    def wait(self) -> int | None:
        if self._native.has_unstarted() and (waiters := greenlets.current()) is not None:
            waiters.pause()
        self._acknowledge()
        return super().wait()

    def _acknowledge(self) -> None:
        for task, receipt in self._rejections:
            # asyncio sets this flag on a task that failed, until its exception is retrieved.
            if not getattr(task, "_log_traceback", False):
                receipt.acknowledge()
        self._rejections.clear()
