"""The checks and mutations of atomic batches."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from .codec import Key, Value, encode_expiry, encode_key, encode_value


@dataclass(frozen=True)
class Check:
    """A condition on one key, for :meth:`Database.apply`. An expired key is absent."""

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
        return Check((3, encode_key(key), b"", commit_ts))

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
    """A change of one key, for :meth:`Database.apply`.

    A counter is a signed 64-bit integer in decimal digits. If its key is absent, add, min and max store their operand.
    The TTLs and expiry times are those of :meth:`Database.put`. A counter takes them only when it is created.
    """

    #: The kind, the key, the value, the operand and the expiry.
    _fields: tuple[int, bytes, bytes, int, tuple[int, int]]

    @staticmethod
    def put(
        key: Key, value: Value, *, ttl: float | timedelta | None = None, expires_at: float | None = None, keep_ttl: bool = False
    ) -> Mutation:
        """Sets the key. With ``keep_ttl``, an existing key keeps its expiry, as a counter does."""
        return Mutation((5 if keep_ttl else 0, encode_key(key), encode_value(value), 0, encode_expiry(ttl, expires_at)))

    @staticmethod
    def delete(key: Key) -> Mutation:
        """Deletes the key if it exists."""
        return Mutation((1, encode_key(key), b"", 0, encode_expiry(None, None)))

    @staticmethod
    def add(key: Key, amount: int, *, ttl: float | timedelta | None = None, expires_at: float | None = None) -> Mutation:
        """Adds ``amount``, which may be negative, to a counter."""
        return Mutation((2, encode_key(key), b"", amount, encode_expiry(ttl, expires_at)))

    @staticmethod
    def min(key: Key, limit: int, *, ttl: float | timedelta | None = None, expires_at: float | None = None) -> Mutation:
        """Lowers a counter to ``limit`` if it is greater."""
        return Mutation((3, encode_key(key), b"", limit, encode_expiry(ttl, expires_at)))

    @staticmethod
    def max(key: Key, limit: int, *, ttl: float | timedelta | None = None, expires_at: float | None = None) -> Mutation:
        """Raises a counter to ``limit`` if it is less."""
        return Mutation((4, encode_key(key), b"", limit, encode_expiry(ttl, expires_at)))


def encode_batch(checks: Iterable[Check], mutations: Iterable[Mutation]) -> tuple[list[Any], list[Any]]:
    checks, mutations = list(checks), list(mutations)
    if not (all(isinstance(item, Check) for item in checks) and all(isinstance(item, Mutation) for item in mutations)):
        raise TypeError("apply() takes a list of checks, and then a list of mutations: make them with Check and Mutation")
    return [check._fields for check in checks], [mutation._fields for mutation in mutations]
