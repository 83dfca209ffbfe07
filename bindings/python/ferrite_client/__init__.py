"""A client for Ferrite and TiKV.

Every call returns a :class:`Call`: ``await`` it under asyncio, or ``.wait()`` for it in a blocking program. Work starts when
it is awaited, and cancelling the task cancels the request.

    client = await RawClient.connect("127.0.0.1:2379")
    await client.put(b"greeting", b"hello")

    txns = await TxnClient.connect("127.0.0.1:2379")
    async with txns.begin() as txn:
        await txn.put(b"a", b"1")
"""

from .calls import Call, Scan
from .clients import (
    LATEST,
    Checksum,
    ClientOptions,
    RawClient,
    ReadFrom,
    Snapshot,
    Swap,
    Transaction,
    TransactionStart,
    TxnClient,
)
from .errors import (
    AbortedError,
    ClosedError,
    ConfigurationError,
    ConflictError,
    DeadlineError,
    DeadlockError,
    ExistsError,
    FerriteError,
    LockedError,
    NotFoundError,
    RefusedError,
    RetryableError,
    TooOldError,
    UndeterminedError,
)
from .watch import Change, ChangeBatch, Watch

__all__ = [
    "LATEST",
    "AbortedError",
    "Call",
    "Change",
    "ChangeBatch",
    "Checksum",
    "ClientOptions",
    "ClosedError",
    "ConfigurationError",
    "ConflictError",
    "DeadlineError",
    "DeadlockError",
    "ExistsError",
    "FerriteError",
    "LockedError",
    "NotFoundError",
    "RawClient",
    "ReadFrom",
    "RefusedError",
    "RetryableError",
    "Scan",
    "Snapshot",
    "Swap",
    "TooOldError",
    "Transaction",
    "TransactionStart",
    "TxnClient",
    "UndeterminedError",
    "Watch",
]
