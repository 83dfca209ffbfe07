"""The runner of the conformance suite: operations come on standard input, see bindings/conformance/src/protocol.rs."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import ferrite_client as ferrite

Operate = Callable[[str, dict[str, str]], Awaitable[str]]

handles: dict[str, Any] = {}
tasks: dict[str, asyncio.Task[None]] = {}


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def pairs_text(pairs: list[tuple[bytes, bytes]]) -> str:
    return "pairs=" + ",".join(f"{key.hex()}:{value.hex()}" for key, value in pairs)


def number_text(number: int | None) -> str:
    return "" if number is None else f"number={number}"


def value_text(value: bytes | None) -> str:
    return "" if value is None else f"value={value.hex()}"


def entries_text(entries: Iterable[ferrite.Entry | None]) -> str:
    texts = (f"{entry.key.hex()}:{entry.value.hex()}:{entry.commit_ts}:{entry.expires_at or 0}" for entry in entries if entry)
    return "entries=" + ",".join(texts)


class FunctionError(Exception):
    """The exception of a run's function."""


async def ran(line: dict[str, str], txns: ferrite.TxnClient) -> str:
    key, calls = bytes.fromhex(line["key"]), 0

    async def increment(txn: ferrite.Transaction) -> bytes:
        nonlocal calls
        calls += 1
        value = b"%d" % (int(await txn.get_for_update(key) or b"0") + 1)
        if calls <= int(line.get("conflicts", "0")):
            await txns.apply([], [ferrite.Mutation.add(key, 100)])
        await txn.put(key, value)
        if line.get("then") == "fail":
            raise FunctionError
        if line.get("then") == "commit":
            await txn.commit()
        return value

    try:
        value = await txns.run(increment, **options(line.get("options", "")))
    except FunctionError:
        return number_text(calls)
    return f"{number_text(calls)} {value_text(value)}"


def check_of(text: str) -> ferrite.Check:
    kind, key, value, commit_ts = text.split(":")
    operands: dict[str, list[object]] = {"value": [bytes.fromhex(value)], "commit_ts": [int(commit_ts)]}
    if kind.startswith("at_"):
        operands[kind] = [int(bytes.fromhex(value))]
    check: ferrite.Check = getattr(ferrite.Check, kind)(bytes.fromhex(key), *operands.get(kind, []))
    return check


def expiry_of(ttl_ms: str, expires_at: str, exact: bool) -> dict[str, Any]:
    if exact:
        return {"ttl_ms": int(ttl_ms) or None, "expires_at_ms": int(expires_at) or None}
    return {"ttl": int(ttl_ms) / 1000 or None, "expires_at": int(expires_at) or None}


def mutation_of(text: str, expiry_of: Callable[[str, str, bool], dict[str, Any]] = expiry_of) -> ferrite.Mutation:
    kind, key, value, operand, ttl_ms, expires_at, exact = text.split(":")
    if kind == "delete":
        return ferrite.Mutation.delete(bytes.fromhex(key))
    expiry = expiry_of(ttl_ms, expires_at, exact == "1")
    if kind in ("put", "keep"):
        return ferrite.Mutation.put(bytes.fromhex(key), bytes.fromhex(value), keep_ttl=kind == "keep", **expiry)
    mutation: ferrite.Mutation = getattr(ferrite.Mutation, kind)(bytes.fromhex(key), int(operand), **expiry)
    return mutation


async def applied(line: dict[str, str], txns: ferrite.TxnClient) -> str:
    checks, mutations = (filter(None, line.get(name, "").split(",")) for name in ("checks", "mutations"))
    guards = [handles[line["lease"]].guard()] if "lease" in line else []
    result = await txns.apply([*map(check_of, checks), *guards], map(mutation_of, mutations))
    if result:
        return f"{number_text(result.commit_ts)} counters={','.join(map(str, result.counters))}"
    return f"failed={result.failed_check} {entries_text([result.current])}"


