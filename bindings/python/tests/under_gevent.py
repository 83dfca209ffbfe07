"""Tests blocking calls under gevent. The argument is the endpoint of a cluster."""

from __future__ import annotations

import contextlib
import os
import signal
import sys

import gevent  # type: ignore[import-untyped]
from ferrite_client import AbortedError, TxnClient
from gevent import monkey


def greenlets_wait_for_each_other(txns: TxnClient) -> None:
    """Each greenlet yields while it holds the lock, so a call that blocked the thread would time out."""

    def increment() -> None:
        with txns.begin(pessimistic=True) as txn:
            count = int(txn.get_for_update(b"gevent/count").wait() or 0)
            gevent.sleep(0.005)
            txn.put(b"gevent/count", b"%d" % (count + 1)).wait()

    gevent.joinall([gevent.spawn(increment) for _ in range(20)], raise_error=True)
    assert txns.snapshot().get(b"gevent/count").wait() == b"20"


def timeout_fails_the_commit(txns: TxnClient) -> None:
    with txns.begin(pessimistic=True) as holder:
        holder.lock_keys([b"gevent/held"]).wait()
        with contextlib.suppress(AbortedError), txns.begin(pessimistic=True) as txn:
            txn.put(b"gevent/half", b"").wait()
            with gevent.Timeout(0.05, False):
                txn.put(b"gevent/held", b"").wait()
    assert txns.snapshot().get(b"gevent/half").wait() is None


def timed_out_scan_loses_nothing(txns: TxnClient) -> None:
    pairs = [(b"gevent/scan/%d" % number, b"") for number in range(10)]
    with txns.begin() as txn:
        # The commit lets this greenlet start its write first.
        gevent.spawn(txn.batch_put(pairs).wait)
    for attempt in range(20):
        scan = txns.snapshot().scan(prefix=b"gevent/scan/")
        first: list[tuple[bytes, bytes]] = []
        with gevent.Timeout(attempt / 5000, False):
            first = scan.page(3).wait()
        assert first + list(scan) == pairs


def close_ends_a_watch(endpoint: str) -> None:
    with TxnClient.connect(endpoint).wait() as txns:
        reader = gevent.spawn(list, txns.watch(prefix=b"gevent/quiet").wait())
        gevent.sleep(0.05)
    reader.get(timeout=20)


def forked_worker_connects(endpoint: str) -> None:
    if (child := os.fork()) == 0:
        signal.alarm(30)
        try:
            TxnClient.connect(endpoint).wait().timestamp().wait()
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


def main(endpoint: str) -> None:
    txns = TxnClient.connect(endpoint, deadline=20).wait()
    greenlets_wait_for_each_other(txns)
    timeout_fails_the_commit(txns)
    timed_out_scan_loses_nothing(txns)
    close_ends_a_watch(endpoint)
    forked_worker_connects(endpoint)
    txns.timestamp().wait()
    assert gevent.wait(timeout=20), "an idle client keeps the event loop alive"


if __name__ == "__main__":
    monkey.patch_all()
    main(sys.argv[1])
