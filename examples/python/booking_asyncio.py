"""The service of booking.py, for asyncio: `booking_asyncio.py [ENDPOINT]`. See ../README.md."""

import asyncio
import sys

import ferrite_client
from ferrite_client import Check, Mutation
from ferrite_client.aio import Database, Transaction


async def create(db: Database[str], show: str, seats: int) -> str:
    key = ("show", show)
    return "created" if await db.try_apply([Check.absent(key)], [Mutation.put(key, str(seats))]) else "exists"


async def hold(db: Database[str], show: str, customer: str, seconds: int) -> str:
    """Holds a seat, which becomes free again unless it is confirmed in time."""

    async def take_seat(txn: Transaction[str]) -> str:
        seats = await txn.get(("show", show))
        if seats is None:
            return "no such show"
        if state := await txn.get(("seat", show, customer)):
            return state
        # If another worker takes a seat after this scan, the commit fails and `run` calls this function again.
        taken = [key async for key, _ in txn.scan(("seat", show))]
        if len(taken) >= int(seats):
            return "sold out"
        await txn.put(("seat", show, customer), "held", ttl=seconds)
        return "held"

    return await db.run(take_seat)


async def confirm(db: Database[str], show: str, customer: str) -> str:
    """Makes a hold permanent, because a put without a TTL removes the expiry."""
    key = ("seat", show, customer)
    return "booked" if await db.try_apply([Check.exists(key)], [Mutation.put(key, "booked")]) else "no hold"


async def list_seats(db: Database[str], show: str) -> str:
    return " ".join([f"{customer}={state}" async for (_, _, customer), state in db.scan(("seat", show))])


async def respond(db: Database[str], request: str) -> str:
    match request.split():
        case ["create", show, seats] if seats.isdecimal():
            return await create(db, show, int(seats))
        case ["hold", show, customer, seconds] if seconds.isdecimal() and int(seconds) > 0:
            return await hold(db, show, customer, int(seconds))
        case ["confirm", show, customer]:
            return await confirm(db, show, customer)
        case ["list", show]:
            return await list_seats(db, show)
        case _:
            return "bad request"


async def main(endpoint: str = "127.0.0.1:2379") -> None:
    async with ferrite_client.aio.open(endpoint, text=True) as db:
        while request := await asyncio.to_thread(sys.stdin.readline):
            print(await respond(db, request), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
