"""The reads of a :class:`Database`, its snapshots and its transactions."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Generic, Self, TypeVar, cast

from .. import _native, codec
from ..calls import Call, Pages
from ..codec import Key
from ..results import (
    Entry,
    EntryFields,
    V,
    decode_entries,
    decode_entry,
    decode_value,
    decode_values,
)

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
        entries: list[EntryFields] = await Call(self._source().get_entry(codec.encode_key(key)))
        return decode_entry(entries[0], self._decode) if entries else None

    @tracked()
    async def get_many(self, keys: Iterable[Key]) -> list[V | None]:
        """Returns the values of ``keys`` at one moment, in the same order."""
        encoded = codec.encode_keys(keys)
        return decode_values(encoded, await Call(self._source().batch_get(encoded)), self._decode)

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
        native = self._source().scan(*codec.encode_range(prefix, start, end), codec.encode_limit(limit), reverse, keys_only)
        return Scan(self, Pages(native), codec.key_decoder(self._decode, prefix, start, end), lambda pair: self._decode(pair[1]))

    @tracked()
    async def _next_page(self, pages: Pages[Any]) -> list[Any]:
        return await pages.page()

    def _track(self, create: Callable[[], Coroutine[Any, Any, T]], is_write: bool) -> Coroutine[Any, Any, T]:
        """Creates a call. A transaction also counts it."""
        return create()


class Snapshot(Reader[V]):
    """The reads of a database and of its snapshots."""

    _source: Callable[[], _native.Snapshot]

    async def get_entries(self, keys: Iterable[Key]) -> list[Entry[V] | None]:
        """Like :meth:`get_many`, with commit timestamps and expiries."""
        encoded = codec.encode_keys(keys)
        return decode_entries(encoded, await Call(self._source().batch_get_entries(encoded)), self._decode)

    def scan_entries(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Scan[Entry[V]]:
        """Like :meth:`scan`, with an entry in place of each value."""
        native = self._source().scan_entries(*codec.encode_range(prefix, start, end), codec.encode_limit(limit), reverse, False)
        decode_key = codec.key_decoder(self._decode, prefix, start, end)
        return Scan(self, Pages(native), decode_key, lambda fields: cast(Entry[V], decode_entry(fields, self._decode)))


class StaleReader(Snapshot[V]):
    """The view of :meth:`Database.stale_snapshot`."""

    async def stale_time(self) -> float | None:
        """Returns when the primary had this state in seconds since the Unix epoch, or None on a primary. It counts as a read."""
        time_ms: int | None = await Call(self._source().stale_time())
        return None if time_ms is None else time_ms / 1000


class Scan[T]:
    """The pairs of a range: ``async for key, value in scan``. A second loop continues where the first one stopped or failed."""

    def __init__(
        self, reader: Reader[Any], pages: Pages[Any], decode_key: Callable[[bytes], Any], decode: Callable[[Any], T]
    ) -> None:
        self._reader = reader
        self._pages = pages
        self._decode_key = decode_key
        self._decode = decode
        self._items: deque[Any] = deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[Any, T]:
        if not self._items:
            self._items.extend(await self._reader._next_page(self._pages))
        if not self._items:
            raise StopAsyncIteration
        # An item that cannot be decoded stays, so that a second loop cannot skip it.
        pair = self._decode_key(self._items[0][0]), self._decode(self._items[0])
        self._items.popleft()
        return pair
