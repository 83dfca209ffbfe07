"""The conformance runner of `aio.open`, and with `--blocking` of `open`. See bindings/conformance/src/protocol.rs."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import conformance
import ferrite_client
from conformance import FunctionError, handles, number_text, pairs_text, value_text
from ferrite_client import Mutation, aio, database, tuples
from ferrite_client.codec import Key, encode_key

Line = dict[str, str]

IS_BLOCKING = "--blocking" in sys.argv
#: A case can start several calls that wait for each other.
threads = ThreadPoolExecutor(32)
#: The `with` block of each blocking transaction.
blocks: dict[database.Transaction[bytes], Any] = {}


async def call(method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Calls a method that has the same signature in both APIs."""
    if IS_BLOCKING:
        return await asyncio.wrap_future(threads.submit(method, *arguments, **options))
    return await method(*arguments, **options)


def key_of(line: Line, name: str = "key") -> Key:
    key = bytes.fromhex(line.get(name, ""))
    return tuples.unpack(key) if "tuple" in line else key


def range_of(line: Line) -> dict[str, Key]:
    return {name: key_of(line, name) for name in (["prefix"] if "prefix" in line else ["start", "end"])}


def list_of(line: Line, name: str) -> list[str]:
    return [item for item in line.get(name, "").split(",") if item]


def expiry_of(ttl_ms: str, expires_at: str, is_in_ms: bool) -> dict[str, Any]:
    return {"ttl": int(ttl_ms) / 1000 or None, "expires_at": int(expires_at) / (1000 if is_in_ms else 1) or None}


def milliseconds(expires_at: float | None) -> int:
    return round((expires_at or 0) * 1000)


def entry_text(key_hex: str, entry: aio.Entry[bytes] | None) -> str:
    if entry is None:
        return "entries="
    return f"entries={key_hex}:{entry.value.hex()}:{entry.commit_ts}:{math.ceil(entry.expires_at or 0)}"


def change_text(change: aio.Change[bytes]) -> str:
    old_value = "-" if change.old_value is None else change.old_value.hex()
    data = f"{change.key.hex()}:{(change.end_key or b'').hex()}:{(change.value or b'').hex()}:{old_value}"
    expiry = f"{math.ceil(change.expires_at or 0)}:{milliseconds(change.expires_at)}:{int(change.is_expiry)}"
    # The protocol's commit timestamp of an initial value is that of the snapshot.
    return f"{change.kind}:{data}:{max(change.commit_ts, change.start_ts)}:{change.start_ts}:{expiry}:{change.commit_ts}"


async def run(db: Any, line: Line) -> str:
    key, calls = key_of(line), 0

    async def increment(txn: Any) -> bytes:
        nonlocal calls
        calls += 1
        value = b"%d" % (int(await call(txn.get, key) or b"0") + 1)
        if calls <= int(line.get("conflicts", "0")):
            await call(db.apply, [], [Mutation.add(key, 100)])
        await call(txn.put, key, value)
        if line.get("then") == "fail":
            raise FunctionError
        if line.get("then") == "commit":
            await txn.commit()
        return value

    function = (lambda txn: asyncio.run(increment(txn))) if IS_BLOCKING else increment
    try:
        value = await call(db.run, function, pessimistic="pessimistic" in list_of(line, "options"))
    except FunctionError:
        return number_text(calls)
    return f"{number_text(calls)} {value_text(value)}"


async def apply(db: Any, line: Line) -> str:
    checks = [conformance.check_of(text) for text in list_of(line, "checks")]
    if "lease" in line:
        checks.append(handles[line["lease"]].guard())
    applied = await call(db.apply, checks, [conformance.mutation_of(text, expiry_of) for text in list_of(line, "mutations")])
    if applied:
        return f"{number_text(applied.commit_ts)} counters={','.join(map(str, applied.counters))}"
    _, key, *_ = checks[int(applied.failed_check)]._fields
    return f"failed={applied.failed_check} {entry_text(key.hex(), applied.current)}"


async def begin(db: Any, line: Line) -> Any:
    block = db.begin(pessimistic="pessimistic" in list_of(line, "options"))
    if not IS_BLOCKING:
        return await block
    txn = block.__enter__()
    blocks[txn] = block
    return txn


