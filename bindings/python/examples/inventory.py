"""An inventory with pessimistic locks: many buyers, no item sold twice. A blocking program with threads.

    inventory.py [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--stock N] [--buyers N]
"""

from __future__ import annotations

import argparse
from concurrent.futures import ThreadPoolExecutor

import ferrite_client
from ferrite_client import Database, Transaction

ITEMS = [b"inventory/apples", b"inventory/pears"]
SOLD = b"inventory/sold/"


def fill(txn: Transaction[bytes], stock: int) -> None:
    """What an earlier run sold is forgotten."""
    txn.delete_range(prefix=SOLD)
    for item in ITEMS:
        txn.put(item, b"%d" % stock)


def buy(db: Database[bytes], buyer: int) -> bool:
    """One of each item, or none; tried again when others were in the way."""

    def attempt(txn: Transaction[bytes]) -> bool:
        stock = {}
        # In one order, so that buyers do not wait for each other in a circle.
        for item in ITEMS:
            stock[item] = int(txn.get_for_update(item) or b"0")
        if min(stock.values()) == 0:
            return False
        for item, count in stock.items():
            txn.put(item, b"%d" % (count - 1))
        txn.insert(SOLD + b"%06d" % buyer, b"one of each")
        return True

    return db.run(attempt, pessimistic=True)


def main(flags: argparse.Namespace) -> None:
    db = ferrite_client.open(flags.pd, deadline=20.0, ca=flags.ca, cert=flags.cert, key=flags.key)
    db.run(lambda txn: fill(txn, flags.stock))
    with ThreadPoolExecutor(8) as threads:
        served = sum(threads.map(lambda buyer: buy(db, buyer), range(flags.buyers)))
    snapshot = db.snapshot()
    sold = len(list(snapshot.scan(SOLD)))
    left = [int(value or b"0") for value in snapshot.get_many(ITEMS)]
    assert sold == served == min(flags.stock, flags.buyers), f"{sold} sold, {served} served"
    assert left == [flags.stock - sold] * len(ITEMS), f"{left} left"
    print(f"{served} of {flags.buyers} buyers served, {left[0]} of each left")


parser = argparse.ArgumentParser(description="An inventory with pessimistic locks.")
parser.add_argument("--pd", default="127.0.0.1:2379")
for file in ("--ca", "--cert", "--key"):
    parser.add_argument(file)
parser.add_argument("--stock", type=int, default=20)
parser.add_argument("--buyers", type=int, default=32)
main(parser.parse_args())
