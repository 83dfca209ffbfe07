"""The reads, scans, watches and locks of a :class:`Database`."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Generic, Self, TypeVar, cast

from .. import _native, batches, calls, codec, forks, leases, watch
from ..calls import Call
from ..codec import Key
from ..errors import ClosedError
from ..results import ChangeBatch, Entry, V, decode_batch, decode_entry, decode_value

T = TypeVar("T")
Method = TypeVar("Method", bound=Callable[..., Coroutine[Any, Any, Any]])


def tracked(*, is_write: bool = False) -> Callable[[Method], Method]:
    """Passes a method's coroutine to :meth:`Reader._track` as soon as the method is called, even if it is never awaited."""

    def decorate(method: Method) -> Method:
        @functools.wraps(method)
        def call(self: Reader[Any], *arguments: Any, **options: Any) -> Coroutine[Any, Any, Any]:
            return self._track(lambda: method(self, *arguments, **options), is_write)

        return cast(Method, call)

    return decorate


class Reader(Generic[V]):
    """The reads of a database, a snapshot and a transaction."""

    def __init__(self, source: Callable[[], _native.Snapshot | _native.Txn], decode: Callable[[bytes], V]) -> None:
        self._source = source
        self._decode = decode

    @tracked()
    async def get(self, key: Key) -> V | None:
        """Returns the value of ``key``, or None if there is none."""
        return decode_value(await Call(self._source().get(codec.encode_key(key))), self._decode)

    @tracked()
    async def get_entry(self, key: Key) -> Entry[V] | None:
        """Like :meth:`get`, with the commit timestamp and the expiry."""
        entries: list[batches.Entry] = await Call(self._source().get_entry(codec.encode_key(key)))
        return decode_entry(entries[0], self._decode) if entries else None

    @tracked()
    async def get_many(self, keys: Iterable[Key]) -> list[V | None]:
        """Returns the values of ``keys`` at one moment, in the same order."""
        encoded = codec.encode_keys(keys)
        found: dict[bytes, bytes] = await Call(self._source().batch_get(encoded), dict)
        return [decode_value(found.get(key), self._decode) for key in encoded]

    def scan(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Scan[V]:
        """Yields the keys and values with a ``prefix``, from ``start`` inclusive to ``end`` exclusive, as they were at one moment.

        The prefix ``("user",)`` matches the longer tuples that begin with ``"user"``. The keys are tuples if an argument is one,
        and otherwise have the type of the values. A key that does not have that form is returned as bytes."""
        bounds = codec.encode_range(prefix, start, end)
        codec.check_limit(limit)
        pages = None if limit == 0 else calls.Scan(self._source().scan(*bounds, limit or 0, reverse, keys_only), Call)
        return Scan(self, pages, codec.key_decoder(self._decode, prefix, start, end))

    @tracked()
    async def _next_page(self, pages: calls.Scan) -> list[tuple[bytes, bytes]]:
        return await pages.page()

    def _track(self, create: Callable[[], Coroutine[Any, Any, T]], is_write: bool) -> Coroutine[Any, Any, T]:
        """Creates a call. A transaction also counts it."""
        return create()


class StaleReader(Reader[V]):
    """The view of :meth:`Database.stale_snapshot`."""

    def __init__(self, native: _native.Snapshot, decode: Callable[[bytes], V]) -> None:
        super().__init__(lambda: native, decode)
        self._native = native

    async def stale_time(self) -> float | None:
        """Returns when the primary had this state in seconds since the Unix epoch, or None on a primary. It counts as a read."""
        time_ms: int | None = await Call(self._native.stale_time())
        return None if time_ms is None else time_ms / 1000


class Scan(Generic[V]):
    """The pairs of a range: ``async for key, value in scan``. A second loop continues where the first one stopped or timed out."""

    def __init__(self, reader: Reader[V], pages: calls.Scan | None, decode_key: Callable[[bytes], Any]) -> None:
        self._reader = reader
        self._pages = pages
        self._decode_key = decode_key
        self._pairs: deque[tuple[bytes, bytes]] = deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[Any, V]:
        if not self._pairs and self._pages is not None:
            self._pairs.extend(await self._reader._next_page(self._pages))
        if not self._pairs:
            raise StopAsyncIteration
        key, value = self._pairs.popleft()
        return self._decode_key(key), self._reader._decode(value)


class Watch(Generic[V]):
    """The changes of a range, without gaps or duplicates: ``async for batch in watch``.

    Only one task may read at a time, and a cancelled read loses nothing. The end of an ``async with`` block closes the watch."""

    def __init__(self, inner: watch.Watch, decode_key: Callable[[bytes], Any], decode: Callable[[bytes], V]) -> None:
        self._inner = inner
        self._decode_key = decode_key
        self._decode = decode
        #: A batch that could not be decoded stays here, so that a second loop cannot skip it.
        self._received: watch.ChangeBatch | None = None
        #: The checkpoint of the last batch. Before the first, it is the start timestamp, or 0 if a snapshot comes first.
        self.checkpoint = inner.checkpoint

    def close(self) -> None:
        """Ends the watch and any loop over it, also in another task."""
        self._inner.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ChangeBatch[V]:
        try:
            self._received = self._received or await self._inner.next()
        except ClosedError:
            raise StopAsyncIteration from None
        batch = decode_batch(self._received, self._decode_key, self._decode)
        self._received, self.checkpoint = None, batch.checkpoint
        return batch

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Lock:
    """A lock from :meth:`Database.lock`. A thread of the library renews it until it is released or lost.

    A process can pause at any moment, and so act after its lock has passed to another. Protect writes to the cluster with
    :meth:`guard` or :meth:`Transaction.guard`, and those to other systems with ``token``.

    The end of an ``async with`` block releases it. If it was lost, and the block raised nothing, that raises LeaseLostError.
    """

    def __init__(self, start: leases.LeaseStart, lease: leases.Lease) -> None:
        self._start = start
        self._lease = lease
        self._process = forks.this_process()
        #: The fencing token, which is greater than that of every earlier holder.
        self.token = lease.token

    @property
    def is_held(self) -> bool:
        """False once the lock was released or may be lost. True is only advice."""
        return self._lease.is_held

    def guard(self) -> batches.Check:
        """Returns a check for :meth:`Database.apply` that holds only while the lock is held."""
        return self._own_lease().guard()

    async def lost(self) -> bool:
        """Waits until the lock is no longer held. Returns False if it was released instead of lost."""
        return await self._lease.lost()

    async def release(self) -> bool:
        """Frees the lock. Returns False if it had been lost. After an error, the lock is free within its TTL."""
        return await self._lease.release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._start.__aexit__(kind)

    def _own_lease(self) -> leases.Lease:
        forks.check_lock_owner(self._process)
        return self._lease