async def scanned(line: dict[str, str], on: Any) -> str:
    bounds = ["prefix"] if "prefix" in line else ["start", "end"]
    scan = on.scan(
        **{name: bytes.fromhex(line[name]) for name in bounds},
        limit=int(line.get("limit", "0")),
        reverse=line.get("reverse") == "true",
        keys_only=line.get("keys_only") == "true",
    )
    stop, leave, found = int(line.get("stop", "0")), int(line.get("leave", "0")), []
    async for pair in scan:
        found.append(pair)
        if len(found) in (stop, leave):
            break
    if leave:
        found += [pair async for pair in scan]
    return pairs_text(found)


async def watched(line: dict[str, str], on: Any) -> str:
    start, end = bytes.fromhex(line["start"]), bytes.fromhex(line["end"])
    keys = {"start": start, "end": end} if line["match"] == "range" else {line["match"]: start}
    watch = handles[line["as"]] = await on.watch(**keys, **options(line.get("options", "")))
    return number_text(watch.checkpoint)


def batch_text(batch: ferrite.ChangeBatch) -> str:
    def text(change: ferrite.Change) -> str:
        old_value = "-" if change.old_value is None else change.old_value.hex()
        data = f"{change.key.hex()}:{change.end_key.hex()}:{change.value.hex()}:{old_value}"
        expiry = f"{change.expires_at or 0}:{change.expires_at_ms or 0}:{int(change.is_expiry)}"
        return f"{change.kind}:{data}:{change.commit_ts}:{change.start_ts}:{expiry}:{change.value_ts}"

    return f"number={batch.checkpoint} snapshot={str(batch.snapshot).lower()} changes={','.join(map(text, batch.changes))}"


def seconds(text: str) -> float:
    return float(text[:-2]) / 1000 if text.endswith("ms") else float(text[:-1])


def options(text: str) -> dict[str, Any]:
    """The options of the case as keyword arguments."""
    found: dict[str, Any] = {}
    for option in filter(None, text.split(",")):
        name, _, value = option.partition("=")
        name = name.replace("-", "_")
        if name == "keyspace":
            found[name] = value
        elif name in ("after", "buffer_bytes_max", "lock_after"):
            found[name] = int(value)
        elif name in ("deadline", "progress_interval", "ttl", "wait"):
            found[name] = seconds(value)
        elif name == "lock_wait":
            found[name] = 0 if value == "no" else seconds(value)
        else:
            found[name] = value in ("", "true")
    return found


async def connected(kind: Any, line: dict[str, str]) -> str:
    try:
        call = kind.connect(line["endpoints"], **options(line.get("options", "")))
    except TypeError as error:
        # A wrong name in a text is an unknown keyword here.
        raise ferrite.ConfigurationError(str(error), "see the signature", False, None) from error
    handles[line["as"]] = await call
    return ""


