"""Converts a program's keys, values and times to what the cluster stores, and back."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any

from . import tuples
from ._native import prefix_end

#: Text is stored as UTF-8, and a tuple is packed by :mod:`ferrite_client.tuples`.
Key = bytes | bytearray | memoryview | str | tuple[Any, ...]
Value = bytes | bytearray | memoryview | str


def encode_key(key: Key) -> bytes:
    if isinstance(key, tuple):
        return tuples.pack(key)
    if not isinstance(key, Value):
        raise TypeError(f"a key must be str, bytes or a tuple, not {type(key).__name__}")
    return encode_value(key)


def encode_keys(keys: Iterable[Key]) -> list[bytes]:
    if isinstance(keys, str | bytes | tuple):
        raise TypeError(f"expected a list of keys, but a {type(keys).__name__} is a single key")
    return [encode_key(key) for key in keys]


def encode_pairs(pairs: Mapping[Any, Value] | Iterable[tuple[Key, Value]]) -> list[tuple[bytes, bytes]]:
    return [(encode_key(key), encode_value(value)) for key, value in (pairs.items() if isinstance(pairs, Mapping) else pairs)]


def encode_value(value: Value) -> bytes:
    if not isinstance(value, Value):
        raise TypeError(f"a value must be str or bytes, not {type(value).__name__}: convert it with str() or json.dumps()")
    return value.encode() if isinstance(value, str) else bytes(value)


def encode_range(prefix: Key | None, start: Key | None, end: Key | None) -> tuple[bytes, bytes]:
    """Returns the part of a prefix from ``start`` to ``end``. An empty end is unbounded."""
    if isinstance(prefix, tuple):
        low, high = tuples.range(prefix)
    else:
        low = b"" if prefix is None else encode_key(prefix)
        high = prefix_end(low)
    if start is not None:
        low = max(low, encode_key(start))
    if end is not None and (bound := encode_key(end)):
        high = min(high or bound, bound)
    return min(low, high or low), high


def encode_deleted_range(prefix: Key | None, start: Key | None, end: Key | None) -> tuple[bytes, bytes]:
    """Like :func:`encode_range`, but a forgotten argument does not select all keys."""
    if prefix is None and (start is None or end is None):
        raise TypeError("delete_range() needs a prefix, or a start and an end")
    return encode_range(prefix, start, end)


def encode_limit(limit: int | None) -> int:
    if limit is not None and limit < 0:
        raise ValueError(f"limit is {limit}: expected at least 0, or None for no limit")
    return 2**64 - 1 if limit is None else limit


def decode_text(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError as error:
        error.reason += "; to read binary values, open the database without text=True"
        raise


def key_decoder(decode_value: Callable[[bytes], object], *asked: Key | None) -> Callable[[bytes], Any]:
    """Returns the function that gives keys the form of a request: tuples if it ``asked`` with one, and else that of the values."""
    decode = tuples.unpack if any(isinstance(key, tuple) for key in asked) else decode_value

    def decode_key(key: bytes) -> object:
        try:
            return decode(key)
        except ValueError:
            # Bytes name the same key, so the program can still read or delete it.
            return key

    return decode_key


def seconds(duration: float | timedelta) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def encode_expiry(ttl: float | timedelta | None, expires_at: float | None, keep_ttl: bool = False) -> tuple[int, int]:
    """Returns the library's kind of expiry, and its milliseconds."""
    if (ttl is not None) + (expires_at is not None) + keep_ttl > 1:
        raise ValueError("a write has more than one of ttl, expires_at and keep_ttl: pass only one")
    if ttl is not None:
        return 1, _milliseconds("ttl", seconds(ttl), "seconds or a timedelta")
    if expires_at is not None:
        return 2, _milliseconds("expires_at", expires_at, "seconds since the Unix epoch")
    return 3 if keep_ttl else 0, 0


def _milliseconds(name: str, time: float, expected: str) -> int:
    if not hasattr(time, "__float__"):
        raise TypeError(f"{name} must be {expected}, not {type(time).__name__}")
    if not 0 < time < math.inf:
        raise ValueError(f"{name} is {time} seconds: expected a positive number, or None for no expiry")
    return max(1, round(time * 1000))
