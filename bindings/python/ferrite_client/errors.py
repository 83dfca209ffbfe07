"""The exceptions that calls raise. Each has a hint on how to handle it."""

from __future__ import annotations

from typing import Any

from .results import Entry, EntryFields, decode_entry


class FerriteError(Exception):
    """A call failed. ``kind`` is one word, the same in every language."""

    kind: str = "internal"
    #: The error code, such as ``conflict`` or ``no_grant``, if there is one. It is more specific than the kind.
    reason: str | None = None
    #: Identifies an undetermined commit or batch, for :meth:`Database.outcome`.
    token: str | None = None

    def __init__(self, message: str, hint: str, retryable: bool, key: bytes | None) -> None:
        super().__init__(message)
        self.hint = hint
        #: Whether the call can be retried. A transaction must be retried from its beginning.
        self.retryable = retryable
        #: The key that caused the error, if any.
        self.key = key

    def __reduce__(self) -> tuple[type[FerriteError], tuple[str, str, bool, bytes | None], dict[str, Any]]:
        """Processes send each other what was raised."""
        return type(self), (self.args[0], self.hint, self.retryable, self.key), vars(self)

    def __str__(self) -> str:
        return f"{super().__str__()} (hint: {self.hint})"


class RetryableError(FerriteError):
    """The cluster is temporarily unable to serve the call."""

    kind = "retryable"


class DeadlineError(FerriteError, TimeoutError):
    """The deadline expired. The call had no effect, or is safe to repeat."""

    kind = "deadline"


class ConflictError(FerriteError):
    """Another transaction has written, or is committing, a key that this one uses. Nothing was committed."""

    kind = "conflict"


class LockedError(FerriteError):
    """Another transaction holds a lock, and the call did not wait for its release."""

    kind = "locked"


class DeadlockError(FerriteError):
    """Waiting for a lock would have caused a deadlock."""

    kind = "deadlock"


class AbortedError(FerriteError):
    """The transaction was rolled back, by another client or because one of its writes was lost."""

    kind = "aborted"


class ExistsError(FerriteError):
    """An inserted key already exists."""

    kind = "exists"


class UndeterminedError(FerriteError):
    """It is unknown whether a write was applied. For a commit or a batch, pass ``token`` to :meth:`Database.outcome`."""

    kind = "undetermined"


class NotFoundError(FerriteError):
    """A named object, such as a keyspace, does not exist."""

    kind = "not_found"


class ConfigurationError(FerriteError, ValueError):
    """An address, option or key format is invalid."""

    kind = "configuration"


class RefusedError(FerriteError):
    """The cluster rejected the request. Repeating it unchanged does not help."""

    kind = "refused"


class CancelledError(FerriteError):
    """The call was cancelled. Under asyncio one sees ``asyncio.CancelledError`` instead."""

    kind = "cancelled"


class ClosedError(FerriteError):
    """The transaction, watch or client was used after its end."""

    kind = "closed"


class TooOldError(FerriteError):
    """The changes after a watch's checkpoint are no longer kept. Start again with a snapshot."""

    kind = "too_old"


class LeaseLostError(FerriteError):
    """A lease was lost before the commit that it guards, or before the end of its ``with`` block."""

    kind = "lease_lost"


class CheckFailedError(FerriteError):
    """A check of :meth:`Database.apply` did not hold. Nothing was changed."""

    kind = "check_failed"
    #: The position of the first check that failed.
    failed_check: int
    #: What the key of that check held instead, or None if it was absent.
    current: Entry[Any] | None


_KINDS: dict[str, type[FerriteError]] = {
    error.kind: error
    for error in (
        RetryableError,
        DeadlineError,
        ConflictError,
        LockedError,
        DeadlockError,
        AbortedError,
        ExistsError,
        UndeterminedError,
        NotFoundError,
        ConfigurationError,
        RefusedError,
        CancelledError,
        ClosedError,
        TooOldError,
        LeaseLostError,
        CheckFailedError,
    )
}


def _make(
    kind: str,
    message: str,
    hint: str,
    retryable: bool,
    key: bytes | None,
    check: tuple[int, EntryFields | None] | None,
    token: str | None,
    reason: str | None,
) -> FerriteError:
    """The error of a kind; called by the extension."""
    error = _KINDS.get(kind, FerriteError)(message, hint, retryable, key)
    error.reason = reason
    if isinstance(error, CheckFailedError) and check is not None:
        error.failed_check, error.current = check[0], decode_entry(check[1], bytes)
    error.token = token
    return error
