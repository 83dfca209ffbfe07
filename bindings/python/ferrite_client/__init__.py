"""A client for Ferrite and TiKV.

:func:`open` returns a :class:`Database`, whose calls block:

    db = ferrite_client.open("127.0.0.1:2379", text=True)
    db.put(("user", 42), "ada", ttl=3600)

:func:`aio.open` returns the same for asyncio:

    db = await ferrite_client.aio.open("127.0.0.1:2379", text=True)
    await db.put(("user", 42), "ada", ttl=3600)

:class:`TxnClient` and :class:`RawClient` are TiKV's API. Their methods return a :class:`Call`: ``await`` it, or ``.wait()`` for it.
"""

from . import aio, tuples
from .batches import Applied, Check, Entry, Mutation
from .calls import Call, EntryScan, Scan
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
from .database import Database
from .database import open as open  # not in `__all__`, so that `import *` does not hide the built-in
from .errors import (
    AbortedError,
    ClosedError,
    ConfigurationError,
    ConflictError,
    DeadlineError,
    DeadlockError,
    ExistsError,
    FerriteError,
    LeaseLostError,
    LockedError,
    NotFoundError,
    RefusedError,
    RetryableError,
    TooOldError,
    UndeterminedError,
)
from .leases import Lease, LeaseStart
from .runs import Outcome, RunOptions
from .watch import Change, ChangeBatch, Watch

__all__ = [
    "LATEST",
    "AbortedError",
    "Applied",
    "Call",
    "Change",
    "ChangeBatch",
    "Check",
    "Checksum",
    "ClientOptions",
    "ClosedError",
    "ConfigurationError",
    "ConflictError",
    "Database",
    "DeadlineError",
    "DeadlockError",
    "Entry",
    "EntryScan",
    "ExistsError",
    "FerriteError",
    "Lease",
    "LeaseLostError",
    "LeaseStart",
    "LockedError",
    "Mutation",
    "NotFoundError",
    "Outcome",
    "RawClient",
    "ReadFrom",
    "RefusedError",
    "RetryableError",
    "RunOptions",
    "Scan",
    "Snapshot",
    "Swap",
    "TooOldError",
    "Transaction",
    "TransactionStart",
    "TxnClient",
    "UndeterminedError",
    "Watch",
    "aio",
    "tuples",
]
