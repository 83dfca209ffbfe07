"""Leases, locks and elections."""

from __future__ import annotations

import contextlib

from ._native import Lease as NativeLease
from ._native import Operation
from .batches import Check
from .calls import Call
from .errors import FerriteError, LeaseLostError

#: The leases that were not released yet. The garbage collector must not free a lock while the program relies on it.
_unreleased: set[Lease] = set()


class Lease:
    """A lock from :meth:`TxnClient.lock`. A thread of the library renews it until it is released or lost.

    A process can pause at any moment, and so act after its lease has passed to another. Protect writes to the cluster with
    :meth:`guard` or :meth:`Transaction.guard`, and those to other systems with ``token``.
    """

    def __init__(self, native: NativeLease) -> None:
        self._native = native
        #: The fencing token, which is greater than that of every earlier holder.
        self.token = native.token()
        _unreleased.add(self)

    @property
    def is_held(self) -> bool:
        """False once the lease was released or may be lost. True is only advice."""
        return self._native.is_held()

    def guard(self) -> Check:
        """Returns a check for :meth:`TxnClient.apply` that holds only while the lease is held."""
        return Check.value(self._native.key(), self._native.record())

    def lost(self) -> Call[bool]:
        """Waits for the end of the lease, without a deadline. Returns False if it was released instead of lost."""
        return Call(self._native.lost())

    def release(self) -> Call[bool]:
        """Stops the renewals and frees the lock. Returns False if the lease had been lost. After an error, the lock is free
        within its TTL."""
        _unreleased.discard(self)
        return Call(self._native.release())


class LeaseStart(Call[Lease]):
    """A call that acquires a lock: await it, wait for it, or use it in ``async with`` or ``with``.

    The end of the block releases the lock. If the lease was lost, and the block raised nothing, it raises LeaseLostError."""

    __slots__ = ("_lease",)

    def __init__(self, operation: Operation) -> None:
        super().__init__(operation, Lease)

    async def __aenter__(self) -> Lease:
        self._lease = await self
        return self._lease

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        was_held = True
        # The block's work is done even if the release fails.
        with contextlib.suppress(FerriteError):
            was_held = await self._lease.release()
        if kind is None and not was_held:
            raise self._loss()

    def __enter__(self) -> Lease:
        self._lease = self.wait()
        return self._lease

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        was_held = True
        with contextlib.suppress(FerriteError):
            was_held = self._lease.release().wait()
        if kind is None and not was_held:
            raise self._loss()

    def _loss(self) -> LeaseLostError:
        hint = "another holder may have run at the same time: check the work that was not guarded"
        return LeaseLostError("the lease was lost before the end of its block", hint, False, self._lease._native.key())
