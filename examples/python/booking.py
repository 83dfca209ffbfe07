"""A booking service that never sells more seats than a show has: `booking.py [ENDPOINT]`. See ../README.md."""

import sys

import ferrite_client
from ferrite_client import Check, Mutation
from ferrite_client.database import Database, Transaction


def create(db: Database[str], show: str, seats: int) -> str:
    key = ("show", show)
    return "created" if db.try_apply([Check.absent(key)], [Mutation.put(key, str(seats))]) else "exists"


def hold(db: Database[str], show: str, customer: str, seconds: int) -> str:
    """Holds a seat, which becomes free again unless it is confirmed in time."""

    def take_seat(txn: Transaction[str]) -> str:
        seats = txn.get(("show", show))
        if seats is None:
            return "no such show"
        if state := txn.get(("seat", show, customer)):
            return state
        # If another worker takes a seat after this scan, the commit fails and `run` calls this function again.
        taken = [key for key, _ in txn.scan(("seat", show))]
        if len(taken) >= int(seats):
            return "sold out"
        txn.put(("seat", show, customer), "held", ttl=seconds)
        return "held"

    return db.run(take_seat)


def confirm(db: Database[str], show: str, customer: str) -> str:
    """Makes a hold permanent, because a put without a TTL removes the expiry."""
    key = ("seat", show, customer)
    return "booked" if db.try_apply([Check.exists(key)], [Mutation.put(key, "booked")]) else "no hold"


def list_seats(db: Database[str], show: str) -> str:
    return " ".join([f"{customer}={state}" for (_, _, customer), state in db.scan(("seat", show))])


def respond(db: Database[str], request: str) -> str:
    match request.split():
        case ["create", show, seats] if seats.isdecimal():
            return create(db, show, int(seats))
        case ["hold", show, customer, seconds] if seconds.isdecimal() and int(seconds) > 0:
            return hold(db, show, customer, int(seconds))
        case ["confirm", show, customer]:
            return confirm(db, show, customer)
        case ["list", show]:
            return list_seats(db, show)
        case _:
            return "bad request"


def main(endpoint: str = "127.0.0.1:2379") -> None:
    with ferrite_client.open(endpoint, text=True) as db:
        for request in sys.stdin:
            print(respond(db, request), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
