"""What Python alone has: calls that are forgotten, scans that are left, and processes that fork. Its argument is the endpoint of a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import warnings
from collections.abc import Awaitable, Callable

import runs
from ferrite_client import AbortedError, ClosedError, ConfigurationError, ExistsError, RawClient, Scan, TxnClient


def forgotten(endpoint: str) -> None:
    txns = TxnClient.connect(endpoint).wait()
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        with txns.begin() as txn:
            txn.put(b"idiom/forgotten", b"1").wait()
            txn.commit()
        with txns.begin() as txn:
            txn.put(b"idiom/forgotten", b"given up").wait()
            txn.rollback()
    assert [warning.category for warning in told] == [RuntimeWarning] * 2, told
    assert txns.snapshot().get(b"idiom/forgotten").wait() == b"1", "the block commits"
    with txns.begin() as txn:
        txn.put(b"idiom/forgotten", b"2").wait()
        txn.rollback().wait()
    assert txns.snapshot().get(b"idiom/forgotten").wait() == b"1"


def left(endpoint: str) -> None:
    client = RawClient.connect(endpoint).wait()
    pairs = [(b"idiom/left/%d" % number, b"") for number in range(5)]
    client.batch_put(pairs).wait()

    def scan() -> Scan:
        return client.scan(b"idiom/left/", b"idiom/left0")

    blocking = scan()
    assert next(iter(blocking)) == pairs[0]
    assert blocking.page(1).wait() == pairs[1:2]
    assert next(iter(blocking)) == pairs[2]
    assert list(blocking) == pairs[3:]

    async def cancelled() -> None:
        for _ in range(20):
            reading = scan()
            reader = asyncio.ensure_future(reading.page())
            await asyncio.sleep(0)
            # The page comes meanwhile, and nobody looks for it.
            client.get(b"idiom").wait()
            reader.cancel()
            assert [pair async for pair in reading] == pairs

    asyncio.run(cancelled())


def shared(endpoint: str) -> None:
    client = RawClient.connect(endpoint).wait()
    pairs = [(b"idiom/shared/%d" % number, b"") for number in range(8)]
    client.batch_put(pairs).wait()

    def scan() -> Scan:
        return client.scan(b"idiom/shared/", b"idiom/shared0")

    async def come() -> None:
        """What tasks wait for comes meanwhile, and is given out at once."""
        await asyncio.sleep(0)
        for _ in range(8):
            client.get(b"idiom").wait()

    async def several() -> None:
        reading = scan()

        async def two() -> list[int]:
            return [len(await reading.page(1)), len(await reading.page(1))]

        readers = [asyncio.ensure_future(two()) for _ in range(4)]
        await come()
        assert await asyncio.gather(*readers) == [[1, 1]] * 4, "it seemed to end"
        assert await reading.page() == []

    async def cancelled() -> None:
        reading = scan()

        async def cancel() -> None:
            await client.get(b"idiom")
            reader.cancel()

        # The page may be given out by then, and not be taken yet.
        canceller = asyncio.ensure_future(cancel())
        reader = asyncio.ensure_future(reading.page())
        await come()
        await canceller
        [page] = await asyncio.gather(reader, return_exceptions=True)
        given = page if isinstance(page, list) else []
        assert given + [pair async for pair in reading] == pairs, page

    for _ in range(20):
        asyncio.run(several())
        asyncio.run(cancelled())


def forked(endpoint: str) -> None:
    client = RawClient.connect(endpoint).wait()
    client.put(b"idiom/forked", b"parent").wait()

    async def put() -> None:
        own = await RawClient.connect(endpoint)
        await own.put(b"idiom/forked", b"child")

    child = os.fork()
    if child == 0:
        signal.alarm(30)
        try:
            assert RawClient.connect(endpoint).wait().get(b"idiom/forked").wait() == b"parent"
            asyncio.run(put())
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0, "the forked process fails or hangs"
    assert client.get(b"idiom/forked").wait() == b"child"


def inherited(endpoint: str) -> None:
    """Inherited handles fail at once, and dropping them does not affect the parent."""
    txns = TxnClient.connect(endpoint).wait()
    txn = txns.begin(pessimistic=True).wait()
    txn.put(b"idiom/inherited", b"parent").wait()
    snapshot, watch = txns.snapshot(), txns.watch(prefix=b"idiom/").wait()
    scan = snapshot.scan()
    child = os.fork()
    if child == 0:
        signal.alarm(30)
        try:
            failures = 0
            for call in (txns.timestamp(), txns.begin(), snapshot.get(b"a"), scan.page(), watch.next(), txn.commit()):
                try:
                    call.wait()
                except ConfigurationError as error:
                    failures += "fork" in str(error) and not error.retryable
            txns.close()
            del call, txn, txns, snapshot, scan, watch
            TxnClient.connect(endpoint).wait().timestamp().wait()
            os._exit(0 if failures == 6 else 1)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0, "an inherited handle works, hangs or advises a retry"
    txn.commit().wait()


def unseen(endpoint: str) -> None:
    """A commit includes a write whose task is scheduled, and fails after one that was never awaited or whose error was not seen."""

    async def run() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        async with await TxnClient.connect(endpoint) as txns:
            async with txns.begin() as txn:
                scheduled = asyncio.gather(txn.put(b"idiom/scheduled", b"1"))
            await scheduled
            with warnings.catch_warnings(), contextlib.suppress(AbortedError):
                warnings.simplefilter("ignore")
                async with txns.begin() as txn:
                    await txn.put(b"idiom/half", b"")
                    txn.put(b"idiom/never", b"")
            for is_retrieved in (False, True):
                assert await txns.snapshot().get(b"idiom/half") is None
                with contextlib.suppress(ExistsError):
                    async with txns.begin(pessimistic=True) as txn:
                        await txn.put(b"idiom/half", b"")
                        task = asyncio.ensure_future(txn.insert(b"idiom/scheduled", b"2"))
                        await asyncio.wait([task])
                        assert not is_retrieved or isinstance(task.exception(), ExistsError)
            assert await txns.snapshot().get(b"idiom/half") == b""
        with contextlib.suppress(ClosedError):
            await txns.timestamp()
            raise AssertionError("the block did not close the client")

    asyncio.run(run())


def wrapped(endpoint: str) -> None:
    """A rejection that ends up in a wrapper counts as seen only if the program retrieves it from there."""

    async def nested(write: Awaitable[None]) -> None:
        await asyncio.gather(write)

    wrappers: list[Callable[[Awaitable[None]], Awaitable[object]]] = [
        asyncio.gather,
        asyncio.shield,
        lambda write: asyncio.wait_for(write, 60),
        nested,
    ]

    async def run() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        txns = await TxnClient.connect(endpoint)
        for at, wrap in enumerate(wrappers):
            for is_retrieved in (False, True):
                key = f"idiom/wrapped/{at}/{is_retrieved}".encode()
                with contextlib.suppress(ExistsError):
                    async with txns.begin() as txn:
                        await txn.put(key, b"")
                        wrapper = asyncio.ensure_future(wrap(txn.insert(key, b"again")))
                        await asyncio.wait([wrapper])
                        assert not is_retrieved or isinstance(wrapper.exception(), ExistsError)
                assert (await txns.snapshot().get(key) is not None) == is_retrieved, key

    asyncio.run(run())


async def cancelled_lock(endpoint: str) -> None:
    """The lease and the cancellation arrive in the same turn of the loop, and the program keeps the exception."""
    txns = await TxnClient.connect(endpoint)

    async def acquire() -> object:
        try:
            return await txns.lock("idiom/lock", ttl=600)
        except asyncio.CancelledError as error:
            return error

    task = asyncio.ensure_future(acquire())
    await asyncio.sleep(0)
    while txns.holder("idiom/lock").wait() is None:
        pass
    # A timer that is due runs after the delivery of results, and before the tasks that those wake.
    asyncio.get_running_loop().call_later(0, task.cancel)
    assert isinstance(await task, asyncio.CancelledError)
    await asyncio.sleep(0)
    async with txns.lock("idiom/lock", ttl=600, wait=20):
        pass


asyncio.run(cancelled_lock(sys.argv[1]))
runs.check(sys.argv[1])
wrapped(sys.argv[1])
unseen(sys.argv[1])
inherited(sys.argv[1])
forgotten(sys.argv[1])
left(sys.argv[1])
shared(sys.argv[1])
forked(sys.argv[1])
