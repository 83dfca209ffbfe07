"""Clients, transactions and snapshots."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from types import TracebackType
from typing import Any, Literal, NamedTuple, Self, TypeVar, TypedDict, Unpack, overload

from . import _native as extension
from .batches import Applied, Check, Entry, Mutation
from .calls import Call, EntryScan, Scan
from .errors import ClosedError, FerriteError
from .leases import Lease, LeaseStart
from .runs import Outcome, Run, RunOptions
from .watch import Watch
from .writes import Activity, Commit, Tracked

T = TypeVar("T")
Pair = tuple[bytes, bytes]

#: For :meth:`TxnClient.snapshot`: reads the latest version of each key, which is not consistent across keys.
LATEST = 2**64 - 1

#: Selects the replicas that serve a snapshot's reads. ``replica`` (follower read) is as fresh as ``leader``, but adds a round
#: trip to the leader. ``stale`` reads any replica up to its resolved timestamp, for snapshots a few seconds old.
ReadFrom = Literal["leader", "replica", "stale"]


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


def _options(options: dict[str, Any]) -> str:
    """Options as text: the library knows their names, and tells faults."""

    def text(value: Any) -> str:
        if isinstance(value, bool):
            return "true" if value else "false"
        if isinstance(value, float):
            return f"{round(value * 1000)}ms"
        return str(value)

    given = {name: value for name, value in options.items() if value is not None}
    return ",".join(f"{name.replace('_', '-')}={text(value)}" for name, value in given.items())


class ClientOptions(TypedDict, total=False):
    """Options of a client; missing or None values select the default."""

    #: Seconds that each call may take, 5 if not given.
    deadline: float | None
    #: A keyspace of API V2 by its name.
    keyspace: str | None
    #: A keyspace of API V2 by its id.
    keyspace_id: int | None
    batch_commands: bool | None
    connections: int | None
    retry_undetermined: bool | None
    answer_bytes_max: int | None
    #: The trusted CA for TLS: PEM text, or the path of a PEM file that is reloaded when it changes.
    ca: str | None
    #: The client certificate, in the same form as ``ca``.
    cert: str | None
    #: The client's private key, in the same form as ``ca``.
    key: str | None


def _client_options(options: ClientOptions) -> str:
    unknown = options.keys() - ClientOptions.__annotations__.keys()
    if unknown:
        raise TypeError(f"connect() got an unexpected keyword argument {min(unknown)!r}")
    given: dict[str, Any] = {**options}
    if given.get("deadline") is not None:
        given["deadline"] = float(given["deadline"])
    return _options(given)


def _txn_options(options: Mapping[str, Any]) -> str:
    given = dict(options)
    if (deadline := given.get("deadline")) is not None:
        given["deadline"] = float(deadline)
    if (lock_wait := given.get("lock_wait")) is not None:
        given["lock_wait"] = float(lock_wait) if lock_wait > 0 else "no"
    return _options(given)


def _run_options(options: RunOptions) -> str:
    unknown = options.keys() - RunOptions.__annotations__.keys()
    if unknown:
        raise TypeError(f"run() got an unexpected keyword argument {min(unknown)!r}")
    return _txn_options(options)


def _bounds(method: str, start: bytes, end: bytes, prefix: bytes | None) -> tuple[bytes, bytes]:
    if prefix is None:
        return start, end
    if start or end:
        raise TypeError(f"{method}() takes either a range or a prefix")
    return prefix, extension.prefix_end(prefix)


def _first(entries: list[Entry]) -> Entry | None:
    return entries[0] if entries else None


def _encoded(text: str | bytes) -> bytes:
    return text.encode() if isinstance(text, str) else text


def _endpoints(endpoints: str | Iterable[str]) -> str:
    return endpoints if isinstance(endpoints, str) else ",".join(endpoints)


class _Reader:
    """Read operations shared by clients, snapshots and transactions."""

    _native: extension.Raw | extension.Snapshot | extension.Txn

    def _read(self, operation: extension.Operation, shape: Callable[[Any], T] | None = None) -> Call[T]:
        return Call(operation, shape)

    def get(self, key: bytes) -> Call[bytes | None]:
        """Value of ``key``, None if there is none."""
        return self._read(self._native.get(key))

    def batch_get(self, keys: Iterable[bytes]) -> Call[list[Pair]]:
        """Returns the pairs of those ``keys`` that exist, in key order."""
        return self._read(self._native.batch_get(list(keys)))

    def scan(
        self,
        start: bytes = b"",
        end: bytes = b"",
        *,
        prefix: bytes | None = None,
        limit: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Scan:
        """Scans the pairs with a ``prefix``, or from ``start`` inclusive to ``end`` exclusive (empty: no bound). It returns at
        most ``limit`` pairs (0: all)."""
        start, end = _bounds("scan", start, end, prefix)
        return Scan(self._native.scan(start, end, limit, reverse, keys_only), self._read)


class _Watchable:
    """The operations that both clients have: watching and closing."""

    _native: extension.Raw | extension.Txns

    def close(self) -> None:
        """Ends the client's watches and its waits for locks. Later calls on this object raise ClosedError. Other calls, leases,
        transactions and snapshots continue. The end of a ``with`` or ``async with`` block also closes the client."""
        self._native.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def watch(
        self,
        start: bytes = b"",
        end: bytes = b"",
        *,
        prefix: bytes | None = None,
        key: bytes | None = None,
        after: int | None = None,
        snapshot: bool = False,
        old_values: bool = False,
        progress_interval: float | None = None,
        buffer_bytes_max: int | None = None,
        split_transactions: bool = False,
        skip_erased: bool = False,
        name: str | None = None,
    ) -> Call[Watch]:
        """Watches a ``key``, a ``prefix``, or the keys from ``start`` inclusive to ``end`` exclusive (empty: no bound).

        It delivers the changes ``after`` a checkpoint, or from now on. ``snapshot`` first delivers the values at that time.
        After ``progress_interval`` seconds without a change (default 5), an empty batch reports a newer checkpoint. A transaction
        that exceeds ``buffer_bytes_max`` (default 64 MiB) is an error, unless ``split_transactions`` is set. So is a range
        deletion that has erased changes which the watch had not received, unless ``skip_erased`` is set. ``name`` appears on
        the dashboard. Raw keys need ``ferrite ctl feed enable`` first."""
        if (prefix is not None) + (key is not None) + bool(start or end) > 1:
            raise TypeError("watch() takes only one of a range, a prefix and a key")
        options: dict[str, Any] = {
            "match": "key" if key is not None else "prefix" if prefix is not None else "range",
            "after": after,
            "snapshot": snapshot,
            "old_values": old_values,
            "progress_interval": None if progress_interval is None else float(progress_interval),
            "buffer_bytes_max": buffer_bytes_max,
            "split_transactions": split_transactions,
            "skip_erased": skip_erased,
            "name": name,
        }
        return Call(self._native.watch(key or prefix or start, end, _options(options)), Watch)


class Snapshot(_Reader):
    """A read-only view of the data committed at or before a timestamp."""

    _native: extension.Snapshot

    def __init__(self, native: extension.Snapshot) -> None:
        self._native = native

    def get_entry(self, key: bytes) -> Call[Entry | None]:
        """Like :meth:`get`, with the commit timestamp and the expiry."""
        return Call(self._native.get_entry(key), _first)

    def batch_get_entries(self, keys: Iterable[bytes]) -> Call[list[Entry]]:
        """Like :meth:`batch_get`, with commit timestamps and expiries."""
        return Call(self._native.batch_get_entries(list(keys)))

    def scan_entries(
        self,
        start: bytes = b"",
        end: bytes = b"",
        *,
        prefix: bytes | None = None,
        limit: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> EntryScan:
        """Like :meth:`scan`, with commit timestamps and expiries."""
        start, end = _bounds("scan_entries", start, end, prefix)
        return EntryScan(self._native.scan_entries(start, end, limit, reverse, keys_only), self._read)


class Transaction(_Reader):
    """A transaction: see :meth:`TxnClient.run` and :meth:`TxnClient.begin`. An unfinished transaction is rolled back when
    it is garbage collected.

    In a pessimistic transaction, use :meth:`get_for_update` to read keys that you will write. Until the key is locked,
    :meth:`get` returns its value at the start timestamp, and a newer value causes no conflict.
    """

    _native: extension.Txn

    def __init__(self, native: extension.Txn) -> None:
        self._native = native
        self._given_up = False
        self._activity = Activity(native)

    def _read(self, operation: extension.Operation, shape: Callable[[Any], T] | None = None) -> Call[T]:
        return Tracked(operation, self._activity, shape, is_read=True)

    def _commit_block(self) -> Call[int | None]:
        return Commit(self._native.commit(), self._activity, has_returned=True)

    def start_ts(self) -> Call[int]:
        """Returns the start timestamp. Gets it from PD if nothing was read or locked yet."""
        return Tracked(self._native.start_ts(), self._activity)

    def get_entry(self, key: bytes) -> Call[Entry | None]:
        """Like :meth:`get`, with the commit timestamp and the expiry."""
        return self._read(self._native.get_entry(key), _first)

    def get_for_update(self, key: bytes) -> Call[bytes | None]:
        """Locks ``key`` and reads it. A pessimistic transaction reads the latest value."""
        return self._read(self._native.get_for_update(key))

    def batch_get_for_update(self, keys: Iterable[bytes]) -> Call[list[Pair]]:
        """Locks keys and returns the pairs that exist."""
        return self._read(self._native.batch_get_for_update(list(keys)))

    def put(
        self,
        key: bytes,
        value: bytes,
        *,
        ttl: float | None = None,
        expires_at: int | None = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
        keep_ttl: bool = False,
    ) -> Call[None]:
        """Sets ``key``. A pessimistic transaction locks it now, as with all writes.

        The value expires ``ttl`` seconds after the commit, rounded up to a whole second of the clock, or at ``expires_at`` in
        seconds since the Unix epoch. ``ttl_ms`` and ``expires_at_ms`` are exact. ``keep_ttl`` reads the key and keeps its expiry.
        Without any of these, the key becomes permanent."""
        return Tracked(self._native.put(key, value, (ttl, expires_at, ttl_ms, expires_at_ms), keep_ttl), self._activity)

    def batch_put(self, pairs: Iterable[Pair]) -> Call[None]:
        """Sets all pairs."""
        return Tracked(self._native.batch_put(list(pairs)), self._activity)

    def insert(self, key: bytes, value: bytes) -> Call[None]:
        """Sets ``key``, which must not exist. Otherwise this call, or an optimistic transaction's commit, raises ExistsError."""
        return Tracked(self._native.insert(key, value), self._activity)

    def delete(self, key: bytes) -> Call[None]:
        """Deletes ``key`` if it exists."""
        return Tracked(self._native.delete(key), self._activity)

    def delete_range(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> Call[int]:
        """Deletes the keys that the transaction sees with a ``prefix``, or from ``start`` inclusive to ``end`` exclusive (empty:
        no bound). Returns their number. They are ordinary deletes, so older snapshots keep the values."""
        if prefix is None and (start is None or end is None):
            raise TypeError("delete_range() needs a start and an end, or a prefix")
        return Tracked(self._native.delete_range(*_bounds("delete_range", start or b"", end or b"", prefix)), self._activity)

    def lock_keys(self, keys: Iterable[bytes]) -> Call[None]:
        """Locks ``keys`` against writes by other transactions, without changing them."""
        return Tracked(self._native.lock_keys(list(keys)), self._activity)

    def guard(self, lease: Lease) -> Call[None]:
        """Lets the transaction commit only while ``lease`` is held. Otherwise the commit raises LeaseLostError."""
        return Tracked(self._native.guard(lease._native), self._activity)

    def savepoint(self) -> Call[int]:
        """Creates a savepoint."""
        return Tracked(self._native.savepoint(), self._activity)

    def rollback_to(self, savepoint: int) -> Call[None]:
        """Undoes the writes since a savepoint, including those that failed. Locks are kept."""
        return Tracked(self._native.rollback_to(savepoint), self._activity)

    def commit(self) -> Call[int | None]:
        """Commits and returns the commit timestamp, or None if there were no writes. A started commit continues if the call
        is cancelled, for example by ``asyncio.timeout``, and its outcome is then unknown.

        It fails if a write or lock was cancelled, timed out, was never awaited, or failed in a task whose exception was not
        retrieved. It also fails if a task that was not awaited still uses the transaction."""
        return Commit(self._native.commit(), self._activity, has_returned=False)

    def rollback(self) -> Call[None]:
        """Discards the writes and releases the locks."""
        # A block whose rollback was forgotten must not commit at its end.
        self._given_up = True
        self._activity.rejections.clear()
        return Call(self._native.rollback())


class TransactionStart(Call[Transaction]):
    """A call that begins a transaction: await it, wait for it, or use it in ``async with`` or ``with``, which commit at the
    end of the block and roll back if it raises. A timeout around the block may cancel that commit: see
    :meth:`Transaction.commit`."""

    __slots__ = ("_transaction",)

    def __init__(self, operation: extension.Operation) -> None:
        super().__init__(operation, Transaction)

    async def __aenter__(self) -> Transaction:
        self._transaction = await self
        return self._transaction

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None and not self._transaction._given_up:
            # The block may have ended it itself.
            try:
                with contextlib.suppress(ClosedError):
                    await self._transaction._commit_block()
            except asyncio.CancelledError:
                # Of a commit that has begun this changes nothing.
                await self._give_up()
                raise
        else:
            await self._give_up()

    async def _give_up(self) -> None:
        # What the block raised says more than that its locks must run out.
        with contextlib.suppress(FerriteError):
            await self._transaction.rollback()

    def __enter__(self) -> Transaction:
        self._transaction = self.wait()
        return self._transaction

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None and not self._transaction._given_up:
            with contextlib.suppress(ClosedError):
                self._transaction._commit_block().wait()
        else:
            with contextlib.suppress(FerriteError):
                self._transaction.rollback().wait()

    def __await__(self) -> Generator[Any, None, Transaction]:
        return super().__await__()


class TxnClient(_Watchable):
    """A client for transactions; may be used from any thread and any event loop."""

    _native: extension.Txns

    def __init__(self, native: extension.Txns) -> None:
        self._native = native

    @staticmethod
    def connect(endpoints: str | Iterable[str], **options: Unpack[ClientOptions]) -> Call[TxnClient]:
        """Connects through any of the placement driver's endpoints; see :class:`ClientOptions`."""
        return Call(extension.connect_txns(_endpoints(endpoints), _client_options(options)), TxnClient)

    def with_deadline(self, seconds: float) -> TxnClient:
        """Returns a handle to the same client with a different deadline per call, also in its transactions."""
        return TxnClient(self._native.with_deadline(seconds))

    def metrics(self) -> str:
        """Returns the client's metrics in the Prometheus text format."""
        return self._native.metrics()

    def begin(
        self,
        *,
        pessimistic: bool | None = None,
        serializable: bool | None = None,
        lock_wait: float | None = None,
        async_commit: bool | None = None,
        one_phase: bool | None = None,
        causal: bool | None = None,
        deadline: float | None = None,
    ) -> TransactionStart:
        """Creates a transaction. It begins with its first read, lock or commit. A ``pessimistic`` one locks keys when they
        are written or read for update, and must use ``get_for_update`` to read keys that it will write. ``lock_wait`` is the
        lock wait timeout in seconds: 0 fails immediately, and None waits until the deadline. ``deadline`` is the timeout of
        each call in seconds. A ``serializable`` one commits only if all that it has read is unchanged."""
        options: dict[str, Any] = {
            "pessimistic": pessimistic,
            "serializable": serializable,
            "async_commit": async_commit,
            "one_phase": one_phase,
            "causal": causal,
            "deadline": deadline,
            "lock_wait": lock_wait,
        }
        return TransactionStart(self._native.begin(_txn_options(options)))

    @overload
    def run(self, function: Callable[[Transaction], Awaitable[T]], **options: Unpack[RunOptions]) -> Call[T]: ...

    @overload
    def run(self, function: Callable[[Transaction], T], **options: Unpack[RunOptions]) -> Call[T]: ...

    def run(self, function: Callable[[Transaction], Any], **options: Unpack[RunOptions]) -> Call[Any]:
        """Calls ``function`` in a transaction, commits it, and returns the function's result. Await the run of an async
        function, and wait for that of a blocking one.

        After a conflict or a temporary failure, it calls the function again in a new transaction. At most one of them commits.
        The function should have no other effects, and must not commit or roll back. Its exception rolls the transaction back,
        and is raised unless one of the transaction's calls had a retryable error. Only after UndeterminedError or a
        cancellation may the run have committed."""
        return Run(self._native.run(_run_options(options)), function, Transaction)

    def apply(self, checks: Iterable[Check], mutations: Iterable[Mutation]) -> Call[Applied]:
        """Commits all ``mutations`` if all ``checks`` hold, atomically and at most once. The checks see the state before the
        mutations. A key can have one mutation. A failed check is a result, and a counter that overflows or is not numeric
        raises RefusedError."""
        operation = self._native.apply([check._fields for check in checks], [mutation._fields for mutation in mutations])
        return Call(operation, Applied._make)

    def lock(self, key: str | bytes, *, ttl: float = 10, wait: float | None = None, value: str | bytes = b"") -> LeaseStart:
        """Waits until the lock at ``key`` is free, and acquires it. It outlives a dead holder by up to ``ttl`` seconds. If it is
        still taken after ``wait`` seconds, this raises LockedError. Others can read ``value`` with :meth:`holder`."""
        options = _options({"ttl": float(ttl), "wait": None if wait is None else float(wait)})
        return LeaseStart(self._native.lock(_encoded(key), _encoded(value), options))

    def holder(self, key: str | bytes) -> Call[bytes | None]:
        """Returns the ``value`` of a lock's holder, or None if the lock is free."""
        return Call(self._native.holder(_encoded(key)))

    def outcome(self, token: str) -> Call[Outcome]:
        """Settles a commit or batch by the ``token`` of its UndeterminedError. Unless it is already committed, this rolls it
        back permanently. It is safe to repeat."""
        return Call(self._native.outcome(token), Outcome._make)

    def timestamp(self) -> Call[int]:
        """Gets a timestamp from PD that is greater than all earlier ones."""
        return Call(self._native.timestamp())

    def snapshot(self, ts: int | None = None, *, read_from: ReadFrom = "leader") -> Snapshot:
        """Creates a snapshot at ``ts``, a timestamp from :meth:`timestamp`. By default, the first read gets the timestamp."""
        return Snapshot(self._native.snapshot(ts or 0, read_from))

    def gc(self, safe_point: int) -> Call[int]:
        """Resolves old locks and advances the GC safe point. Returns the resulting safe point."""
        return Call(self._native.gc(safe_point))

    def resolve_locks(self, start: bytes, end: bytes, ts: int) -> Call[int]:
        """Resolves the range's locks of transactions that started at or before ``ts``. Returns the number of locks."""
        return Call(self._native.resolve_locks(start, end, ts))


class RawClient(_Reader, _Watchable):
    """A raw (non-transactional) client; may be used from any thread and any event loop. A scan of it is not a snapshot."""

    _native: extension.Raw

    def __init__(self, native: extension.Raw) -> None:
        self._native = native

    @staticmethod
    def connect(endpoints: str | Iterable[str], **options: Unpack[ClientOptions]) -> Call[RawClient]:
        """Connects through any of the placement driver's endpoints; see :class:`ClientOptions`."""
        return Call(extension.connect_raw(_endpoints(endpoints), _client_options(options)), RawClient)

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
