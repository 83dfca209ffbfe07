"""Transactions, and the attempts of :meth:`Database.run`.

The library enforces the commit rule. This module reports the two things that only Python can see: a write that raised or was
cancelled here, and a call whose result has not reached the program.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta
from typing import Any, Self, TypeVar

from .. import codec
from .._native import Txn
from ..calls import Call
from ..codec import Key, Value
from ..errors import ConfigurationError, FerriteError
from ..results import V, decode_value
from .coroutines import Observed
from .views import Lock, Reader, Scan, tracked

T = TypeVar("T")


class Transaction(Reader[V]):
    """A transaction of :meth:`Database.run` or :meth:`Database.begin`. Its reads see its own writes.

    The commit raises AbortedError if a write has failed or was cancelled, unless :meth:`rollback_to` undid it. It also does so if
    a call is still running, or was never awaited."""

    def __init__(self, native: Txn, decode: Callable[[bytes], V]) -> None:
        super().__init__(lambda: native, decode)
        self._native = native
        self._calls_in_flight = 0
        self._has_ended = False

    @tracked(is_write=True)
    async def get_for_update(self, key: Key) -> V | None:
        """Locks ``key`` and reads it. A pessimistic transaction reads the latest value."""
        return decode_value(await Call(self._native.get_for_update(codec.encode_key(key))), self._decode)

    @tracked(is_write=True)
    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: float | timedelta | None = None,
        expires_at: float | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Sets ``key``. It takes at most one of the options of :meth:`Database.put`."""
        times = None, None, codec.ttl_ms(ttl), codec.expires_at_ms(expires_at)
        await Call(self._native.put(codec.encode_key(key), codec.encode_value(value), times, keep_ttl))

    @tracked(is_write=True)
    async def delete(self, key: Key) -> None:
        """Deletes ``key`` if it exists."""
        await Call(self._native.delete(codec.encode_key(key)))

    @tracked(is_write=True)
    async def delete_range(self, prefix: Key | None = None, *, start: Key | None = None, end: Key | None = None) -> int:
        """Deletes the keys that :meth:`scan` would yield, and returns their number."""
        return await Call(self._native.delete_range(*codec.encode_deleted_range(prefix, start, end)))

    @tracked(is_write=True)
    async def guard(self, lock: Lock) -> None:
        """Lets the transaction commit only while ``lock`` is held. Otherwise the commit raises LeaseLostError."""
        await Call(self._native.guard(lock._own_lease()._native))

    @tracked()
    async def savepoint(self) -> int:
        """Returns a savepoint for :meth:`rollback_to`."""
        return await Call(self._native.savepoint())

    @tracked(is_write=True)
    async def rollback_to(self, savepoint: int) -> None:
        """Undoes the writes since ``savepoint``, including those that failed. Locks and guards remain."""
        await Call(self._native.rollback_to(savepoint))

    async def commit(self) -> int | None:
        """Commits a transaction of :meth:`Database.begin`. Returns the commit timestamp, or None if it wrote nothing.

        A commit that has started continues if its task is cancelled, and its outcome is then unknown."""
        self._has_ended = True
        self._report_calls_in_flight()
        try:
            return await Call(self._native.commit())
        except asyncio.CancelledError:
            await self._abandon()
            raise

    @tracked(is_write=True)
    async def rollback(self) -> None:
        """Discards the writes of a transaction of :meth:`Database.begin`, and releases its locks."""
        self._has_ended = True
        await Call(self._native.rollback())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and not self._has_ended:
            await self.commit()
        else:
            await self._abandon()

    async def _abandon(self) -> None:
        """Rolls back unless the commit has started. If that fails, the locks expire, and the caller's own error matters more."""
        with contextlib.suppress(FerriteError):
            await Call(self._native.rollback())

    def _track(self, create: Callable[[], Coroutine[Any, Any, T]], is_write: bool) -> Coroutine[Any, Any, T]:
        def on_end(error: BaseException | None) -> None:
            self._calls_in_flight -= 1
            # The library has recorded its own errors, except those about arguments.
            is_recorded = isinstance(error, FerriteError) and not isinstance(error, ConfigurationError)
            if is_write and error is not None and not is_recorded:
                self._native.fail_write(type(error).__name__)

        self._calls_in_flight += 1
        try:
            return Observed(create(), on_end)
        except TypeError as error:
            on_end(error)
            raise

    def _report_calls_in_flight(self) -> None:
        if self._calls_in_flight:
            self._native.fail_in_flight()
        else:
            self._native.report_idle()


async def run_attempts(attempt: Txn, function: Callable[[Transaction[V]], Awaitable[T]], decode: Callable[[bytes], V]) -> T:
    """Calls ``function`` until an attempt commits. If the library decides to retry, the end of an attempt returns the next one."""
    following: Txn | int | None
    try:
        while True:
            txn = Transaction(attempt, decode)
            try:
                result = await _finished(function(txn))
            except Exception:
                following = await Call(attempt.abort_attempt())
                if not isinstance(following, Txn):
                    raise
            else:
                txn._report_calls_in_flight()
                following = await Call(attempt.commit_attempt())
                if not isinstance(following, Txn):
                    return result
            attempt = following
    except asyncio.CancelledError:
        # The traceback may keep the transaction and its locks alive.
        with contextlib.suppress(FerriteError):
            await Call(attempt.end_run())
        raise


async def _finished(work: Awaitable[T]) -> T:
    """Awaits a transaction's function. Rejects a result whose work would happen only after the commit, or never."""
    if not inspect.isawaitable(work):
        raise TypeError(f"the function of run() returned {type(work).__name__}: it must be an `async def` without `yield`")
    result = await work
    if isinstance(result, Scan) or inspect.isasyncgen(result) or inspect.isgenerator(result):
        raise TypeError("the function of run() returned a scan or a generator, which would run after the commit: return a list")
    if isinstance(result, Coroutine):
        result.close()
    if isinstance(result, Coroutine | asyncio.Future):
        raise TypeError("the function of run() returned a coroutine or a future, which would run after the commit: await it")
    return result
