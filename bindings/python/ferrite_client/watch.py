"""Watches, for blocking programs and for asyncio."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, Self

from . import _native, codec
from .calls import Call
from .codec import Key
from .errors import ClosedError
from .options import WatchOptions, as_text
from .results import ChangeBatch, V, decode_batch


class _Batches(Generic[V]):
    def __init__(self, native: _native.Watch, decode_key: Callable[[bytes], Any], decode: Callable[[bytes], V]) -> None:
        self._native = native
        self._decode_key = decode_key
        self._decode = decode
        #: The library repeats a batch until this count grows, so one that is cancelled or cannot be decoded is not skipped.
        self._received = 0
        #: Those of the last batch. Before the first, they are the start, or None and 0 if a snapshot comes first.
        self.checkpoint, self.checkpoint_ts = native.start()

    def next(self) -> Call[ChangeBatch[V]]:
        """Returns a call that waits for the next batch, without a deadline."""
        return Call(self._native.next(self._received), self._receive)

    def close(self) -> None:
        """Ends the watch and any loop over it, also in another thread or task."""
        self._native.close()

    def _receive(self, fields: tuple[Any, ...]) -> ChangeBatch[V]:
        batch = decode_batch(fields, self._decode_key, self._decode)
        self._received += 1
        self.checkpoint, self.checkpoint_ts = batch.checkpoint, batch.checkpoint_ts
        return batch


class Watch(_Batches[V]):
    """The changes of a range, without gaps or duplicates: ``for batch in watch``. The end of a ``with`` block closes it."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ChangeBatch[V]:
        try:
            return self.next().wait()
        except ClosedError:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AwaitedWatch(_Batches[V]):
    """The changes of a range, without gaps or duplicates: ``async for batch in watch``.

    Only one task may read at a time, and a cancelled read loses nothing. The end of an ``async with`` block closes the watch."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ChangeBatch[V]:
        try:
            return await self.next()
        except ClosedError:
            raise StopAsyncIteration from None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


def start_watch[W: _Batches[Any]](
    kind: type[W],
    client: _native.Raw | _native.Txns,
    decode: Callable[[bytes], Any],
    keys: tuple[Key | None, Key | None, Key | None, Key | None],
    options: WatchOptions,
) -> Call[W]:
    """``keys`` has the only key, the prefix, the start and the end."""
    key, *bounds = keys
    if key is None:
        start, end = codec.encode_range(*bounds)
    elif all(bound is None for bound in bounds):
        start, end = codec.encode_key(key), codec.encode_key(key) + b"\0"
    else:
        raise TypeError("watch() takes either a key, or a prefix and a range")
    decode_key = codec.key_decoder(decode, *keys)
    return Call(client.watch(start, end, as_text(options, WatchOptions)), lambda native: kind(native, decode_key, decode))
