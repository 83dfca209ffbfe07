"""The transactions of a blocking :class:`Database`, and the attempts of its runs."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, Self, cast

from . import codec
from ._native import Txn
from .codec import Key, Value
from .errors import FerriteError
from .leases import Lease
from .results import V, decode_value, decode_values
from .runs import Activity, in_function
from .views import Reader, Scan, tracked, wait


class Transaction(Reader[V]):
    """A transaction of :meth:`Database.run` or :meth:`Database.begin`. Its reads see its own writes.

    The commit raises AbortedError if a write has failed or was cancelled, unless :meth:`rollback_to` undid it. It also does so if
    a call is still running in another thread."""

    def __init__(self, native: Txn, decode: Callable[[bytes], V]) -> None:
        super().__init__(lambda: native, decode)
        self._native = native
        self._activity = Activity(native)
        self._has_ended = False

    @tracked()
    def start_ts(self) -> int:
        """Returns the start timestamp, and takes the snapshot now if nothing has been read yet."""
        return cast(int, wait(self._native.start_ts()))

    @tracked(is_write=True)
    def get_for_update(self, key: Key) -> V | None:
        """Locks ``key`` and reads it. A pessimistic transaction reads the latest value."""
        return decode_value(wait(self._native.get_for_update(codec.encode_key(key))), self._decode)

    @tracked(is_write=True)
    def get_many_for_update(self, keys: Iterable[Key]) -> list[V | None]:
        """Like :meth:`get_for_update` for several keys. Returns their values in the same order."""
        encoded = codec.encode_keys(keys)
        return decode_values(encoded, wait(self._native.batch_get_for_update(encoded)), self._decode)

    @tracked(is_write=True)
    def lock_keys(self, keys: Iterable[Key]) -> None:
        """Protects ``keys`` from concurrent writes, without reading them."""
        wait(self._native.lock_keys(codec.encode_keys(keys)))

    @tracked(is_write=True)
    def put(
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
        wait(self._native.put(codec.encode_key(key), codec.encode_value(value), expiry))

    @tracked(is_write=True)
    def put_many(self, pairs: Mapping[Any, Value] | Iterable[tuple[Key, Value]]) -> None:
        """Sets all pairs. A pessimistic transaction locks their keys at once."""
        wait(self._native.batch_put(codec.encode_pairs(pairs)))

    @tracked(is_write=True)
    def insert(self, key: Key, value: Value) -> None:
        """Sets a key that must not exist. Otherwise this call, or an optimistic transaction's commit, raises ExistsError."""
        wait(self._native.insert(codec.encode_key(key), codec.encode_value(value)))

    @tracked(is_write=True)
    def delete(self, key: Key) -> None:
        """Deletes ``key`` if it exists."""
        wait(self._native.delete(codec.encode_key(key)))

    @tracked(is_write=True)
    def delete_range(self, prefix: Key | None = None, *, start: Key | None = None, end: Key | None = None) -> int:
        """Deletes the keys that :meth:`scan` would yield, and returns their number."""
        return cast(int, wait(self._native.delete_range(*codec.encode_deleted_range(prefix, start, end))))

    @tracked(is_write=True)
    def guard(self, lock: Lease) -> None:
        """Lets the transaction commit only while ``lock`` is held. Otherwise the commit raises LeaseLostError."""
        wait(self._native.guard(lock._own()))

    @tracked()
    def savepoint(self) -> int:
        """Returns a savepoint for :meth:`rollback_to`."""
        return cast(int, wait(self._native.savepoint()))

    @tracked(is_write=True)
    def rollback_to(self, savepoint: int) -> None:
        """Undoes the writes since ``savepoint``, including those that failed. Locks and guards remain."""
        wait(self._native.rollback_to(savepoint))

    def commit(self) -> int | None:
        """Commits a transaction of :meth:`Database.begin`. Returns the commit timestamp, or None if it wrote nothing.

        A commit that has started continues if it is interrupted, and its outcome is then unknown."""
        self._has_ended = True
        self._activity.before_commit()
        try:
            return cast(int | None, wait(self._native.commit()))
        except BaseException:
            self._abandon()
            raise

    @tracked(is_write=True)
    def rollback(self) -> None:
        """Discards the writes of a transaction of :meth:`Database.begin`, and releases its locks."""
        self._has_ended = True
        wait(self._native.rollback())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and not self._has_ended:
            self.commit()
        else:
            self._abandon()

    def _abandon(self) -> None:
        """Rolls back unless the commit has started. If that fails, the locks expire, and the caller's own error matters more."""
        with contextlib.suppress(FerriteError):
            wait(self._native.rollback())

    def _track[T](self, call: Callable[[], T], is_write: bool) -> T:
        on_end = self._activity.begin(is_write)
        try:
            result = call()
        except BaseException as error:
            on_end(error)
            raise
        on_end(None)
        return result


def run_attempts[T, V: str | bytes](attempt: Txn, function: Callable[[Transaction[V]], T], decode: Callable[[bytes], V]) -> T:
    """Calls ``function`` until an attempt commits. If the library decides to retry, the end of an attempt returns the next one."""
    following: Txn | int | None
    try:
        while True:
            txn = Transaction(attempt, decode)
            try:
                with in_function():
                    result = _finished(function(txn))
            except Exception:
                following = wait(attempt.abort_attempt())
                if not isinstance(following, Txn):
                    raise
            else:
                txn._activity.before_commit()
                following = wait(attempt.commit_attempt())
                if not isinstance(following, Txn):
                    return result
            attempt = following
    except BaseException:
        # The traceback may keep the transaction and its locks alive.
        with contextlib.suppress(FerriteError):
            wait(attempt.end_run())
        raise


def _finished[T](result: T) -> T:
    """Rejects the result of a transaction's function if its work would happen only after the commit, or never."""
    if inspect.isgenerator(result) or isinstance(result, Scan):
        raise TypeError("the function of run() returned a scan or a generator, which would run after the commit: return a list")
    if inspect.iscoroutine(result):
        result.close()
    if inspect.iscoroutine(result) or inspect.isasyncgen(result):
        raise TypeError("a Database cannot run an async function: remove `async`, or use ferrite_client.aio.open")
    return result
