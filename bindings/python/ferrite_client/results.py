"""What a database returns, whether it blocks or is awaited."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, Literal, NamedTuple, TypeVar

#: The type of the values that are read: str with ``text=True``, and else bytes.
V = TypeVar("V", bound=str | bytes)
#: The key, the value, the commit timestamp and the expiry in milliseconds.
type EntryFields = tuple[bytes, bytes, int, int | None]


@dataclass(frozen=True)
class Entry(Generic[V]):
    """A value with its metadata."""

    value: V
    #: When the value was committed, for :meth:`Check.commit_ts`. It is 0 for a transaction's own write.
    commit_ts: int
    #: When the value expires, in seconds since the Unix epoch.
    expires_at: float | None


@dataclass(frozen=True)
class Applied(Generic[V]):
    """The result of :meth:`Database.apply` and :meth:`Database.try_apply`. It is true if the batch was committed."""

    committed: bool
    commit_ts: int | None
    #: The new value for each add, min and max, in the order of the mutations.
    counters: list[int]
    #: The position of the first check that failed.
    failed_check: int | None
    #: What the key of that check held instead, or None if it was absent.
    current: Entry[V] | None

    def __bool__(self) -> bool:
        return self.committed


@dataclass(frozen=True)
class Change(Generic[V]):
    """One change of a watched key or range."""

    #: ``delete_range`` deleted all keys from ``key`` up to ``end_key``. ``ingest`` wrote that range in bulk: read it again.
    kind: Literal["put", "delete", "delete_range", "ingest"]
    key: Any
    #: None for no bound, and for a single key.
    end_key: Any
    #: The new value of a put.
    value: V | None
    #: The previous value, if the watch has ``old_values`` and the key existed.
    old_value: V | None
    #: When the value was committed, for :meth:`Check.commit_ts`.
    commit_ts: int
    #: Identifies the transaction.
    start_ts: int
    #: When the value expires, in seconds since the Unix epoch.
    expires_at: float | None
    #: Whether this is the delete of a key that had expired.
    is_expiry: bool


@dataclass(frozen=True)
class ChangeBatch(Generic[V]):
    """Whole transactions in commit order. A batch without changes reports progress."""

    changes: list[Change[V]]
    #: Pass this text as ``after`` to resume. It is None in all batches of a snapshot but the last.
    checkpoint: str | None
    #: Every change up to this timestamp has been delivered.
    checkpoint_ts: int
    #: Whether these are initial values.
    snapshot: bool


class Outcome(NamedTuple):
    """The result of :meth:`Database.outcome`."""

    #: After ``too_old`` it may have been committed, but GC or a break in history may have removed the record of that.
    state: Literal["committed", "rolled_back", "too_old"]
    #: Set if it was committed.
    commit_ts: int | None


def decode_value(value: bytes | None, decode: Callable[[bytes], V]) -> V | None:
    return None if value is None else decode(value)


def decode_values(keys: list[bytes], pairs: list[tuple[bytes, bytes]], decode: Callable[[bytes], V]) -> list[V | None]:
    found = dict(pairs)
    return [decode_value(found.get(key), decode) for key in keys]


def decode_entry(fields: EntryFields | None, decode: Callable[[bytes], V]) -> Entry[V] | None:
    return None if fields is None else Entry(decode(fields[1]), fields[2], _seconds(fields[3]))


def decode_entries(keys: list[bytes], entries: list[EntryFields], decode: Callable[[bytes], V]) -> list[Entry[V] | None]:
    found = {fields[0]: fields for fields in entries}
    return [decode_entry(found.get(key), decode) for key in keys]


def decode_batch(fields: tuple[Any, ...], decode_key: Callable[[bytes], Any], decode: Callable[[bytes], V]) -> ChangeBatch[V]:
    changes = [
        Change(
            kind=kind,
            key=decode_key(key),
            end_key=decode_key(end_key) if end_key else None,
            value=decode(value) if kind == "put" else None,
            old_value=decode_value(old_value, decode),
            commit_ts=commit_ts,
            start_ts=start_ts,
            expires_at=_seconds(expires_at_ms),
            is_expiry=is_expiry,
        )
        for kind, key, end_key, value, old_value, commit_ts, start_ts, expires_at_ms, is_expiry in fields[0]
    ]
    return ChangeBatch(changes, *fields[1:])


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000
