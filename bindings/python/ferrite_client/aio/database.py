""":func:`open`, and the :class:`Database` that it returns."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from datetime import timedelta
from typing import Any, Literal, Self, Unpack, overload

from .. import _native, codec
from ..batches import Check, Mutation, encode_batch
from ..calls import Call
from ..codec import Key, Value
from ..errors import CheckFailedError
from ..leases import AwaitedLock as Lock
from ..leases import acquire
from ..options import (
    ClientOptions,
    Endpoints,
    ReadFrom,
    RunOptions,
    TransactionOptions,
    WatchOptions,
    as_text,
    connection,
)
from ..results import (
    Applied,
    Entry,
    EntryFields,
    Outcome,
    V,
    decode_entry,
    decode_value,
)
from ..runs import start_run
from ..watch import AwaitedWatch as Watch
from ..watch import start_watch
from .coroutines import Opening, opening
from .transaction import Transaction, run_attempts
from .views import Snapshot, StaleReader


class Database(Snapshot[V]):
    """The transactional keys of a cluster or a keyspace. Each call is a transaction of its own.

    Tasks, threads and event loops can share a database. A forked process must open its own.
    """

    def __init__(self, native: _native.Txns, decode: Callable[[bytes], V]) -> None:
        super().__init__(lambda: native.snapshot(0, "leader"), decode)
        self._native = native

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: float | timedelta | None = None,
        expires_at: float | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Sets ``key``. The value expires ``ttl`` seconds after the commit, or at ``expires_at`` in seconds since the Unix epoch,
        to the millisecond. With ``keep_ttl``, an existing key keeps its expiry. Without any of these, it becomes permanent."""
        await self.apply([], [Mutation.put(key, value, ttl=ttl, expires_at=expires_at, keep_ttl=keep_ttl)])

    async def delete(self, key: Key) -> None:
        """Deletes ``key`` if it exists."""
        await self.apply([], [Mutation.delete(key)])

    async def apply(self, checks: Iterable[Check], mutations: Iterable[Mutation]) -> Applied[V]:
        """Commits all ``mutations`` if all ``checks`` hold, atomically and at most once. Otherwise it raises CheckFailedError, or
        LeaseLostError for the guard of a lock."""
        try:
            return Applied(*await Call(self._native.apply(*encode_batch(checks, mutations), False)))
        except CheckFailedError as error:
            if error.current is not None:
                error.current = Entry(self._decode(error.current.value), error.current.commit_ts, error.current.expires_at)
            raise

    async def try_apply(self, checks: Iterable[Check], mutations: Iterable[Mutation]) -> Applied[V]:
        """Like :meth:`apply`, but a failed check or guard is a false result."""
        fields: tuple[bool, int | None, list[int], int | None, EntryFields | None]
        fields = await Call(self._native.apply(*encode_batch(checks, mutations), True))
        return Applied(*fields[:4], decode_entry(fields[4], self._decode))

    async def run[T](self, function: Callable[[Transaction[V]], Awaitable[T]], **options: Unpack[RunOptions]) -> T:
        """Calls ``function`` in a transaction, commits it, and returns the function's result. It is serializable by default.

        After a conflict or a temporary failure, it calls the function again, so that should have no other effects. At most one
        attempt commits. An exception rolls the transaction back. After UndeterminedError or an interruption, it may have
        committed."""
        return await run_attempts(await start_run(self._native, options), function, self._decode)

    @opening
    async def begin(self, **options: Unpack[TransactionOptions]) -> Transaction[V]:
        """Begins a transaction. An ``async with`` block commits it unless the block raises, and otherwise you commit it yourself.
        Unlike :meth:`run`, it is not repeated, and so can raise ConflictError."""
        return Transaction(await Call(self._native.begin(as_text(options, TransactionOptions))), self._decode)

    def snapshot(self, ts: int | None = None, *, read_from: ReadFrom = "leader") -> Snapshot[V]:
        """Returns a view whose reads all see the moment of its first read, or the timestamp ``ts``."""
        snapshot = self._native.snapshot(ts or 0, read_from)
        return Snapshot(lambda: snapshot, self._decode)

    def stale_snapshot(self, prefix: Key | None = None, *, start: Key | None = None, end: Key | None = None) -> StaleReader[V]:
        """Returns the latest view that a standby or a fenced cluster serves at its first read, or the present on a primary. It has
        the keys that :meth:`scan` would yield, and rejects reads of others."""
        snapshot = self._native.stale_snapshot(*codec.encode_range(prefix, start, end))
        return StaleReader(lambda: snapshot, self._decode)

    @opening
    async def watch(
        self,
        prefix: Key | None = None,
        *,
        key: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        **options: Unpack[WatchOptions],
    ) -> Watch[V]:
        """Watches one ``key``, or the keys that :meth:`scan` would yield, from now on or ``after`` a checkpoint."""
        return await start_watch(Watch, self._native, self._decode, (key, prefix, start, end), options)

    @opening
    async def lock(self, key: Key, *, ttl: float | timedelta = 10, wait: float | timedelta | None = None, value: Value = b"") -> Lock:
        """Waits until the lock at ``key`` is free, and acquires it. It outlives a dead holder by up to ``ttl`` seconds. If it is
        still taken after ``wait`` seconds, this raises LockedError. Others can read ``value`` with :meth:`holder`."""
        return Lock(await Call(acquire(self._native, key, ttl, wait, value)))

    async def holder(self, key: Key) -> V | None:
        """Returns the ``value`` of a lock's holder, or None if the lock is free."""
        return decode_value(await Call(self._native.holder(codec.encode_key(key))), self._decode)

    async def outcome(self, token: str) -> Outcome:
        """Settles a write by the ``token`` of its UndeterminedError. Unless it is committed, this rolls it back permanently."""
        return Outcome(*await Call(self._native.outcome(token)))

    async def timestamp(self) -> int:
        """Returns a timestamp that is greater than all earlier ones."""
        return await Call(self._native.timestamp())

    def metrics(self) -> str:
        """Returns the client's metrics in the Prometheus text format."""
        return self._native.metrics()

    def with_deadline(self, seconds: float) -> Database[V]:
        """Returns the same database with another deadline per call. Closing that ends only its own watches."""
        return Database(self._native.with_deadline(seconds), self._decode)

    def close(self) -> None:
        """Ends the watches and the waits for locks, as the end of a block does. Later calls raise ClosedError."""
        self._native.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


@overload
def open(endpoints: Endpoints = ..., *, text: Literal[True], **options: Unpack[ClientOptions]) -> Opening[Database[str]]: ...


@overload
def open(
    endpoints: Endpoints = ..., *, text: Literal[False] = ..., **options: Unpack[ClientOptions]
) -> Opening[Database[bytes]]: ...


@overload
def open(endpoints: Endpoints = ..., *, text: bool, **options: Unpack[ClientOptions]) -> Opening[Database[Any]]: ...


@opening
async def open(endpoints: Endpoints = "127.0.0.1:2379", *, text: bool = False, **options: Any) -> Database[Any]:
    """Connects through the addresses of PD or of entry ports, or with the path of a profile; see :class:`ClientOptions`.
    Values are returned as bytes, or with ``text`` as str. Await this call, or use it in ``async with``."""
    return Database(await Call(_native.open_database(*connection(endpoints, options))), codec.decode_text if text else bytes)
