"""The conformance runner of `aio.open` and `RawClient`, or with `--blocking` of `open`. See bindings/conformance/src/protocol.rs."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import ferrite_client as ferrite
from ferrite_client import Check, Mutation, aio, tuples
from ferrite_client.codec import Key, encode_key

Line = dict[str, str]

IS_BLOCKING = "--blocking" in sys.argv
#: A case can start several calls that wait for each other.
threads = ThreadPoolExecutor(32)
handles: dict[str, Any] = {}
tasks: dict[str, asyncio.Task[None]] = {}


class FunctionError(Exception):
    """The exception of a run's function."""


async def call(method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Calls a method that has the same signature in both APIs."""
    if IS_BLOCKING:
        return await asyncio.wrap_future(threads.submit(method, *arguments, **options))
    return await method(*arguments, **options)


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def pairs_text(pairs: list[tuple[bytes, bytes]]) -> str:
    return "pairs=" + ",".join(f"{key.hex()}:{value.hex()}" for key, value in pairs)


def number_text(number: int | None) -> str:
    return "" if number is None else f"number={number}"


def value_text(value: bytes | None) -> str:
    return "" if value is None else f"value={value.hex()}"


def milliseconds(expires_at: float | None) -> int:
    return round((expires_at or 0) * 1000)


def entries_text(entries: Iterable[tuple[bytes, ferrite.Entry[bytes] | None]]) -> str:
    texts = (f"{key.hex()}:{entry.value.hex()}:{entry.commit_ts}:{milliseconds(entry.expires_at)}" for key, entry in entries if entry)
    return "entries=" + ",".join(texts)


def checkpoint_text(of: Any) -> str:
    return f"number={of.checkpoint_ts} checkpoint={of.checkpoint or ''}"


def change_text(change: ferrite.Change[bytes]) -> str:
    old_value = "-" if change.old_value is None else change.old_value.hex()
    data = f"{change.key.hex()}:{(change.end_key or b'').hex()}:{(change.value or b'').hex()}:{old_value}"
    return f"{change.kind}:{data}:{change.commit_ts}:{change.start_ts}:{milliseconds(change.expires_at)}:{int(change.is_expiry)}"


def key_of(line: Line, name: str = "key") -> Key:
    key = bytes.fromhex(line.get(name, ""))
    return tuples.unpack(key) if "tuple" in line else key


def range_of(line: Line) -> dict[str, Key]:
    return {name: key_of(line, name) for name in (["prefix"] if "prefix" in line else ["start", "end"])}


def list_of(line: Line, name: str) -> list[str]:
    return [item for item in line.get(name, "").split(",") if item]


def keys_of(line: Line) -> list[bytes]:
    return [bytes.fromhex(key) for key in list_of(line, "keys")]


def pairs_of(line: Line) -> list[Any]:
    return [tuple(map(bytes.fromhex, pair.split(":"))) for pair in list_of(line, "pairs")]


def expiry_of(ttl_ms: str, expires_at: str) -> dict[str, Any]:
    return {"ttl": int(ttl_ms) / 1000 or None, "expires_at": int(expires_at) / 1000 or None}


def check_of(text: str) -> Check:
    kind, key, value, commit_ts = text.split(":")
    operands: dict[str, list[object]] = {"value": [bytes.fromhex(value)], "commit_ts": [int(commit_ts)]}
    if kind.startswith("at_"):
        operands[kind] = [int(bytes.fromhex(value))]
    check: Check = getattr(Check, kind)(bytes.fromhex(key), *operands.get(kind, []))
    return check


def mutation_of(text: str) -> Mutation:
    kind, key, value, operand, ttl_ms, expires_at = text.split(":")
    if kind == "delete":
        return Mutation.delete(bytes.fromhex(key))
    if kind in ("put", "keep"):
        return Mutation.put(bytes.fromhex(key), bytes.fromhex(value), keep_ttl=kind == "keep", **expiry_of(ttl_ms, expires_at))
    mutation: Mutation = getattr(Mutation, kind)(bytes.fromhex(key), int(operand), **expiry_of(ttl_ms, expires_at))
    return mutation


def seconds(text: str) -> float:
    return float(text[:-2]) / 1000 if text.endswith("ms") else float(text[:-1])


def options_of(line: Line) -> dict[str, Any]:
    """The options of the case as keyword arguments."""
    found: dict[str, Any] = {}
    for option in list_of(line, "options"):
        name, _, value = option.partition("=")
        name = name.replace("-", "_")
        if name in ("keyspace", "after"):
            found[name] = value
        elif name in ("buffer_bytes_max", "lock_after"):
            found[name] = int(value)
        elif name in ("deadline", "progress_interval", "ttl", "wait"):
            found[name] = seconds(value)
        elif name == "lock_wait":
            found[name] = 0 if value == "no" else seconds(value)
        else:
            found[name] = value in ("", "true")
    return found


async def connect(function: Callable[..., Any], line: Line) -> str:
    try:
        handles[line["as"]] = await call(function, line["endpoints"], **options_of(line))
    except TypeError as error:
        # A wrong name in a text is an unknown keyword here.
        raise ferrite.ConfigurationError(str(error), "see the signature", False, None) from error
    return ""


async def run(db: Any, line: Line) -> str:
    key, calls = key_of(line), 0

    async def step(method: Callable[..., Any], *arguments: Any) -> Any:
        return method(*arguments) if IS_BLOCKING else await method(*arguments)

    async def increment(txn: Any) -> bytes:
        nonlocal calls
        calls += 1
        value = b"%d" % (int(await step(txn.get_for_update, key) or b"0") + 1)
        if calls <= int(line.get("conflicts", "0")):
            await step(db.apply, [], [Mutation.add(key, 100)])
        await step(txn.put, key, value)
        match line.get("then"):
            case "fail":
                raise FunctionError
            case "commit":
                await step(txn.commit)
            case "run":
                await step(db.run, increment)
        return value

    try:
        value = await call(db.run, (lambda txn: asyncio.run(increment(txn))) if IS_BLOCKING else increment, **options_of(line))
    except FunctionError:
        return number_text(calls)
    return f"{number_text(calls)} {value_text(value)}"


async def apply(method: Callable[..., Any], line: Line) -> str:
    checks = [*map(check_of, list_of(line, "checks")), *(handles[name].guard() for name in list_of(line, "lease"))]
    applied = await call(method, checks, map(mutation_of, list_of(line, "mutations")))
    if applied:
        return f"{number_text(applied.commit_ts)} counters={','.join(map(str, applied.counters))}"
    return f"failed={applied.failed_check} {entries_text([(b'', applied.current)])}"


async def scanned(method: Callable[..., Any], line: Line) -> list[Any]:
    flags = {name: True for name in ("reverse", "keys_only") if line.get(name) == "true"}
    scan = method(**range_of(line), limit=int(line["limit"]) if "limit" in line else None, **flags)
    stop, leave, found = int(line.get("stop", "0")), int(line.get("leave", "0")), []
    if IS_BLOCKING:
        found = await call(list, scan)
    else:
        async for pair in scan:
            found.append(pair)
            if len(found) in (stop, leave):
                break
        if leave:
            found += [pair async for pair in scan]
    return [(encode_key(key), value) for key, value in found]


async def on_raw(raw: ferrite.RawClient, verb: str, line: Line) -> str:
    key, ttl = bytes.fromhex(line.get("key", "")), int(line["ttl_ms"]) / 1000 if "ttl_ms" in line else None
    start, end = bytes.fromhex(line.get("start", "")), bytes.fromhex(line.get("end", ""))
    match verb:
        case "connect":
            return await connect(ferrite.RawClient.connect, line)
        case "with_replica_reads":
            handles[line["as"]] = raw.with_replica_reads()
        case "put":
            await raw.put(key, bytes.fromhex(line.get("value", "")), ttl=ttl)
        case "batch_get":
            return pairs_text(await raw.batch_get(keys_of(line)))
        case "batch_put":
            await raw.batch_put(pairs_of(line), ttl=ttl)
        case "batch_delete":
            await raw.batch_delete(keys_of(line))
        case "delete_range":
            await raw.delete_range(start, end)
        case "checksum":
            return number_text((await raw.checksum(start, end)).pairs)
        case "compare_and_swap":
            expected, new = (bytes.fromhex(line[name]) if name in line else None for name in ("expected", "new"))
            swap = await raw.compare_and_swap(key, expected, new)
            return f"swapped={str(swap.done).lower()} {value_text(swap.previous)}"
        case "ttl":
            left = await raw.ttl(key)
            return "ttl=" + ("missing" if left is None else "forever" if left == math.inf else str(int(left)))
        case _:
            return await on_client(raw, verb, line)
    return ""


async def on_client(db: Any, verb: str, line: Line) -> str:
    match verb:
        case "connect":
            return await connect(ferrite.open if IS_BLOCKING else aio.open, line)
        case "with_deadline":
            handles[line["as"]] = db.with_deadline(int(line["deadline_ms"]) / 1000)
        case "close":
            db.close()
        case "metrics":
            return value_text(db.metrics().encode())
        case "begin":
            handles[line["as"]] = await call(db.begin, **options_of(line))
        case "snapshot":
            handles[line["as"]] = db.snapshot(int(line.get("ts", "0")), read_from=line.get("read_from", "leader"))
        case "stale_snapshot":
            handles[line["as"]] = db.stale_snapshot(**range_of(line))
        case "run":
            return await run(db, line)
        case "apply" | "try_apply":
            return await apply(getattr(db, verb), line)
        case "outcome":
            outcome = await call(db.outcome, line["token"])
            return f"outcome={outcome.state} {number_text(outcome.commit_ts)}"
        case "lock":
            handles[line["as"]] = await call(db.lock, key_of(line), value=bytes.fromhex(line.get("value", "")), **options_of(line))
            return number_text(handles[line["as"]].token)
        case "watch":
            keys = range_of(line) if line["match"] == "range" else {line["match"]: key_of(line, "start")}
            handles[line["as"]] = await call(db.watch, **keys, **options_of(line))
            return checkpoint_text(handles[line["as"]])
        case _:
            return await on_keys(db, verb, line)
    return ""


async def on_keys(on: Any, verb: str, line: Line) -> str:
    """The calls of a database, a snapshot and a transaction."""
    key, value, keys = key_of(line), bytes.fromhex(line.get("value", "")), keys_of(line)
    match verb:
        case "get" | "get_for_update" | "holder":
            return value_text(await call(getattr(on, verb), key))
        case "get_entry":
            return entries_text([(b"", await call(on.get_entry, key))])
        case "expiry":
            return number_text(milliseconds((await call(on.get_entry, key)).expires_at))
        case "stale_time":
            return number_text(milliseconds(await call(on.stale_time)))
        case "batch_get" | "batch_get_for_update":
            found = zip(keys, await call(getattr(on, verb.replace("batch_get", "get_many")), keys), strict=True)
            return pairs_text(sorted({(key, value) for key, value in found if value is not None}))
        case "batch_get_entries":
            return entries_text(sorted(zip(keys, await call(on.get_entries, keys), strict=True)))
        case "scan":
            return pairs_text(await scanned(on.scan, line))
        case "scan_entries":
            return entries_text(await scanned(on.scan_entries, line))
        case "put":
            await call(on.put, key, value, **expiry_of(line.get("ttl_ms", "0"), line.get("expires_at", "0")))
        case "put_keeping_ttl":
            await call(on.put, key, value, keep_ttl=True)
        case "batch_put":
            await call(on.put_many, pairs_of(line))
        case "insert":
            await call(on.insert, key, value)
        case "delete":
            await call(on.delete, key)
        case "delete_range":
            return number_text(await call(on.delete_range, **range_of(line)))
        case "lock_keys":
            await call(on.lock_keys, keys)
        case "guard":
            await call(on.guard, handles[line["lease"]])
        case "rollback_to":
            await call(on.rollback_to, int(line["savepoint"]))
        case _:
            return number_text(await call(getattr(on, verb)))
    return ""


async def operate(operation: str, line: Line) -> str:
    noun, _, verb = operation.partition(".")
    on: Any = handles.get(line.get("on", ""))
    match noun:
        case "raw":
            return await on_raw(on, verb, line)
        case "txns":
            return await on_client(on, verb, line)
        case "lease":
            return number_text(int(on.is_held if verb == "is_held" else await call(getattr(on, verb))))
        case "watch":
            batch = await call(next if IS_BLOCKING else anext, on, None)
            if batch is None:
                raise ferrite.ClosedError("the loop over the watch has ended", "", False, None)
            changes = ",".join(map(change_text, batch.changes))
            return f"{checkpoint_text(batch)} snapshot={str(batch.snapshot).lower()} changes={changes}"
        case "drop":
            if hasattr(handles.pop(line["on"]), "close"):
                on.close()
            return ""
        case _:
            return await on_keys(on, verb, line)


async def serve(number: str, operation: str, line: Line) -> None:
    try:
        say(f"{number} ok {await operate(operation, line)}".rstrip())
    except asyncio.CancelledError:
        say(f"{number} error class=cancelled retryable=false")
    except ferrite.FerriteError as error:
        told = f"class={error.kind} retryable={str(error.retryable).lower()}"
        if error.reason is not None:
            told += f" reason={error.reason}"
        if error.token is not None:
            told += f" token={error.token}"
        if isinstance(error, ferrite.CheckFailedError):
            told += f" failed={error.failed_check} {entries_text([(b'', error.current)])}"
        say(f"{number} error {told} hint={error.hint.encode().hex()} message={str(error).encode().hex()}")
    except Exception as error:
        say(f"{number} error class=case retryable=false message={repr(error).encode().hex()}")
    finally:
        tasks.pop(number, None)


async def main() -> None:
    reader = asyncio.StreamReader(limit=1 << 26)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while text := (await reader.readline()).decode().strip():
        number, operation, *parts = text.split(" ")
        line = dict(part.split("=", 1) for part in parts)
        if operation == "cancel":
            tasks[line["call"]].cancel()
            say(f"{number} ok")
        else:
            tasks[number] = asyncio.create_task(serve(number, operation, line))


if __name__ == "__main__":
    asyncio.run(main())
