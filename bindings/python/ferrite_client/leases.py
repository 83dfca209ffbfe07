"""Locks and elections, for blocking programs and for asyncio."""

from __future__ import annotations

import contextlib
from datetime import timedelta
from typing import Self

from . import _native, codec, forks
from .batches import Check
from .calls import Call
from .codec import Key, Value
from .errors import FerriteError, LeaseLostError
from .options import as_text

#: The locks that were not released yet. The garbage collector must not free one while the program relies on it.
_unreleased: set[Lease] = set()


class Lease:
    """A lock from :meth:`Database.lock`. A thread of the library renews it until it is released or lost.

    A process can pause at any moment, and so act after its lock has passed to another. Protect writes to the cluster with
    :meth:`guard` or :meth:`Transaction.guard`, and those to other systems with ``token``.
    """

    def __init__(self, native: _native.Lease) -> None:
        self._native = native
        self._process = forks.this_process()
        #: The fencing token, which is greater than that of every earlier holder.
        self.token = native.token()
        _unreleased.add(self)

    @property
    def is_held(self) -> bool:
        """False once the lock was released or may be lost. True is only advice."""
        return self._native.is_held()

    def guard(self) -> Check:
        """Returns a check for :meth:`Database.apply` that holds only while the lock is held."""
        return Check.value(self._own().key(), self._native.record())

    def _own(self) -> _native.Lease:
        forks.check_lock_owner(self._process)
        return self._native

    def _release(self) -> Call[bool]:
        _unreleased.discard(self)
        return Call(self._native.release())

    def _loss(self) -> LeaseLostError:
        hint = "another holder may have run at the same time: check the work that was not guarded"
        return LeaseLostError("the lease was lost before the end of its block", hint, False, self._native.key())


class Lock(Lease):
    """The end of a ``with`` block releases the lock. If it was lost, and the block raised nothing, that raises LeaseLostError."""

    def lost(self) -> bool:
        """Waits until the lock is no longer held. Returns False if it was released instead of lost."""
        return Call[bool](self._native.lost()).wait()

    def release(self) -> bool:
        """Frees the lock. Returns False if it had been lost. After an error, the lock is free within its TTL."""
        return self._release().wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        was_held = True
        # The block's work is done even if the release fails.
        with contextlib.suppress(FerriteError):
            was_held = self.release()
        if kind is None and not was_held:
            raise self._loss()


class AwaitedLock(Lease):
    """Like :class:`Lock`, for ``async with``."""

    async def lost(self) -> bool:
        """Waits until the lock is no longer held. Returns False if it was released instead of lost."""
        return await Call[bool](self._native.lost())

    async def release(self) -> bool:
        """Frees the lock. Returns False if it had been lost. After an error, the lock is free within its TTL."""
        return await self._release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        was_held = True
        with contextlib.suppress(FerriteError):
            was_held = await self.release()
        if kind is None and not was_held:
            raise self._loss()


def acquire(client: _native.Txns, key: Key, ttl: float | timedelta, wait: float | timedelta | None, value: Value) -> _native.Operation:
    return client.lock(codec.encode_key(key), codec.encode_value(value), as_text({"ttl": ttl, "wait": wait}))
