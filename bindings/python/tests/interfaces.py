"""The driver for `cargo xtask bench interfaces`. benches/src/interfaces/job.rs describes it.

One caller makes blocking calls, and several use asyncio.
"""

import asyncio
import sys
from pathlib import Path

import ferrite_client
from ferrite_client import Check, Mutation, aio


class Job:
    def __init__(self, line, pool):
        self.call, callers, count, items, size, prefix, keys, start, self.after = line.split()
        self.callers, self.count, self.items, self.size, self.keys, self.start = map(int, (callers, count, items, size, keys, start))
        self.prefix, self.pool = prefix.encode(), pool

    def inputs(self, caller):
        for call in range(caller * self.count, (caller + 1) * self.count):
            first = self.start + call * self.items
            yield range(first * 7919, (first + self.items) * 7919, 7919)

    def key(self, number):
        return b"%s%06d" % (self.prefix, number % self.keys)

    def value(self, number):
        start = number % self.keys * 101
        return self.pool[start : start + self.size]


def changes(watch, count):
    read = 0
    for batch in watch:
        read += sum(len(change.value) for change in batch.changes)
        if (count := count - len(batch.changes)) <= 0:
            break
    return read


def blocking_call(db, job, numbers):
    key, value = job.key(numbers[0]), job.value(numbers[0])
    match job.call:
        case "get":
            return len(db.get(key))
        case "put" | "watch":
            db.put(key, value)
        case "entry":
            return len(db.get_entry(key).value)
        case "many":
            return sum(map(len, db.get_many(map(job.key, numbers))))
        case "snapshot":
            snapshot = db.snapshot()
            return sum(len(snapshot.get(job.key(number))) for number in numbers)
        case "stale":
            return len(db.stale_snapshot(job.prefix).get(key))
        case "scan":
            start = job.key(numbers[0] % job.keys % (job.keys - job.items + 1))
            return sum(len(found) for _, found in db.scan(job.prefix, start=start, limit=job.items))
        case "timestamp":
            db.timestamp()
        case "holder":
            return len(db.holder(key) or b"")
        case "expire":
            db.put(key, value, ttl=3600)
        case "delete":
            db.put(key, value)
            db.delete(key)
        case "apply":
            db.apply([Check.absent(job.prefix)], [Mutation.put(job.key(number), job.value(number)) for number in numbers])
        case "add":
            db.apply([], [Mutation.add(key, 1)])
        case "run":
            return len(db.run(lambda txn: (txn.get(key), txn.put(key, value)))[0])
        case "fill" | "clear":
            db.run(lambda txn: [txn.put(job.key(number), job.value(number)) for number in numbers])
            if job.call == "clear":
                db.run(lambda txn: txn.delete_range(job.prefix))
        case "insert":
            db.run(lambda txn: txn.insert(key, value))
            db.delete(key)
        case "protect":
            db.run(lambda txn: (txn.lock_keys([job.prefix]), txn.put(key, value)))
        case "lock" | "guard":
            with db.lock(key) as lock:
                if job.call == "guard":
                    db.run(lambda txn: (txn.guard(lock), txn.put(job.prefix, value)))
        case "backlog":
            with db.watch(job.prefix, after=job.after) as watch:
                return changes(watch, job.items)
        case _:
            raise ValueError(job.call)
    return 0


def blocking(db, job):
    if job.call != "watch":
        return sum(blocking_call(db, job, numbers) for numbers in job.inputs(0))
    with db.watch(job.prefix) as watch:
        return sum(blocking_call(db, job, numbers) + changes(watch, 1) for numbers in job.inputs(0))


async def update(db, key, value):
    async def work(txn):
        old = await txn.get(key)
        await txn.put(key, value)
        return len(old)

    return await db.run(work)


async def awaited(db, job, caller):
    read = 0
    for numbers in job.inputs(caller):
        key = job.key(numbers[0])
        match job.call:
            case "get":
                read += len(await db.get(key))
            case "put":
                await db.put(key, job.value(numbers[0]))
            case "add":
                await db.apply([], [Mutation.add(key, 1)])
            case "run":
                read += await update(db, key, job.value(numbers[0]))
            case "lock":
                async with db.lock(key):
                    pass
            case _:
                raise ValueError(job.call)
    return read


async def concurrent(db, job):
    return sum(await asyncio.gather(*(awaited(db, job, caller) for caller in range(job.callers))))


async def connect(address):
    return await aio.open(address)


def main(address, pool):
    pool, db = Path(pool).read_bytes(), ferrite_client.open(address)
    with asyncio.Runner() as runner:
        shared = runner.run(connect(address))
        for line in sys.stdin:
            job = Job(line, pool)
            if job.call in ("import", "export"):
                print("-", flush=True)
            else:
                print(blocking(db, job) if job.callers == 1 else runner.run(concurrent(shared, job)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
