"""What Python alone has: calls that are forgotten, scans that are left, and processes that fork. Its argument is the endpoint of a cluster."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import warnings

import ferrite_client
from ferrite_client import ConfigurationError, RawClient, Scan, aio


def forgotten(endpoint: str) -> None:
    client = RawClient.connect(endpoint).wait()
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        client.put(b"idiom/forgotten", b"1")
    assert [warning.category for warning in told] == [RuntimeWarning], told
    assert client.get(b"idiom/forgotten").wait() is None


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
    client = RawClient.connect(endpoint).wait()
    scan = client.scan()
    child = os.fork()
    if child == 0:
        signal.alarm(30)
        try:
            failures = 0
            for call in (client.get(b"a"), scan.page()):
                try:
                    call.wait()
                except ConfigurationError as error:
                    failures += "fork" in str(error) and not error.retryable
            client.close()
            del call, client, scan
            RawClient.connect(endpoint).wait().get(b"a").wait()
            os._exit(0 if failures == 2 else 1)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0, "an inherited handle works, hangs or advises a retry"
    client.get(b"a").wait()


async def cancelled_lock(endpoint: str) -> None:
    """The lease and the cancellation arrive in the same turn of the loop, and the program keeps the exception."""
    txns, blocking = await aio.open(endpoint), ferrite_client.open(endpoint)

    async def acquire() -> object:
        try:
            return await txns.lock("idiom/lock", ttl=600)
        except asyncio.CancelledError as error:
            return error

    task = asyncio.ensure_future(acquire())
    await asyncio.sleep(0)
    while blocking.holder("idiom/lock") is None:
        pass
    # A timer that is due runs after the delivery of results, and before the tasks that those wake.
    asyncio.get_running_loop().call_later(0, task.cancel)
    assert isinstance(await task, asyncio.CancelledError)
    await asyncio.sleep(0)
    async with txns.lock("idiom/lock", ttl=600, wait=20):
        pass


asyncio.run(cancelled_lock(sys.argv[1]))
inherited(sys.argv[1])
forgotten(sys.argv[1])
left(sys.argv[1])
shared(sys.argv[1])
forked(sys.argv[1])
