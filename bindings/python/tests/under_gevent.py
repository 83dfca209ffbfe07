"""Tests blocking calls under gevent. The argument is the endpoint of a cluster."""

from __future__ import annotations

import contextlib
import os
import signal
import sys

import gevent  # type: ignore[import-untyped]
from ferrite_client import AbortedError, Database
from ferrite_client import open as open_database
from gevent import monkey


def greenlets_wait_for_each_other(txns: Database[bytes]) -> None:
    """Each greenlet yields while it holds the lock, so a call that blocked the thread would time out."""

    def increment() -> None:
        with txns.begin(pessimistic=True) as txn:
            count = int(txn.get_for_update(b"gevent/count") or 0)
            gevent.sleep(0.005)
            txn.put(b"gevent/count", b"%d" % (count + 1))

    gevent.joinall([gevent.spawn(increment) for _ in range(20)], raise_error=True)
    assert txns.snapshot().get(b"gevent/count") == b"20"


def timeout_fails_the_commit(txns: Database[bytes]) -> None:
    with txns.begin(pessimistic=True) as holder:
        holder.lock_keys([b"gevent/held"])
        with contextlib.suppress(AbortedError), txns.begin(pessimistic=True) as txn:
            txn.put(b"gevent/half", b"")
            with gevent.Timeout(0.05, False):
                txn.put(b"gevent/held", b"")
    assert txns.snapshot().get(b"gevent/half") is None


def timed_out_scan_loses_nothing(txns: Database[bytes]) -> None:
    pairs = [(b"gevent/scan/%d" % number, b"") for number in range(10)]
    with txns.begin() as txn:
        txn.put_many(pairs)
    for attempt in range(20):
        scan = txns.snapshot().scan(b"gevent/scan/")
        first: list[tuple[bytes, bytes]] = []
        with gevent.Timeout(attempt / 5000, False):
            first = [next(scan)]
        assert first + list(scan) == pairs


def close_ends_a_watch(endpoint: str) -> None:
    with open_database(endpoint) as txns:
        reader = gevent.spawn(list, txns.watch(prefix=b"gevent/quiet"))
        gevent.sleep(0.05)
    reader.get(timeout=20)


def forked_worker_connects(endpoint: str) -> None:
    if (child := os.fork()) == 0:
        signal.alarm(30)
        try:
            open_database(endpoint).timestamp()
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


def main(endpoint: str) -> None:
    txns = open_database(endpoint, deadline=20)
    greenlets_wait_for_each_other(txns)
    timeout_fails_the_commit(txns)
    timed_out_scan_loses_nothing(txns)
    close_ends_a_watch(endpoint)
    forked_worker_connects(endpoint)
    txns.timestamp()
    assert gevent.wait(timeout=20), "an idle client keeps the event loop alive"


if __name__ == "__main__":
    monkey.patch_all()
    main(sys.argv[1])
