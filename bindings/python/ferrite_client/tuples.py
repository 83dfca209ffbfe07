"""Tuples as keys, in FoundationDB's encoding. Packed tuples sort by their elements, so ``("user", 9)`` precedes ``("user", 10)``.

An element is None, bytes, str, a tuple or list, int, :class:`Float32`, float, bool or UUID. Different types sort in that order.
"""

from __future__ import annotations

import re
import struct
from typing import Any
from uuid import UUID

__all__ = ["Float32", "pack", "range", "unpack"]

_NULL, _BYTES, _TEXT, _NESTED = 0x00, 0x01, 0x02, 0x05
_LONG_NEGATIVE, _ZERO, _LONG_POSITIVE = 0x0B, 0x14, 0x1D
_FLOAT, _DOUBLE, _FALSE, _TRUE, _UUID = 0x20, 0x21, 0x26, 0x27, 0x30
#: A zero byte that does not end its string or nested tuple.
_ESCAPED_ZERO = b"\x00\xff"
_TERMINATOR = re.compile(b"\x00(?!\xff)")
_DEPTH_MAX = 32


class Float32(float):
    """A float that is packed in single precision."""

    __slots__ = ()


def pack(elements: tuple[object, ...]) -> bytes:
    """Returns the key of a tuple. Python finds ``1``, ``1.0`` and ``True`` equal, but their keys differ."""
    if not isinstance(elements, tuple):
        raise TypeError(f"pack() takes a tuple, not {type(elements).__name__}: write a single element as (element,)")
    return b"".join([_encode(element, 0) for element in elements])


def unpack(key: bytes) -> tuple[Any, ...]:
    """Returns the tuple of a key. Raises ValueError if it is not a packed tuple."""
    decoder, elements = _Decoder(key), []
    while decoder.offset < len(key):
        elements.append(decoder.element(0))
    return tuple(elements)


def range(prefix: tuple[object, ...]) -> tuple[bytes, bytes]:
    """Returns the start and the exclusive end of the longer tuples that begin with ``prefix``."""
    key = pack(prefix)
    return key + b"\x00", key + b"\xff"


def _encode(element: object, depth: int) -> bytes:
    match element:
        case str():
            return b"%c%b\x00" % (_TEXT, element.encode().replace(b"\x00", _ESCAPED_ZERO))
        case bytes() | bytearray():
            return b"%c%b\x00" % (_BYTES, bytes(element).replace(b"\x00", _ESCAPED_ZERO))
        case None:
            return _ESCAPED_ZERO if depth else bytes([_NULL])
        # A bool is also an int.
        case bool():
            return bytes([_TRUE if element else _FALSE])
        case int():
            return _encode_integer(element)
        case float():
            code, layout = (_FLOAT, ">f") if isinstance(element, Float32) else (_DOUBLE, ">d")
            bits = struct.pack(layout, element)
            return bytes([code]) + _flip_float(bits, is_negative=bits[0] >= 0x80)
        case UUID():
            return bytes([_UUID]) + element.bytes
        case tuple() | list():
            if depth == _DEPTH_MAX:
                raise ValueError(f"tuples are nested more than {_DEPTH_MAX} deep")
            return b"%c%b\x00" % (_NESTED, b"".join([_encode(inner, depth + 1) for inner in element]))
    raise TypeError(f"a tuple key cannot hold {type(element).__name__}: use None, bytes, str, int, float, bool, UUID or a tuple")


def _encode_integer(number: int) -> bytes:
    length = (number.bit_length() + 7) // 8
    if length > 255:
        raise ValueError(f"an integer in a tuple key has {length} bytes: expected at most 255")
    magnitude = abs(number).to_bytes(length, "big")
    if number < 0:
        return bytes([_ZERO - length] if length <= 8 else [_LONG_NEGATIVE, length ^ 0xFF]) + _invert(magnitude)
    return bytes([_ZERO + length] if length <= 8 else [_LONG_POSITIVE, length]) + magnitude


def _invert(data: bytes) -> bytes:
    return bytes(byte ^ 0xFF for byte in data)


def _flip_float(bits: bytes, *, is_negative: bool) -> bytes:
    """Converts between IEEE 754 and bytes that sort by value."""
    return _invert(bits) if is_negative else bytes([bits[0] ^ 0x80]) + bits[1:]


class _Decoder:
    def __init__(self, key: bytes) -> None:
        self._key = bytes(key)
        self.offset = 0

    def element(self, depth: int) -> object:
        code = self._take(1)[0]
        if code == _NULL:
            return None
        if code == _BYTES:
            return self._string()
        if code == _TEXT:
            return self._string().decode()
        if code == _NESTED:
            return self._nested(depth + 1)
        if _LONG_NEGATIVE <= code <= _LONG_POSITIVE:
            return self._integer(code)
        if code == _FLOAT:
            return Float32(self._float(">f"))
        if code == _DOUBLE:
            return self._float(">d")
        if code in (_FALSE, _TRUE):
            return code == _TRUE
        if code == _UUID:
            return UUID(bytes=self._take(16))
        raise self._error(f"unknown type code {code:#04x}")

    def _string(self) -> bytes:
        terminator = _TERMINATOR.search(self._key, self.offset)
        if terminator is None:
            raise self._error("a string has no end")
        return self._take(terminator.end() - self.offset)[:-1].replace(_ESCAPED_ZERO, b"\x00")

    def _nested(self, depth: int) -> tuple[object, ...]:
        if depth > _DEPTH_MAX:
            raise self._error(f"tuples are nested more than {_DEPTH_MAX} deep")
        elements: list[object] = []
        while (element := self.element(depth)) is not None or self._skip_escape():
            elements.append(element)
        return tuple(elements)

    def _skip_escape(self) -> bool:
        is_escaped = self._key.startswith(b"\xff", self.offset)
        self.offset += is_escaped
        return is_escaped

    def _integer(self, code: int) -> int:
        def magnitude(length: int) -> int:
            data = self._take(length)
            return int.from_bytes(_invert(data) if code < _ZERO else data, "big")

        number = magnitude(magnitude(1) if code in (_LONG_NEGATIVE, _LONG_POSITIVE) else abs(code - _ZERO))
        return -number if code < _ZERO else number

    def _float(self, layout: str) -> float:
        bits = self._take(struct.calcsize(layout))
        return float(struct.unpack(layout, _flip_float(bits, is_negative=bits[0] < 0x80))[0])

    def _take(self, count: int) -> bytes:
        if self.offset + count > len(self._key):
            raise self._error("an element is cut off")
        self.offset += count
        return self._key[self.offset - count : self.offset]

    def _error(self, problem: str) -> ValueError:
        return ValueError(f"the key is not a tuple: {problem} at byte {self.offset}")
