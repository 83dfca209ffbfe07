"""The blocking API: :func:`open` returns a :class:`Database`. Import the other classes from here for type annotations."""

from __future__ import annotations

import contextlib
import inspect
import os
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from itertools import starmap
from typing import Any, Literal, Self, TypeVar, Unpack, overload

from . import codec
from .batches import Check, Mutation, exact_batch
from .clients import ClientOptions, ReadFrom, TxnClient
from .codec import Key, Value
from .forks import PerProcess
from .results import Applied, Change, ChangeBatch, Entry, V, decode_applied
from .runs import Outcome, RunOptions
from .views import Lock, Reader, StaleReader, Transaction, Watch

__all__ = ["Applied", "Change", "ChangeBatch", "Database", "Entry", "Lock", "Reader", "StaleReader", "Transaction", "Watch", "open"]

T = TypeVar("T")
Endpoints = str | os.PathLike[str] | Iterable[str]


class Database(Reader[V]):
    """The transactional keys of a cluster or a keyspace. Calls block, and each is a transaction of its own.

    Threads can share a database. A forked process connects again on its first call, but cannot use its parent's transactions,
    snapshots, scans, watches or locks.
    """

    def __init__(self, clients: PerProcess, decode: Callable[[bytes], V], deadline: float | None = None) -> None:
        # A bound method would be a reference cycle, which keeps the connections of a forgotten database open.
        def client() -> TxnClient:
            return clients.get() if deadline is None else clients.get().with_deadline(deadline)

        super().__init__(lambda: client().snapshot(), decode)
        self._clients = clients
        self._client = client

    def put(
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
        ttl_ms, expires_at_ms = codec.ttl_ms(ttl), codec.expires_at_ms(expires_at)
        self.apply([], [Mutation.put(key, value, ttl_ms=ttl_ms, expires_at_ms=expires_at_ms, keep_ttl=keep_ttl)])

    def delete(self, key: Key) -> None:
        """Deletes ``key`` if it exists."""
        self.apply([], [Mutation.delete(key)])

    def apply(self, checks: Iterable[Check], mutations: Iterable[Mutation]) -> Applied[V]:
        """Commits all ``mutations`` if all ``checks`` hold, atomically and at most once. A failed check is a result, not an error.
        The ``ttl`` of a mutation is exact."""
        return decode_applied(self._client().apply(*exact_batch(checks, mutations)).wait(), self._decode)

    def run(self, function: Callable[[Transaction[V]], T], **options: Unpack[RunOptions]) -> T:
        """Calls ``function`` in a transaction, commits it, and returns the function's result. It is serializable by default.

        After a conflict or a temporary failure, it calls the function again, so that should have no other effects. At most one
        attempt commits. An exception rolls the transaction back. After UndeterminedError, it may have committed."""
        if options.get("serializable") is None:
            options["serializable"] = True
        return self._client().run(lambda txn: _finished(function(Transaction(txn, self._decode))), **options).wait()

    @contextlib.contextmanager
    def begin(self, *, serializable: bool = True, pessimistic: bool = False) -> Iterator[Transaction[V]]:
        """Runs a ``with`` block in a transaction, which commits unless the block raises. A block cannot be repeated, so unlike
        :meth:`run`, this raises ConflictError."""
        with self._client().begin(serializable=serializable, pessimistic=pessimistic) as txn:
            yield Transaction(txn, self._decode)

    def snapshot(self, ts: int | None = None, *, read_from: ReadFrom = "leader") -> Reader[V]:
        """Returns a view whose reads all see the moment of its first read, or the timestamp ``ts``."""
        snapshot = self._client().snapshot(ts, read_from=read_from)
        return Reader(lambda: snapshot, self._decode)

    def stale_snapshot(self, prefix: Key | None = None, *, start: Key | None = None, end: Key | None = None) -> StaleReader[V]:
        """Returns the latest view that a standby or a fenced cluster serves at its first read, or the present on a primary. It has
        the keys that :meth:`scan` would yield, and rejects reads of others."""
        return StaleReader(self._client()._native.stale_snapshot(*codec.encode_range(prefix, start, end)), self._decode)

    def watch(
        self,
        prefix: Key | None = None,
        *,
        key: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        after: int | None = None,
        snapshot: bool = False,
        old_values: bool = False,
        **options: Any,
    ) -> Watch[V]:
        """Watches one ``key``, or the keys that :meth:`scan` would yield, from now on or ``after`` a checkpoint. ``snapshot`` first
        delivers the values at that time. The other ``options`` are those of :meth:`TxnClient.watch`."""
        bounds = codec.encode_range(prefix, start, end)
        only = None if key is None else codec.encode_key(key)
        inner = self._client().watch(*bounds, key=only, after=after, snapshot=snapshot, old_values=old_values, **options).wait()
        return Watch(inner, codec.key_decoder(self._decode, prefix, key, start, end), self._decode)

    def lock(self, key: Key, *, ttl: float | timedelta = 10, wait: float | timedelta | None = None, value: Value = b"") -> Lock:
        """Waits until the lock at ``key`` is free, and acquires it. It outlives a dead holder by up to ``ttl`` seconds. If it is
        still taken after ``wait`` seconds, this raises LockedError. Others can read ``value`` with :meth:`holder`."""
        ttl, wait = codec.seconds(ttl), None if wait is None else codec.seconds(wait)
        return Lock(self._client().lock(codec.encode_key(key), ttl=ttl, wait=wait, value=codec.encode_value(value)))

    def holder(self, key: Key) -> V | None:
        """Returns the ``value`` of a lock's holder, or None if the lock is free."""
        return self._value(self._client().holder(codec.encode_key(key)).wait())

    def outcome(self, token: str) -> Outcome:
        """Settles a write by the ``token`` of its UndeterminedError. Unless it is committed, this rolls it back permanently."""
        return self._client().outcome(token).wait()

    def timestamp(self) -> int:
        """Returns a timestamp that is greater than all earlier ones."""
        return self._client().timestamp().wait()

    def metrics(self) -> str:
        """Returns the metrics of this process's client in the Prometheus text format."""
        return self._client().metrics()

    def with_deadline(self, seconds: float) -> Database[V]:
        """Returns the same database with another deadline per call. Closing either closes both."""
        return Database(self._clients, self._decode, seconds)

    def close(self) -> None:
        """Ends this process's watches and waits for locks, as the end of a ``with`` block does. Later calls raise ClosedError."""
        self._clients.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@overload
def open(endpoints: Endpoints = ..., *, text: Literal[True], **options: Unpack[ClientOptions]) -> Database[str]: ...


@overload
def open(endpoints: Endpoints = ..., *, text: Literal[False] = ..., **options: Unpack[ClientOptions]) -> Database[bytes]: ...


@overload
def open(endpoints: Endpoints = ..., *, text: bool, **options: Unpack[ClientOptions]) -> Database[Any]: ...


def open(endpoints: Endpoints = "127.0.0.1:2379", *, text: bool = False, **options: Any) -> Database[Any]:
    """Connects through the addresses of PD or of entry ports, or with the path of a profile; see :class:`ClientOptions`.
    Values are returned as bytes, or with ``text`` as str."""
    addresses, options = with_absolute_paths(endpoints, options)
    clients = PerProcess(lambda: TxnClient.connect(addresses, **options).wait())
    return Database(clients, codec.decode_text if text else bytes)


def with_absolute_paths(endpoints: Endpoints, options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Resolves the paths in the arguments of ``open``. A daemon changes its directory before the client reads them again."""
    options = dict(options)
    addresses = os.fspath(endpoints) if isinstance(endpoints, str | os.PathLike) else ",".join(endpoints)
    if addresses.endswith(".profile"):
        addresses = os.path.abspath(addresses)
    for name in "ca", "cert", "key":
        # Anything but an existing file may be the text of a key, which the library must recognize to keep it out of errors.
        if (source := options.get(name)) and os.path.exists(source):
            options[name] = os.path.abspath(source)
    return addresses, options


def _finished(result: T) -> T:
    """Rejects the result of a transaction's function if its work would happen only after the commit, or never."""
    if inspect.isgenerator(result) or isinstance(result, starmap):
        raise TypeError("the function of run() returned a scan or a generator, which would run after the commit: return a list")
    if inspect.iscoroutine(result):
        result.close()
    if inspect.iscoroutine(result) or inspect.isasyncgen(result):
        raise TypeError("a Database cannot run an async function: remove `async`, or use ferrite_client.aio.open")
    return result
