"""Tests what only Python's `run` has: blocking functions, cancellation, and calls that are forgotten."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import pickle
import warnings
import weakref
from collections.abc import Callable, Iterator

from ferrite_client import (
    AbortedError,
    Check,
    ClosedError,
    ConfigurationError,
    ExistsError,
    LeaseLostError,
    Mutation,
    Transaction,
    TxnClient,
    UndeterminedError,
)

KEY = b"idiom/run"


@contextlib.contextmanager
def raises(kind: type[BaseException]) -> Iterator[None]:
    try:
        yield
    except kind:
        return
    raise AssertionError(f"expected {kind.__name__}")


def blocking_function_is_retried(txns: TxnClient) -> None:
    seen: list[int] = []

    def increment(txn: Transaction) -> int:
        seen.append(int(txn.get(KEY).wait() or b"0"))
        if len(seen) == 1:
            txns.apply([], [Mutation.add(KEY, 100)]).wait()
        txn.put(KEY, b"%d" % (seen[-1] + 1)).wait()
        return seen[-1] + 1

    txns.run(lambda txn: txn.put(KEY, b"0")).wait()
    assert txns.run(increment).wait() == 101 and seen[0] == 0, seen


def misuse_commits_nothing(txns: TxnClient) -> None:
    async def asynchronous(txn: Transaction) -> None:
        await txn.delete(KEY)

    def forgets_write(txn: Transaction) -> None:
        txn.delete(KEY).wait()
        txn.put(KEY + b"/other", b"")

    def forgets_rollback(txn: Transaction) -> None:
        txn.delete(KEY).wait()
        txn.rollback()

    def ignores_failed_commit(txn: Transaction) -> None:
        txn.delete(KEY).wait()
        with raises(ConfigurationError):
            txn.commit().wait()

    misuses: list[tuple[Callable[[Transaction], object], type[Exception]]] = [
        (asynchronous, TypeError),
        (forgets_write, AbortedError),
        (forgets_rollback, ConfigurationError),
        (ignores_failed_commit, ConfigurationError),
    ]
    for function, kind in misuses:
        with warnings.catch_warnings(), raises(kind):
            warnings.simplefilter("ignore")
            txns.run(function).wait()
        assert txns.snapshot().get(KEY).wait() is not None, function


async def handled_rejection_does_not_fail_the_commit(txns: TxnClient) -> None:
    async def upsert(txn: Transaction) -> None:
        with raises(ExistsError):
            await txn.insert(KEY, b"new")
        await txn.put(KEY, b"replaced")

    await txns.run(upsert, pessimistic=True)
    assert await txns.snapshot().get(KEY) == b"replaced"


async def cancellation_releases_locks(txns: TxnClient) -> None:
    locked = asyncio.Event()
    kept: list[Transaction] = []

    async def hold(txn: Transaction) -> None:
        kept.append(txn)
        await txn.delete(KEY)
        locked.set()
        await asyncio.Event().wait()

    task = asyncio.ensure_future(txns.run(hold, pessimistic=True))
    await locked.wait()
    task.cancel()
    with raises(asyncio.CancelledError):
        await task
    assert await txns.run(lambda txn: txn.get_for_update(KEY), pessimistic=True, lock_wait=0) is not None


async def unfinished_task_fails_the_commit(txns: TxnClient) -> None:
    key = KEY + b"/unfinished"

    async def update(txn: Transaction, reads: bool) -> None:
        with raises(ClosedError):
            await (txn.get(KEY) if reads else txn.lock_keys([KEY]))
            await txn.put(key, b"whole")

    async def leave(reads: bool, lets_start: bool, tasks: list[asyncio.Task[None]], txn: Transaction) -> None:
        await txn.put(key, b"half")
        tasks.append(asyncio.create_task(update(txn, reads)))
        if lets_start:
            await asyncio.sleep(0)

    for reads, lets_start in itertools.product([False, True], repeat=2):
        tasks: list[asyncio.Task[None]] = []
        function = functools.partial(leave, reads, lets_start, tasks)
        with raises(AbortedError):
            await txns.run(function, pessimistic=True)
        with raises(AbortedError):
            async with txns.begin(pessimistic=True) as txn:
                await function(txn)
        await function(txn := await txns.begin(pessimistic=True))
        with raises(AbortedError):
            await txn.commit()
        await asyncio.gather(*tasks)
    assert await txns.snapshot().get(key) is None


async def reader_is_unfinished_unless_it_ends_with_its_read(txns: TxnClient) -> None:
    key = KEY + b"/reader"
    tasks: list[asyncio.Task[object]] = []

    async def read(txn: Transaction, continues: bool) -> None:
        await txn.get_for_update(KEY)
        if continues:
            await asyncio.Event().wait()

    async def unlock(holder: Transaction) -> None:
        await holder.rollback()

    for continues in [True, False]:
        # This lock keeps the read in flight until the block has ended.
        holder = await txns.begin(pessimistic=True)
        await holder.lock_keys([KEY])
        with contextlib.suppress(AbortedError):
            async with txns.begin(pessimistic=True) as txn:
                await txn.put(key, b"whole")
                tasks.append(asyncio.create_task(read(txn, continues)))
                await asyncio.sleep(0)
                tasks.append(asyncio.create_task(unlock(holder)))
        assert await txns.snapshot().get(key) == (None if continues else b"whole")


def initial_value_can_be_updated(txns: TxnClient) -> None:
    key = KEY + b"/initial"
    txns.apply([], [Mutation.put(key, b"old")]).wait()
    with txns.watch(key=key, snapshot=True).wait() as watch:
        (change,) = pickle.loads(pickle.dumps(watch.next().wait().changes))
        _, _, _, _, _, commit_ts, start_ts, _ = change
        assert change.value_ts < commit_ts == start_ts == watch.checkpoint
    assert txns.apply([Check.commit_ts(key, commit_ts)], [Mutation.put(key, b"new")]).wait()


async def lock_lasts_as_long_as_its_block(txns: TxnClient) -> None:
    name = "idiom/lock"
    with raises(KeyError), txns.lock(name, ttl=600, value="ada"):
        assert await txns.holder(name) == b"ada"
        raise KeyError
    async with txns.lock(name, ttl=600, wait=0) as lock:
        assert await lock.release()
    with raises(LeaseLostError), txns.lock(name, ttl=600, wait=0):
        await txns.apply([], [Mutation.delete(name.encode())])
    with raises(LeaseLostError):
        async with txns.lock(name, ttl=600, wait=0):
            await txns.apply([], [Mutation.delete(name.encode())])
    assert weakref.ref(await txns.lock(name, ttl=600, wait=0))() is not None, "the garbage collector has released a lock"


def token_survives_pickling() -> None:
    error = UndeterminedError("message", "hint", False, None)
    error.token = "token"
    assert pickle.loads(pickle.dumps(error)).token == "token"


def check(endpoint: str) -> None:
    with TxnClient.connect(endpoint, deadline=20).wait() as txns:
        blocking_function_is_retried(txns)
        misuse_commits_nothing(txns)
        asyncio.run(handled_rejection_does_not_fail_the_commit(txns))
        asyncio.run(cancellation_releases_locks(txns))
        asyncio.run(unfinished_task_fails_the_commit(txns))
        asyncio.run(reader_is_unfinished_unless_it_ends_with_its_read(txns))
        asyncio.run(lock_lasts_as_long_as_its_block(txns))
        initial_value_can_be_updated(txns)
    token_survives_pickling()
