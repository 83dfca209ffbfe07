"""The snapshots, transactions, watches and locks of a blocking :class:`Database`. Each wraps its awaitable counterpart."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from itertools import starmap
from typing import Any, Generic, Self

from . import _native, batches, clients, codec, forks, leases, watch
from .calls import Call
from .codec import Key, Value
from .errors import ClosedError
from .results import (
    Applied,
    Change,
    ChangeBatch,
    Entry,
    V,
    decode_batch,
    decode_entry,
    decode_value,
)

# Programs and pickles of 0.5.0 look for the results here.
__all__ = ["Applied", "Change", "ChangeBatch", "Entry", "Lock", "Reader", "StaleReader", "Transaction", "V", "Watch"]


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
        return decode_entry(self._source().get_entry(codec.encode_key(key)).wait(), self._decode)

    def get_many(self, keys: Iterable[Key]) -> list[V | None]:
        """Returns the values of ``keys`` at one moment, in the same order."""
        encoded = codec.encode_keys(keys)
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
        codec.check_limit(limit)
        if limit == 0:
            return iter(())
        pairs = self._source().scan(*bounds, limit=limit or 0, reverse=reverse, keys_only=keys_only)
        decode_key = codec.key_decoder(self._decode, prefix, start, end)
        # Unlike a generator, this continues after an error.
        return starmap(lambda key, value: (decode_key(key), self._decode(value)), pairs)

    def _value(self, value: bytes | None) -> V | None:
        return decode_value(value, self._decode)


class StaleReader(Reader[V]):
    """The view of :meth:`Database.stale_snapshot`."""

    def __init__(self, native: _native.Snapshot, decode: Callable[[bytes], V]) -> None:
        super().__init__(lambda: clients.Snapshot(native), decode)
        self._native = native

    def stale_time(self) -> float | None:
        """Returns when the primary had this state in seconds since the Unix epoch, or None on a primary. It counts as a read."""
        time_ms: int | None = Call(self._native.stale_time()).wait()
        return None if time_ms is None else time_ms / 1000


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
        return self._txn.delete_range(*codec.encode_deleted_range(prefix, start, end)).wait()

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
            self._received = self._received or self._inner.next().wait()
        except ClosedError:
            raise StopIteration from None
        batch = decode_batch(self._received, self._decode_key, self._decode)
        self._received, self.checkpoint = None, batch.checkpoint
        return batch

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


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
        forks.check_lock_owner(self._process)
        return self._lease
