"""The Python program of the atomicity test; see bindings/conformance/src/atomicity/mod.rs."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import warnings
from collections.abc import Awaitable, Callable
from typing import Any

from ferrite_client import FerriteError, aio


async def outcome_of(call: Awaitable[Any]) -> str:
    try:
        await call
    except FerriteError as error:
        return error.kind
    except (asyncio.CancelledError, TimeoutError):
        return "cancelled"
    return "ok"


async def perform(idiom: str, pause: float, call: Awaitable[Any]) -> str | asyncio.Future[Any]:
    """Returns the outcome, or the task of a `together` step."""
    if idiom == "timeout":
        return await outcome_of(asyncio.wait_for(call, pause))
    if idiom == "wait":
        outcome = await outcome_of(call)
        await asyncio.sleep(pause)
        return outcome
    task = asyncio.ensure_future(call)
    if idiom == "together":
        return task
    if idiom != "interrupt" and pause > 0:
        await asyncio.sleep(pause)
    if idiom == "ignore":
        return "-"
    task.cancel()
    return await outcome_of(task)


async def transact(txns: aio.Database[bytes], request: str) -> None:
    number, _, *parts = request.split()
    line = dict(part.split("=") for part in parts)
    txn = await txns.begin(
        pessimistic=line["pessimistic"] == "1",
        lock_wait=int(line["lock_wait"]) / 1000,
        deadline=int(line["deadline"]) / 1000,
    )
    savepoint = 0
    calls: dict[str, Callable[[bytes, bytes], Awaitable[Any]]] = {
        "put": txn.put,
        "insert": txn.insert,
        "lock": lambda key, _: txn.get_for_update(key),
        "undo": lambda *_: txn.rollback_to(savepoint),
        "commit": lambda *_: txn.commit(),
    }
    outcomes: list[str | asyncio.Future[Any]] = []
    for step in line["steps"].split(","):
        idiom, operation, key, value, pause = step.split(":")
        # A call starts with its task, so the earlier tasks must run first.
        await asyncio.sleep(0)
        if operation in calls:
            call = calls[operation](key.encode(), value.encode())
            outcomes.append(await perform(idiom, int(pause) / 1000, call))
            continue
        if operation == "savepoint":
            savepoint = await txn.savepoint()
        else:
            outcomes = [outcome if isinstance(outcome, str) else await outcome_of(outcome) for outcome in outcomes]
        outcomes.append("ok")
    with contextlib.suppress(FerriteError):
        await txn.rollback()
    text = ",".join(outcome if isinstance(outcome, str) else "-" for outcome in outcomes)
    print(f"{number} ok outcomes={text}", flush=True)


def report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Logs every unretrieved exception, except those of the calls that are ignored on purpose."""
    if not isinstance(context.get("exception"), FerriteError):
        loop.default_exception_handler(context)


async def main() -> None:
    asyncio.get_running_loop().set_exception_handler(report)
    txns = await aio.open(sys.argv[1], keyspace="DEFAULT", deadline=60)
    tasks: set[asyncio.Task[None]] = set()
    while request := await asyncio.to_thread(sys.stdin.readline):
        task = asyncio.create_task(transact(txns, request))
        tasks.add(task)
        task.add_done_callback(tasks.discard)


if __name__ == "__main__":
    # Calls that are cancelled before they start cause these warnings.
    warnings.simplefilter("ignore", RuntimeWarning)
    asyncio.run(main())
