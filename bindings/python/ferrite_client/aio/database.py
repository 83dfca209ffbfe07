""":func:`open`, and the :class:`Database` that it returns."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from datetime import timedelta
from typing import Any, Literal, Self, TypeVar, Unpack, cast, overload

from .. import _native, clients, codec
from ..batches import Check, Mutation, exact_batch
from ..calls import Call
from ..clients import ClientOptions, ReadFrom, TxnClient
from ..codec import Key, Value
from ..database import Endpoints, with_absolute_paths
from ..results import Applied, V, decode_applied, decode_value
from ..runs import Outcome, RunOptions
from .coroutines import Opening, opening
from .transaction import Transaction, run_attempts
from .views import Lock, Reader, StaleReader, Watch

T = TypeVar("T")


class Database(Reader[V]):
    """The transactional keys of a cluster or a keyspace. Each call is a transaction of its own.

    Tasks, threads and event loops can share a database. A forked process must open its own.
    """

    def __init__(self, native: _native.Txns, decode: Callable[[bytes], V], deadline: float | None = None) -> None:
        # A bound method would be a reference cycle, which keeps the connections of a forgotten database open.
        def handle() -> _native.Txns:
            return native if deadline is None else native.with_deadline(deadline)

        super().__init__(lambda: handle().snapshot(0, "leader"), decode)
        self._native = native
        self._handle = handle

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
        ttl_ms, expires_at_ms = codec.ttl_ms(ttl), codec.expires_at_ms(expires_at)
        await self._client().apply([], [Mutation.put(key, value, ttl_ms=ttl_ms, expires_at_ms=expires_at_ms, keep_ttl=keep_ttl)])

    async def delete(self, key: Key) -> None:
        """Deletes ``key`` if it exists."""
        await self._client().apply([], [Mutation.delete(key)])

    async def apply(self, checks: Iterable[Check], mutations: Iterable[Mutation]) -> Applied[V]:
        """Commits all ``mutations`` if all ``checks`` hold, atomically and at most once. A failed check is a result, not an error.
        The ``ttl`` of a mutation is exact."""
        return decode_applied(await self._client().apply(*exact_batch(checks, mutations)), self._decode)

    async def run(self, function: Callable[[Transaction[V]], Awaitable[T]], **options: Unpack[RunOptions]) -> T:
        """Awaits ``function`` in a transaction, commits it, and returns the function's result. It is serializable by default.

        After a conflict or a temporary failure, it calls the function again, so that should have no other effects. At most one
        attempt commits. An exception rolls the transaction back. After UndeterminedError or a cancellation, it may have
        committed."""
        return await run_attempts(await Call(self._handle().run(clients._run_options(options))), function, self._decode)

    @opening
    async def begin(self, *, serializable: bool = True, pessimistic: bool = False) -> Transaction[V]:
        """Runs an ``async with`` block in a transaction, which commits unless the block raises. A block cannot be repeated, so
        unlike :meth:`run`, this raises ConflictError. If you await this call instead, commit or roll back yourself."""
        options = clients._txn_options({"serializable": serializable, "pessimistic": pessimistic})
        return Transaction(await Call(self._handle().begin(options)), self._decode)

    def snapshot(self, ts: int | None = None, *, read_from: ReadFrom = "leader") -> Reader[V]:
        """Returns a view whose reads all see the moment of its first read, or the timestamp ``ts``."""
        snapshot = self._handle().snapshot(ts or 0, read_from)
        return Reader(lambda: snapshot, self._decode)

    def stale_snapshot(self, prefix: Key | None = None, *, start: Key | None = None, end: Key | None = None) -> StaleReader[V]:
        """Returns the latest view that a standby or a fenced cluster serves at its first read, or the present on a primary. It has
        the keys that :meth:`scan` would yield, and rejects reads of others."""
        return StaleReader(self._handle().stale_snapshot(*codec.encode_range(prefix, start, end)), self._decode)

    @opening
    async def watch(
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
        inner = await self._client().watch(*bounds, key=only, after=after, snapshot=snapshot, old_values=old_values, **options)
        return Watch(inner, codec.key_decoder(self._decode, prefix, key, start, end), self._decode)

    @opening
    async def lock(
        self, key: Key, *, ttl: float | timedelta = 10, wait: float | timedelta | None = None, value: Value = b""
    ) -> Lock:
        """Waits until the lock at ``key`` is free, and acquires it. It outlives a dead holder by up to ``ttl`` seconds. If it is
        still taken after ``wait`` seconds, this raises LockedError. Others can read ``value`` with :meth:`holder`."""
        ttl, wait = codec.seconds(ttl), None if wait is None else codec.seconds(wait)
        start = self._client().lock(codec.encode_key(key), ttl=ttl, wait=wait, value=codec.encode_value(value))
        return Lock(start, await start.__aenter__())

    async def holder(self, key: Key) -> V | None:
        """Returns the ``value`` of a lock's holder, or None if the lock is free."""
        return decode_value(await self._client().holder(codec.encode_key(key)), self._decode)

    async def outcome(self, token: str) -> Outcome:
        """Settles a write by the ``token`` of its UndeterminedError. Unless it is committed, this rolls it back permanently."""
        return await self._client().outcome(token)

    async def timestamp(self) -> int:
        """Returns a timestamp that is greater than all earlier ones."""
        return await self._client().timestamp()

    def metrics(self) -> str:
        """Returns the client's metrics in the Prometheus text format."""
        return self._native.metrics()

    def with_deadline(self, seconds: float) -> Database[V]:
        """Returns the same database with another deadline per call. Closing either closes both."""
        return Database(self._native, self._decode, seconds)

    def close(self) -> None:
        """Ends the watches and the waits for locks, as the end of an ``async with`` block does. Later calls raise ClosedError."""
        self._native.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def _client(self) -> TxnClient:
        """Converts the arguments and results of calls outside a transaction. The native handle decides how they behave."""
        return TxnClient(self._handle())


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
    addresses, options = with_absolute_paths(endpoints, options)
    connecting = _native.open_database(addresses, clients._client_options(cast(ClientOptions, options)))
    return Database(await Call(connecting), codec.decode_text if text else bytes)
