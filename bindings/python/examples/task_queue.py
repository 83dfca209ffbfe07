"""A queue of tasks for many workers, in transactions: each task is done once, also if a worker dies in the middle.

    task_queue.py [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--tasks N] [--workers N]

Tasks lie under `queue/todo/`; who takes one moves it to `queue/done/` in the transaction in which its result is written, so that nobody else can.
"""

from __future__ import annotations

import argparse
import asyncio

from ferrite_client import LockedError, aio

TODO, DONE = b"queue/todo/", b"queue/done/"


async def add(txn: aio.Transaction[bytes], tasks: int) -> None:
    """Tasks are added all at once; what an earlier run left is forgotten."""
    for prefix in (TODO, DONE):
        await txn.delete_range(prefix=prefix)
    await txn.put_many((TODO + b"%06d" % number, b"%d" % number) for number in range(tasks))


async def take_one(txn: aio.Transaction[bytes], worker: int) -> bool:
    """Does the first task that nobody else holds; False if none is left."""
    is_empty = True
    async for key, _ in txn.scan(TODO, limit=32):
        is_empty = False
        savepoint = await txn.savepoint()
        try:
            task = await txn.get_for_update(key)
        except LockedError:
            # Another worker has it.
            await txn.rollback_to(savepoint)
            continue
        if task is None:
            continue
        await txn.put(DONE + key.removeprefix(TODO), b"%d by worker %d" % (int(task) ** 2, worker))
        await txn.delete(key)
        return True
    return not is_empty


async def work(db: aio.Database[bytes], worker: int) -> None:
    # The lock protects a task. A serializable scan would conflict with every other worker.
    while await db.run(lambda txn: take_one(txn, worker), pessimistic=True, lock_wait=0, serializable=False):
        pass


async def main(flags: argparse.Namespace) -> None:
    db = await aio.open(flags.pd, deadline=20.0, ca=flags.ca, cert=flags.cert, key=flags.key)
    await db.run(lambda txn: add(txn, flags.tasks))
    await asyncio.gather(*(work(db, worker) for worker in range(flags.workers)))
    snapshot = db.snapshot()
    done = [pair async for pair in snapshot.scan(DONE)]
    left = [pair async for pair in snapshot.scan(TODO)]
    assert len(done) == flags.tasks and not left, f"{len(done)} done, {len(left)} left"
    by = {value.rsplit(b" ", 1)[1] for _, value in done}
    print(f"{len(done)} tasks done once each, by {len(by)} workers")


parser = argparse.ArgumentParser(description="A queue of tasks for many workers.")
parser.add_argument("--pd", default="127.0.0.1:2379")
for file in ("--ca", "--cert", "--key"):
    parser.add_argument(file)
parser.add_argument("--tasks", type=int, default=100)
parser.add_argument("--workers", type=int, default=8)
asyncio.run(main(parser.parse_args()))