async def operate(operation: str, line: dict[str, str]) -> str:
    if operation == "raw.connect":
        return await connected(ferrite.RawClient, line)
    if operation == "txns.connect":
        return await connected(ferrite.TxnClient, line)
    if operation == "drop":
        dropped = handles.pop(line["on"])
        if isinstance(dropped, ferrite.Watch):
            dropped.close()
        return ""
    on = handles[line["on"]]
    verb = operation.split(".")[1]
    key, value = bytes.fromhex(line.get("key", "")), bytes.fromhex(line.get("value", ""))
    keys = [bytes.fromhex(key) for key in filter(None, line.get("keys", "").split(","))]
    pairs = [pair.split(":") for pair in filter(None, line.get("pairs", "").split(","))]
    byte_pairs = [(bytes.fromhex(key), bytes.fromhex(value)) for key, value in pairs]
    ttl = {"ttl": int(line["ttl_ms"]) / 1000} if "ttl_ms" in line else {}
    if "expires_at" in line:
        ttl["expires_at"] = int(line["expires_at"])
    if "exact" in line:
        ttl = expiry_of(line.get("ttl_ms", "0"), line.get("expires_at", "0"), True)
    if verb in ("get", "get_for_update", "holder"):
        return value_text(await getattr(on, verb)(key))
    if verb in ("batch_get", "batch_get_for_update"):
        return pairs_text(await getattr(on, verb)(keys))
    if verb in ("batch_delete", "lock_keys"):
        await getattr(on, verb)(keys)
    elif verb == "delete":
        await on.delete(key)
    elif verb in ("put", "insert"):
        await getattr(on, verb)(key, value, **ttl)
    elif verb == "batch_put":
        await on.batch_put(byte_pairs, **ttl)
    elif verb == "delete_range":
        return number_text(await on.delete_range(bytes.fromhex(line["start"]), bytes.fromhex(line["end"])))
    elif verb == "get_entry":
        return entries_text([await on.get_entry(key)])
    elif verb == "batch_get_entries":
        return entries_text(await on.batch_get_entries(keys))
    elif verb == "scan_entries":
        start, end = bytes.fromhex(line["start"]), bytes.fromhex(line["end"])
        scan = on.scan_entries(start, end, limit=int(line.get("limit", "0")), reverse=line.get("reverse") == "true")
        return entries_text([entry async for entry in scan])
    elif verb == "put_keeping_ttl":
        await on.put(key, value, keep_ttl=True)
    elif verb == "expiry":
        return number_text((await on.get_entry(key)).expires_at_ms or 0)
    elif verb == "lock":
        lease = handles[line["as"]] = await on.lock(key, value=value, **options(line["options"]))
        return number_text(lease.token)
    elif verb == "is_held":
        return number_text(int(on.is_held))
    elif verb in ("lost", "release"):
        return number_text(int(await getattr(on, verb)()))
    elif verb == "guard":
        await on.guard(handles[line["lease"]])
    elif verb == "run":
        return await ran(line, on)
    elif verb == "apply":
        return await applied(line, on)
    elif verb == "outcome":
        outcome = await on.outcome(line["token"])
        return f"outcome={outcome.state} {number_text(outcome.commit_ts)}"
    elif verb == "checksum":
        return number_text((await on.checksum(bytes.fromhex(line["start"]), bytes.fromhex(line["end"]))).pairs)
    elif verb == "compare_and_swap":
        expected, new = (bytes.fromhex(line[name]) if name in line else None for name in ("expected", "new"))
        swap = await on.compare_and_swap(key, expected, new)
        return f"swapped={str(swap.done).lower()} {value_text(swap.previous)}"
    elif verb == "ttl":
        left = await on.ttl(key)
        return "ttl=" + ("missing" if left is None else "forever" if left == math.inf else str(int(left)))
    elif verb == "scan":
        return await scanned(line, on)
    elif verb == "watch":
        return await watched(line, on)
    elif verb == "next":
        return batch_text(await on.next())
    elif verb == "begin":
        handles[line["as"]] = await on.begin(**options(line.get("options", "")))
    elif verb == "timestamp":
        return number_text(await on.timestamp())
    elif verb == "snapshot":
        ts = int(line["ts"]) if "ts" in line else None
        handles[line["as"]] = on.snapshot(ts, read_from=line.get("read_from", "leader"))
    elif verb == "gc":
        return number_text(await on.gc(int(line["ts"])))
    elif verb == "resolve_locks":
        return number_text(await on.resolve_locks(bytes.fromhex(line["start"]), bytes.fromhex(line["end"]), int(line["ts"])))
    elif verb == "with_deadline":
        handles[line["as"]] = on.with_deadline(int(line["deadline_ms"]) / 1000)
    elif verb == "with_replica_reads":
        handles[line["as"]] = on.with_replica_reads()
    elif verb == "close":
        on.close()
    elif verb == "metrics":
        return value_text(on.metrics().encode())
    elif verb == "start_ts":
        return number_text(await on.start_ts())
    elif verb == "savepoint":
        return number_text(await on.savepoint())
    elif verb == "rollback_to":
        await on.rollback_to(int(line["savepoint"]))
    elif verb == "commit":
        return number_text(await on.commit())
    elif verb == "rollback":
        await on.rollback()
    else:
        raise AssertionError(f"the runner does not know {operation}")
    return ""


async def serve(operate: Operate, number: str, operation: str, line: dict[str, str]) -> None:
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
        say(f"{number} error {told} hint={error.hint.encode().hex()} message={str(error).encode().hex()}")
    except Exception as error:
        say(f"{number} error class=case retryable=false message={repr(error).encode().hex()}")
    finally:
        tasks.pop(number, None)


async def main(operate: Operate) -> None:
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
            tasks[number] = asyncio.create_task(serve(operate, number, operation, line))


if __name__ == "__main__":
    asyncio.run(main(operate))
