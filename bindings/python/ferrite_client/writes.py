"""The calls of a transaction, and its commit.

The commit fails if the program has not seen the rejection of a write, or if a task that it has not awaited could still write.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Callable, Generator, Iterator
from typing import Any, TypeVar

from . import greenlets
from ._native import Operation, Receipt, Txn
from .calls import Call, held_commits
from .errors import FerriteError

T = TypeVar("T")

#: The rejections that were raised in tasks, each with the futures in which it may end up unhandled.
Rejections = list[tuple[set["asyncio.Future[Any]"], Receipt]]

#: How often a commit yields to the tasks that are about to start its writes. Each wrapper, such as ``gather``, needs one turn.
_TURNS_MAX = 8
#: The turns in which a task starts or wakes, also through a ``gather``, and makes its next call.
_TURNS_TO_CONTINUE = 3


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


def _with_waiters(*tasks: object) -> set[asyncio.Future[Any]]:
    """Returns the tasks, and the futures that wait for them directly or indirectly."""
    found: set[asyncio.Future[Any]] = set()
    candidates = list(tasks)
    while candidates:
        future = candidates.pop()
        if isinstance(future, asyncio.Future) and future not in found:
            found.add(future)
            for callback, _ in getattr(future, "_callbacks", None) or ():
                candidates.extend(_woken_by(callback))
    return found


class Activity:
    """What the commit of a transaction must know about its other calls."""

    __slots__ = ("in_flight", "native", "on_end", "rejections")

    def __init__(self, native: Txn) -> None:
        self.native = native
        self.rejections: Rejections = []
        #: Each call, with the task that awaits it. A blocking call has none.
        self.in_flight: dict[Tracked[Any], asyncio.Task[Any] | None] = {}
        #: Called when a task's call has ended.
        self.on_end: Callable[[], None] | None = None

    def readers(self) -> list[asyncio.Task[Any] | None]:
        """Returns the tasks that wait for a read and have not been cancelled, and None for each blocking read."""
        return [task for call, task in self.in_flight.copy().items() if call.is_read and not (task and task.cancelling())]

    def acknowledge(self) -> None:
        """Lets the commit succeed without the rejected writes whose errors the program has seen."""
        for waiters, receipt in self.rejections:
            # asyncio sets this flag on a future that failed, until its exception is retrieved.
            if not any(getattr(waiter, "_log_traceback", False) for waiter in waiters):
                receipt.acknowledge()
        self.rejections.clear()


class Tracked(Call[T]):
    """A call of a transaction, other than its commit or rollback."""

    __slots__ = ("_activity", "is_read")

    def __init__(
        self, operation: Operation, activity: Activity, shape: Callable[[Any], T] | None = None, *, is_read: bool = False
    ) -> None:
        super().__init__(operation, shape)
        self._activity = activity
        self.is_read = is_read

    def __await__(self) -> Generator[Any, None, T]:
        activity = self._activity
        activity.in_flight[self] = asyncio.current_task()
        try:
            return (yield from super().__await__())
        except FerriteError as error:
            if error._receipt is not None:
                activity.rejections.append((_with_waiters(asyncio.current_task()), error._receipt))
            raise
        finally:
            activity.in_flight.pop(self, None)
            if (on_end := activity.on_end) is not None:
                on_end()

    def wait(self) -> T:
        self._activity.in_flight[self] = None
        try:
            return super().wait()
        except FerriteError as error:
            if error._receipt is not None:
                error._receipt.acknowledge()
            raise
        finally:
            self._activity.in_flight.pop(self, None)


class Commit(Call[T]):
    """A commit. It first starts the writes whose tasks are already scheduled.

    The library then holds it back until the earlier calls have ended and their tasks have run, and fails it if they make another
    call. ``has_returned`` means that the function or block which owns the transaction has ended. A task that is still reading
    then must end with that read. Otherwise it is unfinished work, however long it takes to make its next call.
    """

    __slots__ = ("_activity", "_has_returned")

    def __init__(self, operation: Operation, activity: Activity, *, has_returned: bool) -> None:
        super().__init__(operation)
        self._activity = activity
        self._has_returned = has_returned

    def __await__(self) -> Generator[Any, None, T]:
        activity, native, loop = self._activity, self._activity.native, asyncio.get_running_loop()
        for _ in range(_TURNS_MAX):
            if not native.has_unstarted():
                break
            yield from asyncio.sleep(0).__await__()
        activity.acknowledge()
        readers = activity.readers() if self._has_returned else []
        native.hold(any(task is None or task.get_loop() is not loop for task in readers))
        must_end = _with_waiters(*readers)
        held_commits[native] = loop
        earlier = [call for call, task in activity.in_flight.copy().items() if task is not None and task.get_loop() is loop]

        def resume() -> None:
            if not all(future.done() for future in must_end):
                native.hold(True)
            native.resume()

        def maybe_resume() -> None:
            while earlier and earlier[-1] not in activity.in_flight:
                earlier.pop()
            if not earlier:
                activity.on_end = None
                _call_after(loop, _TURNS_TO_CONTINUE, resume)

        activity.on_end = maybe_resume
        maybe_resume()
        try:
            return (yield from super().__await__())
        finally:
            activity.on_end = None
            held_commits.pop(native, None)
            native.resume()

    def wait(self) -> T:
        if (waiters := greenlets.current()) is not None:
            waiters.pause()
        self._activity.acknowledge()
        if self._activity.readers():
            self._activity.native.hold(True)
        return super().wait()


def _call_after(loop: asyncio.AbstractEventLoop, turns: int, function: Callable[[], None]) -> None:
    if turns == 0:
        function()
    else:
        loop.call_soon(_call_after, loop, turns - 1, function)
