"""The snapshots, transactions, watches, locks and results of a :class:`Database`. Each wraps its awaitable counterpart."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from . import batches, clients, codec, forks, leases, watch
from .codec import Key, Value
from .errors import ClosedError, ConfigurationError

if TYPE_CHECKING:
    from typing_extensions import Self  # noqa: UP035 - Python 3.10 lacks it

#: The type of the values that are read: str with ``text=True``, and else bytes.
V = TypeVar("V", bound=str | bytes)


@dataclass(frozen=True)
class Entry(Generic[V]):
    """A value with its metadata."""

    value: V
    #: When the value was committed, for :meth:`Check.commit_ts`. It is 0 for a transaction's own write.
    commit_ts: int
    #: When the value expires, in seconds since the Unix epoch.
    expires_at: float | None


@dataclass(frozen=True)
class Applied(Generic[V]):
    """The result of :meth:`Database.apply`. It is true if the batch was committed."""

    committed: bool
    commit_ts: int | None
    #: The new value for each add, min and max, in the order of the mutations.
    counters: list[int]
    #: The position of the first check that failed.
    failed_check: int | None
    #: What the key of that check held instead, or None if it was absent. Its expiry is rounded up to a second.
    current: Entry[V] | None

    def __bool__(self) -> bool:
        return self.committed


@dataclass(frozen=True)
class Change(Generic[V]):
    """One change of a watched key or range."""

    #: ``delete_range`` deleted all keys from ``key`` up to ``end_key``. ``ingest`` wrote that range in bulk: read it again.
    kind: Literal["put", "delete", "delete_range", "ingest"]
    key: Any
    #: None for no bound, and for a single key.
    end_key: Any
    #: The new value of a put.
    value: V | None
    #: The previous value, if the watch has ``old_values`` and the key existed.
    old_value: V | None
    #: When the value was committed, for :meth:`Check.commit_ts`.
    commit_ts: int
    #: Identifies the transaction.
    start_ts: int
    #: When the value expires, in seconds since the Unix epoch.
    expires_at: float | None
    #: Whether this is the delete of a key that had expired.
    is_expiry: bool


@dataclass(frozen=True)
class ChangeBatch(Generic[V]):
    """Whole transactions in commit order. A batch without changes reports progress."""

    changes: list[Change[V]]
    #: Every change up to this timestamp has been delivered. Pass it as ``after`` to resume.
    checkpoint: int
    #: Whether these are initial values. The checkpoint is 0 in all such batches but the last.
    snapshot: bool


class Reader(Generic[V]):
    """The reads of a database, a snapshot and a transaction."""

    def __init__(self, source: Callable[[], clients.Snapshot | clients.Transaction], decode: Callable[[bytes], V]) -> None:
        self._source = source
        self._decode = decode

    def get(self, key: Key) -> V | None:
        """Returns the value of ``key``, or None if there is none."""
        return self._value(self._source().get(codec.encode_key(key)).wait())

    def get_entry(self, key: Key) -> Entry[V] | None:
        """Like :meth:`get`, with the commit timestamp and the expiry."""
        return self._entry(self._source().get_entry(codec.encode_key(key)).wait())

    def get_many(self, keys: Iterable[Key]) -> list[V | None]:
        """Returns the values of ``keys`` at one moment, in the same order."""
        if isinstance(keys, str | bytes | tuple):
            raise TypeError(f"get_many() takes a list of keys, but a {type(keys).__name__} is a single key")
        encoded = [codec.encode_key(key) for key in keys]
        found = dict(self._source().batch_get(encoded).wait())
        return [self._value(found.get(key)) for key in encoded]

    def scan(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Iterator[tuple[Any, V]]:
        """Yields the keys and values with a ``prefix``, from ``start`` inclusive to ``end`` exclusive, as they were at one moment.

        The prefix ``("user",)`` matches the longer tuples that begin with ``"user"``. The keys are tuples if an argument is one,
        and otherwise have the type of the values. A key that does not have that form is returned as bytes."""
        bounds = codec.encode_range(prefix, start, end)
        if limit is not None and limit < 0:
            raise ValueError(f"limit is {limit}: expected at least 0, or None for no limit")
        if limit == 0:
            return iter(())
        pairs = self._source().scan(*bounds, limit=limit or 0, reverse=reverse, keys_only=keys_only)
        decode_key = codec.key_decoder(self._decode, prefix, start, end)
        return ((decode_key(key), self._decode(value)) for key, value in pairs)

    def _value(self, value: bytes | None) -> V | None:
        return None if value is None else self._decode(value)

    def _entry(self, entry: batches.Entry | None) -> Entry[V] | None:
        return None if entry is None else Entry(self._decode(entry.value), entry.commit_ts, _seconds(entry.expires_at_ms))


class Transaction(Reader[V]):
    """A transaction of :meth:`Database.run` or :meth:`Database.begin`. Its reads see its own writes."""

    def __init__(self, txn: clients.Transaction, decode: Callable[[bytes], V]) -> None:
        super().__init__(lambda: txn, decode)
        self._txn = txn

    def get_for_update(self, key: Key) -> V | None:
        """Locks ``key`` and reads it. A pessimistic transaction reads the latest value."""
        return self._value(self._txn.get_for_update(codec.encode_key(key)).wait())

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
        ttl_ms, expires_at_ms = codec.ttl_ms(ttl), codec.expires_at_ms(expires_at)
        pair = codec.encode_key(key), codec.encode_value(value)
        self._txn.put(*pair, ttl_ms=ttl_ms, expires_at_ms=expires_at_ms, keep_ttl=keep_ttl).wait()

    def delete(self, key: Key) -> None:
        """Deletes ``key`` if it exists."""
        self._txn.delete(codec.encode_key(key)).wait()

    def delete_range(self, prefix: Key | None = None, *, start: Key | None = None, end: Key | None = None) -> int:
        """Deletes the keys that :meth:`scan` would yield, and returns their number."""
        if prefix is None and (start is None or end is None):
            raise TypeError("delete_range() needs a prefix, or a start and an end")
        return self._txn.delete_range(*codec.encode_range(prefix, start, end)).wait()

    def guard(self, lock: Lock) -> None:
        """Lets the transaction commit only while ``lock`` is held. Otherwise the commit raises LeaseLostError."""
        self._txn.guard(lock._own_lease()).wait()


class Watch(Generic[V]):
    """The changes of a range, without gaps or duplicates: ``for batch in watch``. The end of a ``with`` block closes it."""

    def __init__(self, inner: watch.Watch, decode_key: Callable[[bytes], Any], decode: Callable[[bytes], V]) -> None:
        self._inner = inner
        self._decode_key = decode_key
        self._decode = decode
        #: A batch that could not be decoded stays here, so that a second loop cannot skip it.
        self._received: watch.ChangeBatch | None = None
        #: The checkpoint of the last batch. Before the first, it is the start timestamp, or 0 if a snapshot comes first.
        self.checkpoint = inner.checkpoint

    def close(self) -> None:
        """Ends the watch and any loop over it, also in another thread."""
        self._inner.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ChangeBatch[V]:
        try:
            changes, checkpoint, snapshot = self._received = self._received or self._inner.next().wait()
        except ClosedError:
            raise StopIteration from None
        batch = ChangeBatch([self._change(change) for change in changes], checkpoint, snapshot)
        self._received, self.checkpoint = None, checkpoint
        return batch

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _change(self, change: watch.Change) -> Change[V]:
        return Change(
            kind=change.kind,
            key=self._decode_key(change.key),
            end_key=self._decode_key(change.end_key) if change.end_key else None,
            value=self._decode(change.value) if change.kind == "put" else None,
            old_value=None if change.old_value is None else self._decode(change.old_value),
            commit_ts=change.value_ts,
            start_ts=change.start_ts,
            expires_at=_seconds(change.expires_at_ms),
            is_expiry=change.is_expiry,
        )


class Lock:
    """A lock from :meth:`Database.lock`. A thread of the library renews it until it is released or lost.

    A process can pause at any moment, and so act after its lock has passed to another. Protect writes to the cluster with
    :meth:`guard` or :meth:`Transaction.guard`, and those to other systems with ``token``.

    The end of a ``with`` block releases it. If it was lost, and the block raised nothing, that raises LeaseLostError.
    """

    def __init__(self, start: leases.LeaseStart) -> None:
        self._start = start
        self._lease = start.__enter__()
        self._process = forks.this_process()
        #: The fencing token, which is greater than that of every earlier holder.
        self.token = self._lease.token

    @property
    def is_held(self) -> bool:
        """False once the lock was released or may be lost. True is only advice."""
        return self._lease.is_held

    def guard(self) -> batches.Check:
        """Returns a check for :meth:`Database.apply` that holds only while the lock is held."""
        return self._own_lease().guard()

    def lost(self) -> bool:
        """Waits until the lock is no longer held. Returns False if it was released instead of lost."""
        return self._lease.lost().wait()

    def release(self) -> bool:
        """Frees the lock. Returns False if it had been lost. After an error, the lock is free within its TTL."""
        return self._lease.release().wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._start.__exit__(kind)

    def _own_lease(self) -> leases.Lease:
        if self._process != forks.this_process():
            raise ConfigurationError("the lock was inherited through fork", "acquire it in the process that uses it", False, None)
        return self._lease


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000
