"""Tests what is specific to asyncio in `ferrite_client.aio`: `awaited.py ENDPOINT`."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import pickle
import sys
import unittest
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import ferrite_client
from ferrite_client import AbortedError, ClosedError, ConflictError, aio, database

ENDPOINT = sys.argv.pop(1)
TIMEOUT_SECONDS = 60
Txn = aio.Transaction[str]


async def cancel_after(turns: int, work: Awaitable[object]) -> bool:
    """Cancels a task after some turns of the event loop. Returns False if it had already finished."""
    task = asyncio.ensure_future(work)
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    return task.cancelled()


class Case(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.db = await aio.open(ENDPOINT, text=True, deadline=TIMEOUT_SECONDS)
        self.addCleanup(self.db.close)

    def key(self, *elements: object) -> tuple[object, ...]:
        return self.id(), *elements

    async def names(self) -> list[object]:
        return [name async for (_, name), _ in self.db.scan(self.key())]


class CommitRule(Case):
    async def assert_incomplete(self, mistake: Callable[[Txn], Awaitable[object]]) -> None:
        attempts = 0

        async def function(txn: Txn) -> None:
            nonlocal attempts
            attempts += 1
            await txn.put(self.key("debit"), "1")
            with contextlib.suppress(TypeError, ValueError):
                await mistake(txn)

        with self.assertRaises(AbortedError) as in_run:
            await self.db.run(function)
        with self.assertRaises(AbortedError) as in_block:
            async with self.db.begin() as txn:
                await function(txn)
        for error in in_run.exception, in_block.exception:
            self.assertEqual((error.reason, error.retryable), ("incomplete", False))
        self.assertEqual((attempts, await self.names()), (2, []))

    def failing_writes(self) -> list[Callable[[Any], Awaitable[object]]]:
        key = self.key("credit")
        return [
            lambda txn: txn.put(key, 1),
            lambda txn: txn.put(key),
            lambda txn: txn.put(key, "1", ttl=0),
            lambda txn: txn.put(key, "1", ttl=1, keep_ttl=True),
            lambda txn: asyncio.gather(txn.put(key, "1"), txn.delete(None), return_exceptions=True),
            lambda txn: cancel_after(0, txn.put(key, "1")),
            lambda txn: cancel_after(1, txn.get_for_update(key)),
        ]

    async def test_a_failed_write_fails_the_commit(self) -> None:
        for write in self.failing_writes():
            await self.assert_incomplete(write)

    async def test_a_savepoint_undoes_a_failed_write(self) -> None:
        async with self.db.begin() as txn:
            await txn.put(self.key("kept"), "1")
            for write in self.failing_writes():
                savepoint = await txn.savepoint()
                with contextlib.suppress(TypeError, ValueError):
                    await write(txn)
                await txn.rollback_to(savepoint)
        self.assertEqual(await self.names(), ["kept"])

    async def test_a_forgotten_await_fails_the_commit(self) -> None:
        async def write(txn: Any) -> None:
            txn.put(self.key("credit"), "1")

        async def roll_back(txn: Any) -> None:
            txn.rollback()

        for mistake in write, roll_back:
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                await self.assert_incomplete(mistake)
                gc.collect()
            self.assertRegex(str(caught[0].message), "Transaction.* was never awaited")

    async def test_a_task_that_is_still_scanning_fails_the_commit(self) -> None:
        tasks = []

        async def start(txn: Txn) -> None:
            tasks.append(asyncio.ensure_future(anext(txn.scan(self.key()))))
            await asyncio.sleep(0)

        await self.assert_incomplete(start)
        await asyncio.gather(*tasks, return_exceptions=True)

    async def test_a_cancelled_read_does_not_fail_the_commit(self) -> None:
        for number in range(30):
            async with self.db.begin() as txn:
                await txn.put(self.key(number), "1")
                await cancel_after(number % 3, txn.get(self.key()) if number % 2 else anext(txn.scan(self.key())))
        self.assertEqual(await self.names(), list(range(30)))

    async def test_run_rejects_work_that_would_follow_the_commit(self) -> None:
        async def write(txn: Txn) -> None:
            await txn.put(self.key("late"), "1")

        async def return_coroutine(txn: Txn) -> object:
            return write(txn)

        async def return_scan(txn: Txn) -> object:
            await write(txn)
            return txn.scan()

        async def generate(txn: Txn) -> AsyncIterator[object]:
            yield txn

        functions: list[Any] = [return_coroutine, return_scan, generate, lambda _: "blocking"]
        for function in functions:
            with self.assertRaisesRegex(TypeError, "the function of run"):
                await self.db.run(function)
        self.assertEqual(await self.names(), [])


class Tasks(Case):
    async def test_twelve_tasks_sell_two_seats(self) -> None:
        async def book(customer: int) -> bool:
            async def function(txn: Txn) -> bool:
                is_free = len([seat async for seat in txn.scan(self.key())]) < 2
                if is_free:
                    await txn.put(self.key(customer), "booked")
                return is_free

            return await self.db.run(function)

        self.assertEqual(sum(await asyncio.gather(*map(book, range(12)))), 2)
        self.assertEqual(len(await self.names()), 2)

    async def test_a_task_can_start_a_run_after_the_function_that_created_it(self) -> None:
        has_ended = asyncio.Event()

        async def later() -> None:
            await has_ended.wait()
            await self.db.run(lambda txn: txn.put(self.key("later"), ""))

        async def start(_: Txn) -> list[asyncio.Task[None]]:
            return [asyncio.create_task(later())]

        tasks = await self.db.run(start)
        has_ended.set()
        await asyncio.gather(*tasks)
        self.assertEqual(await self.names(), ["later"])

    async def test_a_cancelled_run_frees_its_locks(self) -> None:
        has_locked = asyncio.Event()

        async def hang(txn: Txn) -> None:
            await txn.put(self.key(), "never")
            has_locked.set()
            await asyncio.Event().wait()

        task = asyncio.create_task(self.db.run(hang, pessimistic=True))
        await has_locked.wait()
        self.assertTrue(await cancel_after(0, task))
        self.assertIsNone(await self.db.run(lambda txn: txn.get_for_update(self.key()), pessimistic=True))

    async def test_cancelled_reads_of_a_scan_and_a_watch_lose_nothing(self) -> None:
        async with self.db.watch(self.key()) as watch:
            await self.db.put(self.key(1), "a")
            scan = self.db.scan(self.key())
            self.assertTrue(await cancel_after(1, anext(scan)) and await cancel_after(1, anext(watch)))
            self.assertEqual([pair async for pair in scan], [(self.key(1), "a")])
            while not (changes := (await anext(watch)).changes):
                pass
            self.assertEqual((changes[0].key, changes[0].value), (self.key(1), "a"))
        self.assertEqual([batch async for batch in watch], [])

    async def test_blocks_end_what_they_opened(self) -> None:
        async with aio.open(ENDPOINT) as db:
            derived = db.with_deadline(TIMEOUT_SECONDS)
            with self.assertRaises(KeyError):
                async with derived.lock(self.key(), value="me"), derived.begin() as txn:
                    self.assertEqual(await derived.holder(self.key()), b"me")
                    await txn.put(self.key("raised"), "1")
                    raise KeyError
            async with await asyncio.create_task(derived.begin()) as txn:
                await txn.put(self.key("rolled back"), "1")
                await txn.rollback()
        self.assertEqual((await self.db.holder(self.key()), await self.names()), (None, []))
        with self.assertRaises(ClosedError):
            await db.get("key")


class BothApis(Case):
    def test_methods_have_the_same_parameters(self) -> None:
        def parameters(function: Any) -> list[object]:
            return [(item.name, item.kind, item.default) for item in inspect.signature(function).parameters.values()]

        self.assertEqual(parameters(aio.open), parameters(database.open))
        for kind in "Database", "Transaction", "Watch", "Lock":
            for name, method in inspect.getmembers(getattr(database, kind), inspect.isfunction):
                if not name.startswith("_"):
                    self.assertEqual(parameters(getattr(getattr(aio, kind), name)), parameters(method), name)

    async def test_a_commit_that_yields_to_a_lock_is_a_conflict(self) -> None:
        db = ferrite_client.open(ENDPOINT, deadline=TIMEOUT_SECONDS)

        def blocking() -> None:
            with db.begin() as txn:
                # Each value fills a request. A commit that has locked one key must not wait for the other.
                for name in "free", "locked":
                    txn.put(self.key(name), bytes(1 << 20))

        async with self.db.begin(pessimistic=True) as older:
            await older.put(self.key("locked"), "older")
            younger = asyncio.create_task(asyncio.to_thread(blocking))
            # It yields once it has found the lock's holder alive, and then waits for that transaction to end.
            while "kv_check_txn_status" not in db.metrics() and not younger.done():
                await asyncio.sleep(0.01)
        with self.assertRaises(ConflictError) as released:
            await younger
        error = pickle.loads(pickle.dumps(released.exception))
        self.assertEqual((error.kind, error.reason, error.retryable), ("conflict", "conflict", True))


unittest.main()
