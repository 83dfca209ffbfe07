"""The checks, mutations and results of atomic batches, and entries."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from . import codec
from .codec import Key, Value, encode_key, encode_value

#: ``ttl``, ``expires_at``, ``ttl_ms`` and ``expires_at_ms``.
_Expiry = tuple[float | None, int | None, int | None, int | None]


class SnapshotTs(int):
    """The ``commit_ts`` of a watch's initial value. Programs unpack a change, so its tuple cannot have another item."""

    #: When the value was committed.
    value_ts: int


def value_ts_of(commit_ts: int) -> int:
    """Returns when the value of the entry or change with this ``commit_ts`` was committed."""
    return commit_ts.value_ts if isinstance(commit_ts, SnapshotTs) else commit_ts


class _EntryFields(NamedTuple):
    key: bytes
    value: bytes
    #: When the value was committed. It is 0 for a transaction's own write.
    commit_ts: int
    #: When the value expires, in seconds since the Unix epoch, rounded up.
    expires_at: int | None


class Entry(_EntryFields):
    """A key with its value and the value's metadata."""

    #: The expiry in milliseconds. It is not an item of the tuple. In the entry of a failed check, it is rounded up too.
    expires_at_ms: int | None = None


@dataclass(frozen=True)
class Check:
    """A condition on one key, for :meth:`Database.apply` and :meth:`TxnClient.apply`. An expired key is absent."""

    #: The kind, the key, the value and the commit timestamp.
    _fields: tuple[int, bytes, bytes, int]

    @staticmethod
    def exists(key: Key) -> Check:
        """The key has a value."""
        return Check((0, encode_key(key), b"", 0))

    @staticmethod
    def absent(key: Key) -> Check:
        """The key has no value."""
        return Check((1, encode_key(key), b"", 0))

    @staticmethod
    def value(key: Key, value: Value) -> Check:
        """The key has this value."""
        return Check((2, encode_key(key), encode_value(value), 0))

    @staticmethod
    def commit_ts(key: Key, commit_ts: int) -> Check:
        """The key exists, and has not been written since the :class:`Entry` or :class:`Change` with this commit timestamp."""
        return Check((3, encode_key(key), b"", value_ts_of(commit_ts)))

    @staticmethod
    def at_least(key: Key, bound: int) -> Check:
        """The key is a counter of at least ``bound``. An absent key counts as 0."""
        return Check((4, encode_key(key), b"%d" % operator.index(bound), 0))

    @staticmethod
    def at_most(key: Key, bound: int) -> Check:
        """The key is a counter of at most ``bound``. An absent key counts as 0."""
        return Check((5, encode_key(key), b"%d" % operator.index(bound), 0))


@dataclass(frozen=True)
class Mutation:
    """A change of one key, for :meth:`Database.apply` and :meth:`TxnClient.apply`.

    A counter is a signed 64-bit integer in decimal digits. If its key is absent, add, min and max store their operand.
    The TTLs and expiry times are those of :meth:`Transaction.put`. A counter takes them only when it is created.
    """

    #: The kind, the key, the value, the operand and the forms of the expiry.
    _fields: tuple[int, bytes, bytes, int, _Expiry]

    @staticmethod
    def put(
        key: Key,
        value: Value,
        *,
        ttl: float | None = None,
        expires_at: float | None = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
        keep_ttl: bool = False,
    ) -> Mutation:
        """Sets the key. With ``keep_ttl``, an existing key keeps its expiry, as a counter does."""
        expiry = _expiry(ttl, expires_at, ttl_ms, expires_at_ms)
        return Mutation((5 if keep_ttl else 0, encode_key(key), encode_value(value), 0, expiry))

    @staticmethod
    def delete(key: Key) -> Mutation:
        """Deletes the key if it exists."""
        return Mutation((1, encode_key(key), b"", 0, (None, None, None, None)))

    @staticmethod
    def add(
        key: Key,
        amount: int,
        *,
        ttl: float | None = None,
        expires_at: float | None = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
    ) -> Mutation:
        """Adds ``amount``, which may be negative, to a counter."""
        return Mutation((2, encode_key(key), b"", amount, _expiry(ttl, expires_at, ttl_ms, expires_at_ms)))

    @staticmethod
    def min(
        key: Key,
        limit: int,
        *,
        ttl: float | None = None,
        expires_at: float | None = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
    ) -> Mutation:
        """Lowers a counter to ``limit`` if it is greater."""
        return Mutation((3, encode_key(key), b"", limit, _expiry(ttl, expires_at, ttl_ms, expires_at_ms)))

    @staticmethod
    def max(
        key: Key,
        limit: int,
        *,
        ttl: float | None = None,
        expires_at: float | None = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
    ) -> Mutation:
        """Raises a counter to ``limit`` if it is less."""
        return Mutation((4, encode_key(key), b"", limit, _expiry(ttl, expires_at, ttl_ms, expires_at_ms)))

    def _with_exact_ttl(self) -> Mutation:
        kind, key, value, operand, (ttl, expires_at, ttl_ms, expires_at_ms) = self._fields
        if ttl is None or ttl_ms is not None:
            return self
        return Mutation((kind, key, value, operand, (None, expires_at, codec.ttl_ms(ttl), expires_at_ms)))


class Applied(NamedTuple):
    """The result of :meth:`TxnClient.apply`. It is true if the batch was committed."""

    committed: bool
    #: None if a check failed. Without mutations, it is the timestamp at which the checks held.
    commit_ts: int | None
    #: The new value for each add, min and max, in the order of the mutations.
    counters: list[int]
    #: The position of the first check that failed.
    failed_check: int | None
    #: What the key of that check held instead, or None if it was absent.
    current: Entry | None

    def __bool__(self) -> bool:
        return self.committed


def exact_batch(checks: Iterable[Check], mutations: Iterable[Mutation]) -> tuple[list[Check], list[Mutation]]:
    """Checks the arguments of a database's ``apply``, and converts their TTLs to milliseconds."""
    checks, mutations = list(checks), list(mutations)
    if not (all(isinstance(item, Check) for item in checks) and all(isinstance(item, Mutation) for item in mutations)):
        raise TypeError("apply() takes a list of checks, and then a list of mutations: make them with Check and Mutation")
    return checks, [mutation._with_exact_ttl() for mutation in mutations]


def _expiry(ttl: float | None, expires_at: float | None, ttl_ms: int | None, expires_at_ms: int | None) -> _Expiry:
    """Accepts fractions of a second, which the entries of a database have."""
    if not isinstance(expires_at, float):
        return ttl, expires_at, ttl_ms, expires_at_ms
    if expires_at_ms is not None:
        raise TypeError("a mutation has both expires_at and expires_at_ms: pass only one")
    return ttl, None, ttl_ms, codec.expires_at_ms(expires_at)
