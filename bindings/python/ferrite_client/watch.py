"""Watches and the changes that they deliver."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any, Literal, NamedTuple, Self

from ._native import Watch as NativeWatch
from .batches import SnapshotTs, value_ts_of
from .calls import Call
from .errors import ClosedError


class _ChangeFields(NamedTuple):
    #: ``delete_range`` deleted all keys from ``key`` up to ``end_key``. ``ingest`` wrote that range in bulk: read it again.
    kind: Literal["put", "delete", "delete_range", "ingest"]
    key: bytes
    #: The new value of a put.
    value: bytes
    #: The previous value, if the watch has ``old_values`` and the key existed.
    old_value: bytes | None
    #: The first key after the range. Empty for no bound, and for a single key.
    end_key: bytes
    #: All initial values have the timestamp of their snapshot.
    commit_ts: int
    #: Identifies the transaction.
    start_ts: int
    #: When the value expires, in seconds since the Unix epoch, rounded up.
    expires_at: int | None


class Change(_ChangeFields):
    """One change of a watched key or range. The attributes below are not items of the tuple."""

    #: The expiry in milliseconds.
    expires_at_ms: int | None = None
    #: Whether this is the delete of a key that had expired.
    is_expiry: bool = False

    @property
    def value_ts(self) -> int:
        """When the value was committed, for :meth:`Check.commit_ts`. It differs from ``commit_ts`` only in initial values."""
        return value_ts_of(self.commit_ts)


class ChangeBatch(NamedTuple):
    """Whole transactions in commit order. A batch without changes reports progress."""

    changes: list[Change]
    #: Every change up to this timestamp has been delivered. Pass it as ``after`` to resume.
    checkpoint: int
    #: Whether these are initial values. The checkpoint is 0 in all such batches but the last.
    snapshot: bool


class Watch:
    """The changes of a range, without gaps or duplicates: ``async for batch in watch``, or ``for`` in a blocking program.

    Only one task may read at a time. A cancelled read loses nothing, and any other error ends the watch. The end of a ``with``
    block closes it.
    """

    def __init__(self, native: NativeWatch) -> None:
        self._native = native
        self._received = 0
        #: The checkpoint of the last batch. Before the first, it is the start timestamp, or 0 if a snapshot comes first.
        self.checkpoint = native.start()

    def next(self) -> Call[ChangeBatch]:
        """Waits for the next batch, without a deadline."""
        return Call(self._native.next(self._received), self._receive)

    def close(self) -> None:
        """Ends the watch and any loop over it."""
        self._native.close()

    async def __aiter__(self) -> AsyncIterator[ChangeBatch]:
        with suppress(ClosedError):
            while True:
                yield await self.next()

    def __iter__(self) -> Iterator[ChangeBatch]:
        with suppress(ClosedError):
            while True:
                yield self.next().wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _receive(self, fields: tuple[list[tuple[Any, ...]], int, bool]) -> ChangeBatch:
        changes, checkpoint, snapshot = fields
        batch = ChangeBatch([_change(*change) for change in changes], checkpoint, snapshot)
        self._received += 1
        self.checkpoint = checkpoint
        return batch


def _change(fields: tuple[Any, ...], expires_at_ms: int | None, is_expiry: bool, value_ts: int) -> Change:
    change = Change._make(fields)
    if value_ts != change.commit_ts:
        commit_ts = SnapshotTs(change.commit_ts)
        commit_ts.value_ts = value_ts
        change = change._replace(commit_ts=commit_ts)
    if expires_at_ms is not None or is_expiry:
        change.expires_at_ms, change.is_expiry = expires_at_ms, is_expiry
    return change
