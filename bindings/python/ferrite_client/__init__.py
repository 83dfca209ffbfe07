"""A client for Ferrite and TiKV.

:func:`open` returns a :class:`Database`, whose calls block:

    db = ferrite_client.open("127.0.0.1:2379", text=True)
    db.put(("user", 42), "ada", ttl=3600)

:func:`aio.open` returns the same for asyncio:

    db = await ferrite_client.aio.open("127.0.0.1:2379", text=True)
    await db.put(("user", 42), "ada", ttl=3600)

:class:`RawClient` has the raw keys. Its methods return a :class:`Call`: ``await`` it, or ``.wait()`` for it.
"""

from . import aio, tuples
from .batches import Check, Mutation
from .calls import Call, Scan
from .database import Database, Lock, Snapshot, Transaction, Watch
from .database import open as open  # not in `__all__`, so that `import *` does not hide the built-in
from .errors import (
    AbortedError,
    CheckFailedError,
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
from .options import ClientOptions, ReadFrom, RunOptions, TransactionOptions, WatchOptions
from .raw import Checksum, RawClient, RawWatch, Swap
from .results import Applied, Change, ChangeBatch, Entry, Outcome

__all__ = [
    "AbortedError",
    "Applied",
    "Call",
    "Change",
    "ChangeBatch",
    "Check",
    "CheckFailedError",
    "Checksum",
    "ClientOptions",
    "ClosedError",
    "ConfigurationError",
    "ConflictError",
    "Database",
    "DeadlineError",
    "DeadlockError",
    "Entry",
    "ExistsError",
    "FerriteError",
    "LeaseLostError",
    "Lock",
    "LockedError",
    "Mutation",
    "NotFoundError",
    "Outcome",
    "RawClient",
    "RawWatch",
    "ReadFrom",
    "RefusedError",
    "RetryableError",
    "RunOptions",
    "Scan",
    "Snapshot",
    "Swap",
    "TooOldError",
    "Transaction",
    "TransactionOptions",
    "UndeterminedError",
    "Watch",
    "WatchOptions",
    "aio",
    "tuples",
]
