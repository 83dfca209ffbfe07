"""What a database returns, whether it blocks or is awaited."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeVar

from . import batches, watch

#: The type of the values that are read: str with ``text=True``, and else bytes.
V = TypeVar("V", bound=str | bytes)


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
    """The result of :meth:`Database.apply`. It is true if the batch was committed."""

    committed: bool
    commit_ts: int | None
    #: The new value for each add, min and max, in the order of the mutations.
    counters: list[int]
    #: The position of the first check that failed.
    failed_check: int | None
    #: What the key of that check held instead, or None if it was absent. Its expiry is rounded up to a second.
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
    #: Every change up to this timestamp has been delivered. Pass it as ``after`` to resume.
    checkpoint: int
    #: Whether these are initial values. The checkpoint is 0 in all such batches but the last.
    snapshot: bool


def decode_value(value: bytes | None, decode: Callable[[bytes], V]) -> V | None:
    return None if value is None else decode(value)


def decode_entry(entry: batches.Entry | None, decode: Callable[[bytes], V]) -> Entry[V] | None:
    return None if entry is None else Entry(decode(entry.value), entry.commit_ts, _seconds(entry.expires_at_ms))


def decode_applied(done: batches.Applied, decode: Callable[[bytes], V]) -> Applied[V]:
    return Applied(done.committed, done.commit_ts, done.counters, done.failed_check, decode_entry(done.current, decode))


def decode_batch(batch: watch.ChangeBatch, decode_key: Callable[[bytes], Any], decode: Callable[[bytes], V]) -> ChangeBatch[V]:
    changes = [
        Change(
            kind=change.kind,
            key=decode_key(change.key),
            end_key=decode_key(change.end_key) if change.end_key else None,
            value=decode(change.value) if change.kind == "put" else None,
            old_value=decode_value(change.old_value, decode),
            commit_ts=change.value_ts,
            start_ts=change.start_ts,
            expires_at=_seconds(change.expires_at_ms),
            is_expiry=change.is_expiry,
        )
        for change in batch.changes
    ]
    return ChangeBatch(changes, batch.checkpoint, batch.snapshot)


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000
