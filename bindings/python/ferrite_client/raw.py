"""The client for raw keys, which have no transactions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Self, Unpack

from . import _native, codec
from .calls import Call, Scan
from .options import ClientOptions, Endpoints, WatchOptions, connection
from .watch import AwaitedWatch, Watch, start_watch

type Pair = tuple[bytes, bytes]


class Swap(NamedTuple):
    """Outcome of :meth:`RawClient.compare_and_swap`."""

    done: bool
    #: The previous value, whether or not the swap succeeded.
    previous: bytes | None


class Checksum(NamedTuple):
    """The checksum of the pairs in a range."""

    crc64_xor: int
    pairs: int
    bytes: int


class RawWatch(Watch[bytes], AwaitedWatch[bytes]):
    """The changes of raw keys: ``async for batch in watch``, or ``for`` in a blocking program."""


class RawClient:
    """A client for raw keys, for any thread and any event loop. Await its calls, or ``wait()`` for them."""

    def __init__(self, native: _native.Raw) -> None:
        self._native = native

    @staticmethod
    def connect(endpoints: Endpoints, **options: Unpack[ClientOptions]) -> Call[RawClient]:
        """Connects through the addresses of PD or of entry ports, or with the path of a profile."""
        return Call(_native.connect_raw(*connection(endpoints, options)), RawClient)

    def get(self, key: bytes) -> Call[bytes | None]:
        """Returns the value of ``key``, or None if there is none."""
        return Call(self._native.get(key))

    def batch_get(self, keys: Iterable[bytes]) -> Call[list[Pair]]:
        """Returns the pairs of those ``keys`` that exist, in key order."""
        return Call(self._native.batch_get(list(keys)))

    def scan(
        self,
        start: bytes = b"",
        end: bytes = b"",
        *,
        prefix: bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Scan:
        """Scans the pairs with a ``prefix``, or from ``start`` inclusive to ``end`` exclusive. It is not a snapshot."""
        return Scan(self._native.scan(*codec.encode_range(prefix, start, end), codec.encode_limit(limit), reverse, keys_only))

    def watch(
        self, start: bytes = b"", end: bytes = b"", *, prefix: bytes | None = None, key: bytes | None = None, **options: Unpack[WatchOptions]
    ) -> Call[RawWatch]:
        """Watches one ``key``, or the keys that :meth:`scan` would yield. They need ``ferrite ctl feed enable`` first."""
        return start_watch(RawWatch, self._native, bytes, (key, prefix, start or None, end or None), options)

    def with_deadline(self, seconds: float) -> RawClient:
        """Returns a handle to the same client with a different deadline per call."""
        return RawClient(self._native.with_deadline(seconds))

    def with_replica_reads(self) -> RawClient:
        """Returns a handle to the same client that spreads gets and scans over all replicas. These follower reads are as
        fresh as leader reads, but add a round trip to the leader."""
        return RawClient(self._native.with_replica_reads())

    def metrics(self) -> str:
        """Returns the client's metrics in the Prometheus text format."""
        return self._native.metrics()

    def put(self, key: bytes, value: bytes, *, ttl: float | None = None) -> Call[None]:
        """Sets ``key``. ``ttl`` is rounded up to whole seconds. Without it, the key does not expire."""
        return Call(self._native.put(key, value, ttl))

    def delete(self, key: bytes) -> Call[None]:
        """Deletes ``key`` if it exists."""
        return Call(self._native.delete(key))

    def batch_put(self, pairs: Iterable[Pair], *, ttl: float | None = None) -> Call[None]:
        """Sets all pairs. The batch is not atomic."""
        return Call(self._native.batch_put(list(pairs), ttl))

    def batch_delete(self, keys: Iterable[bytes]) -> Call[None]:
        """Deletes the given ``keys``."""
        return Call(self._native.batch_delete(list(keys)))

    def delete_range(self, start: bytes, end: bytes) -> Call[None]:
        """Deletes all keys from ``start`` inclusive to ``end`` exclusive (empty: no bound)."""
        return Call(self._native.delete_range(start, end))

    def compare_and_swap(self, key: bytes, expected: bytes | None, new: bytes | None) -> Call[Swap]:
        """Sets ``key`` to ``new`` (None removes it) if its value is ``expected`` (None: if it does not exist). It is never
        retried after an unknown outcome."""
        return Call(self._native.compare_and_swap(key, expected, new), Swap._make)

    def ttl(self, key: bytes) -> Call[float | None]:
        """Returns the remaining TTL in seconds: ``math.inf`` if ``key`` does not expire, None if it does not exist."""
        return Call(self._native.ttl(key))

    def checksum(self, start: bytes = b"", end: bytes = b"") -> Call[Checksum]:
        """The checksum of the pairs in a range."""
        return Call(self._native.checksum(start, end), Checksum._make)

    def close(self) -> None:
        """Ends the client's watches, as the end of a ``with`` block does. Later calls on this object raise ClosedError."""
        self._native.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
