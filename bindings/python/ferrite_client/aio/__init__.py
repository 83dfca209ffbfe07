"""The API for asyncio. It has the methods and the defaults of :func:`ferrite_client.open`.

    async with ferrite_client.aio.open("127.0.0.1:2379", text=True) as db:
        await db.put(("user", 42), "ada", ttl=3600)
"""

from ..results import Applied, Change, ChangeBatch, Entry
from .database import Database, open
from .transaction import Transaction
from .views import Lock, Reader, Scan, StaleReader, Watch

__all__ = ["Applied", "Change", "ChangeBatch", "Database", "Entry", "Lock", "Reader", "Scan", "StaleReader", "Transaction", "Watch", "open"]
