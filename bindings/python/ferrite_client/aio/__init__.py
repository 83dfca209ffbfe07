"""The API for asyncio. It has the methods and the defaults of :func:`ferrite_client.open`.

    async with ferrite_client.aio.open("127.0.0.1:2379", text=True) as db:
        await db.put(("user", 42), "ada", ttl=3600)
"""

from ..leases import AwaitedLock as Lock
from ..results import Applied, Change, ChangeBatch, Entry
from ..watch import AwaitedWatch as Watch
from .database import Database, open
from .transaction import Transaction
from .views import Reader, Scan, Snapshot, StaleReader

__all__ = [
    "Applied", "Change", "ChangeBatch", "Database", "Entry", "Lock", "Reader", "Scan", "Snapshot", "StaleReader", "Transaction",
    "Watch", "open",
]
