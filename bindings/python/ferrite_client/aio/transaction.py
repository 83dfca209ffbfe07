"""Transactions, and the attempts of :meth:`Database.run`."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from datetime import timedelta
from typing import Any, Self

from .. import codec
from .._native import Txn
from ..calls import Call
from ..codec import Key, Value
from ..errors import FerriteError
from ..leases import Lease
from ..results import V, decode_value, decode_values
from ..runs import Activity, in_function
from .coroutines import Observed
from .views import Reader, Scan, tracked


class Transaction(Reader[V]):
    """A transaction of :meth:`Database.run` or :meth:`Database.begin`. Its reads see its own writes.

    The commit raises AbortedError if a write has failed or was cancelled, unless :meth:`rollback_to` undid it. It also does so if
    a call is still running, or was never awaited."""

    def __init__(self, native: Txn, decode: Callable[[bytes], V]) -> None:
        super().__init__(lambda: native, decode)
        self._native = native
        self._activity = Activity(native)
        self._has_ended = False

    @tracked()
    async def start_ts(self) -> int:
        """Returns the start timestamp, and takes the snapshot now if nothing has been read yet."""
        return await Call(self._native.start_ts())

    @tracked(is_write=True)
    async def get_for_update(self, key: Key) -> V | None:
        """Locks ``key`` and reads it. A pessimistic transaction reads the latest value."""
        return decode_value(await Call(self._native.get_for_update(codec.encode_key(key))), self._decode)

    @tracked(is_write=True)
    async def get_many_for_update(self, keys: Iterable[Key]) -> list[V | None]:
        """Like :meth:`get_for_update` for several keys. Returns their values in the same order."""
        encoded = codec.encode_keys(keys)
        return decode_values(encoded, await Call(self._native.batch_get_for_update(encoded)), self._decode)

    @tracked(is_write=True)
    async def lock_keys(self, keys: Iterable[Key]) -> None:
        """Protects ``keys`` from concurrent writes, without reading them."""
        await Call(self._native.lock_keys(codec.encode_keys(keys)))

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
        expiry = codec.encode_expiry(ttl, expires_at, keep_ttl)
        await Call(self._native.put(codec.encode_key(key), codec.encode_value(value), expiry))

    @tracked(is_write=True)
    async def put_many(self, pairs: Mapping[Any, Value] | Iterable[tuple[Key, Value]]) -> None:
        """Sets all pairs. A pessimistic transaction locks their keys at once."""
        await Call(self._native.batch_put(codec.encode_pairs(pairs)))

    @tracked(is_write=True)
    async def insert(self, key: Key, value: Value) -> None:
        """Sets a key that must not exist. Otherwise this call, or an optimistic transaction's commit, raises ExistsError."""
        await Call(self._native.insert(codec.encode_key(key), codec.encode_value(value)))

    @tracked(is_write=True)
    async def delete(self, key: Key) -> None:
        """Deletes ``key`` if it exists."""
        await Call(self._native.delete(codec.encode_key(key)))

    @tracked(is_write=True)
    async def delete_range(self, prefix: Key | None = None, *, start: Key | None = None, end: Key | None = None) -> int:
        """Deletes the keys that :meth:`scan` would yield, and returns their number."""
        return await Call(self._native.delete_range(*codec.encode_deleted_range(prefix, start, end)))

    @tracked(is_write=True)
    async def guard(self, lock: Lease) -> None:
        """Lets the transaction commit only while ``lock`` is held. Otherwise the commit raises LeaseLostError."""
        await Call(self._native.guard(lock._own()))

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

        A commit that has started continues if it is interrupted, and its outcome is then unknown."""
        self._has_ended = True
        self._activity.before_commit()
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

    def _track[T](self, create: Callable[[], Coroutine[Any, Any, T]], is_write: bool) -> Coroutine[Any, Any, T]:
        on_end = self._activity.begin(is_write)
        try:
            return Observed(create(), on_end)
        except TypeError as error:
            on_end(error)
            raise


async def run_attempts[T, V: str | bytes](
    attempt: Txn, function: Callable[[Transaction[V]], Awaitable[T]], decode: Callable[[bytes], V]
) -> T:
    """Calls ``function`` until an attempt commits. If the library decides to retry, the end of an attempt returns the next one."""
    following: Txn | int | None
    try:
        while True:
            txn = Transaction(attempt, decode)
            try:
                with in_function():
                    result = await _finished(function(txn))
            except Exception:
                following = await Call(attempt.abort_attempt())
                if not isinstance(following, Txn):
                    raise
            else:
                txn._activity.before_commit()
                following = await Call(attempt.commit_attempt())
                if not isinstance(following, Txn):
                    return result
            attempt = following
    except asyncio.CancelledError:
        # The traceback may keep the transaction and its locks alive.
        with contextlib.suppress(FerriteError):
            await Call(attempt.end_run())
        raise


async def _finished[T](work: Awaitable[T]) -> T:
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
