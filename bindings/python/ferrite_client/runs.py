"""Runs a function in a transaction until it commits. The library decides when to retry."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypedDict, TypeVar

from ._native import Operation, Txn
from .calls import Call
from .errors import FerriteError
from .writes import Commit

if TYPE_CHECKING:
    from .clients import Transaction

T = TypeVar("T")


class RunOptions(TypedDict, total=False):
    """Options of :meth:`TxnClient.run`; missing or None values select the default. See also :meth:`TxnClient.begin`."""

    #: No attempt starts after this many seconds, 30 by default. Each call has the client's deadline.
    deadline: float | None
    #: After this many conflicts, 3 by default, an attempt first locks the keys of the earlier ones.
    lock_after: int | Literal["never"] | None
    pessimistic: bool | None
    serializable: bool | None
    lock_wait: float | None
    async_commit: bool | None
    one_phase: bool | None
    causal: bool | None


class Outcome(NamedTuple):
    """The result of :meth:`TxnClient.outcome`."""

    #: After ``too_old`` it may have been committed, but GC or a break in history may have removed the record of that.
    state: Literal["committed", "rolled_back", "too_old"]
    #: Set if it was committed.
    commit_ts: int | None


class Run(Call[T]):
    """The attempts of a function. The call that ends an attempt returns the next one, if there is a retry."""

    __slots__ = ("_first", "_function", "_wrap")

    def __init__(self, first: Operation, function: Callable[[Transaction], Any], wrap: Callable[[Txn], Transaction]) -> None:
        super().__init__(first)
        self._first: Call[Txn] = Call(first)
        self._function = function
        self._wrap = wrap

    def __await__(self) -> Generator[Any, None, T]:
        return self._run().__await__()

    async def _run(self) -> T:
        attempt = await self._first
        while True:
            try:
                following, result = await self._attempt(self._wrap(attempt))
            except asyncio.CancelledError:
                # The traceback may keep the transaction and its locks alive.
                with contextlib.suppress(FerriteError):
                    await Call(attempt.end_run())
                raise
            if not isinstance(following, Txn):
                value: T = result
                return value
            attempt = following

    async def _attempt(self, txn: Transaction) -> tuple[object, Any]:
        """Returns the reply to the attempt's last call, and the function's result."""
        try:
            result = self._function(txn)
            if inspect.isawaitable(result):
                result = await result
            if txn._given_up:
                # The function may not have awaited its rollback. This one fails.
                await txn.rollback()
        except Exception:
            following: Txn | None = await Call(txn._native.abort_attempt())
            if following is None:
                raise
            return following, None
        return await Commit(txn._native.commit_attempt(), txn._activity, has_returned=True), result

    def wait(self) -> T:
        attempt = self._first.wait()
        while True:
            try:
                following, result = self._attempt_blocking(self._wrap(attempt))
            except BaseException:
                # After Ctrl-C or a timeout of gevent, the transaction is still open.
                with contextlib.suppress(FerriteError):
                    Call(attempt.end_run()).wait()
                raise
            if not isinstance(following, Txn):
                value: T = result
                return value
            attempt = following

    def _attempt_blocking(self, txn: Transaction) -> tuple[object, Any]:
        """Like :meth:`_attempt`, for a function that blocks."""
        try:
            result = _waited(self._function(txn))
            if txn._given_up:
                txn.rollback().wait()
        except Exception:
            following: Txn | None = Call(txn._native.abort_attempt()).wait()
            if following is None:
                raise
            return following, None
        return Commit(txn._native.commit_attempt(), txn._activity, has_returned=True).wait(), result


def _waited(result: object) -> object:
    """Completes the result of a function that blocks, such as ``lambda txn: txn.put(key, value)``."""
    if isinstance(result, Call):
        return result.wait()
    if inspect.iscoroutine(result):
        result.close()
    if inspect.isawaitable(result):
        raise TypeError("wait() cannot run an async function: await the run instead")
    return result
