"""Tests what only Python's `run` has: blocking functions, cancellation, and calls that are forgotten."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import warnings
from collections.abc import Callable, Iterator

from ferrite_client import (
    AbortedError,
    ConfigurationError,
    ExistsError,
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
    token_survives_pickling()