async def on_keys(on: Any, verb: str, line: Line) -> str:
    """The reads and writes that a database shares with its transactions and snapshots."""
    key, value = key_of(line), bytes.fromhex(line.get("value", ""))
    match verb:
        case "get" | "get_for_update" | "holder":
            return value_text(await call(getattr(on, verb), key))
        case "get_entry":
            return entry_text(line["key"], await call(on.get_entry, key))
        case "stale_time":
            return number_text(milliseconds(await call(on.stale_time)))
        case "expiry":
            return number_text(milliseconds((await call(on.get_entry, key)).expires_at))
        case "batch_get":
            keys = [bytes.fromhex(key) for key in list_of(line, "keys")]
            found = zip(keys, await call(on.get_many, keys), strict=True)
            return pairs_text(sorted({(key, value) for key, value in found if value is not None}))
        case "scan":
            flags = {name: line.get(name) == "true" for name in ("reverse", "keys_only")}
            scan = on.scan(**range_of(line), limit=int(line.get("limit", "0")) or None, **flags)
            pairs = await call(list, scan) if IS_BLOCKING else [pair async for pair in scan]
            return pairs_text([(encode_key(key), value) for key, value in pairs])
        case "put":
            await call(on.put, key, value, **expiry_of(line.get("ttl_ms", "0"), line.get("expires_at", "0"), "exact" in line))
        case "put_keeping_ttl":
            await call(on.put, key, value, keep_ttl=True)
        case "delete":
            await call(on.delete, key)
        case _:
            raise AssertionError(f"the runner does not know {verb}")
    return ""


async def on_database(db: Any, verb: str, line: Line) -> str:
    options = conformance.options(line.get("options", ""))
    match verb:
        case "connect":
            handles[line["as"]] = await call(ferrite_client.open if IS_BLOCKING else aio.open, line["endpoints"], **options)
        case "with_deadline":
            handles[line["as"]] = db.with_deadline(int(line["deadline_ms"]) / 1000)
        case "close":
            db.close()
        case "timestamp":
            return number_text(await call(db.timestamp))
        case "begin":
            handles[line["as"]] = await begin(db, line)
        case "snapshot":
            ts = int(line["ts"]) if "ts" in line else None
            handles[line["as"]] = db if ts == ferrite_client.LATEST else db.snapshot(ts)
        case "stale_snapshot":
            handles[line["as"]] = db.stale_snapshot(**range_of(line))
        case "run":
            return await run(db, line)
        case "apply":
            return await apply(db, line)
        case "outcome":
            outcome = await call(db.outcome, line["token"])
            return f"outcome={outcome.state} {number_text(outcome.commit_ts)}"
        case "lock":
            lock = handles[line["as"]] = await call(db.lock, key_of(line), value=bytes.fromhex(line.get("value", "")), **options)
            return number_text(lock.token)
        case "watch":
            keys = range_of(line) if line["match"] == "range" else {line["match"]: key_of(line, "start")}
            watch = handles[line["as"]] = await call(db.watch, **keys, **options)
            return number_text(watch.checkpoint)
        case _:
            return await on_keys(db, verb, line)
    return ""


async def on_transaction(txn: Any, verb: str, line: Line) -> str:
    match verb:
        case "batch_put":
            for pair in list_of(line, "pairs"):
                await call(txn.put, *map(bytes.fromhex, pair.split(":")))
        case "delete_range":
            return number_text(await call(txn.delete_range, **range_of(line)))
        case "guard":
            await call(txn.guard, handles[line["lease"]])
        case "rollback_to":
            await txn.rollback_to(int(line["savepoint"]))
        case "commit" | "rollback" if IS_BLOCKING:
            # The end of a block does not return the commit timestamp.
            return number_text(await call(getattr(txn._txn, verb)().wait))
        case "commit" | "rollback" | "savepoint":
            return number_text(await getattr(txn, verb)())
        case _:
            return await on_keys(txn, verb, line)
    return ""


async def operate(operation: str, line: Line) -> str:
    noun, _, verb = operation.partition(".")
    on: Any = handles.get(line.get("on", ""))
    match noun:
        case "txns":
            return await on_database(on, verb, line)
        case "txn":
            return await on_transaction(on, verb, line)
        case "lease":
            return number_text(int(on.is_held if verb == "is_held" else await call(getattr(on, verb))))
        case "watch":
            batch = await call(next if IS_BLOCKING else anext, on, None)
            if batch is None:
                raise ferrite_client.ClosedError("the loop over the watch has ended", "", False, None)
            changes = ",".join(map(change_text, batch.changes))
            return f"number={batch.checkpoint} snapshot={str(batch.snapshot).lower()} changes={changes}"
        case "drop":
            handles.pop(line["on"]).close()
            return ""
        case _:
            return await on_keys(on, verb, line)


asyncio.run(conformance.main(operate))
