"""Tests `ferrite_client.open`: `blocking.py ENDPOINT`. It needs gunicorn."""

from __future__ import annotations

import http.client
import itertools
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
import traceback
import unittest
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import date, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import ferrite_client
from ferrite_client import Check, ClosedError, ConfigurationError, Mutation, tuples
from ferrite_client.calls import Pages
from ferrite_client.database import Change, Transaction, Watch

ENDPOINT = sys.argv.pop(1)
TIMEOUT_SECONDS = 60
db = ferrite_client.open(ENDPOINT, text=True, deadline=TIMEOUT_SECONDS)


def keys(*prefix: Any, **options: Any) -> list[Any]:
    return [key for key, _ in db.scan(*prefix, **options)]


def changes(watch: Watch[str], count: int) -> list[Change[str]]:
    return list(itertools.islice((change for batch in watch for change in batch.changes), count))


def in_child(function: Callable[[], object]) -> None:
    if pid := os.fork():
        assert os.waitpid(pid, 0)[1] == 0, "the child has failed"
        return
    try:
        signal.alarm(TIMEOUT_SECONDS)
        function()
        os._exit(0)
    finally:
        traceback.print_exc()
        os._exit(1)


class Calls(unittest.TestCase):
    def test_tuples_sort_and_a_prefix_has_whole_elements(self) -> None:
        for key in ("user", 10), ("user", 9), ("user",), ("user\0x", 1), ("users", 1):
            db.put(key, "ädä")
        self.assertEqual(list(db.scan(("user",))), [(("user", 9), "ädä"), (("user", 10), "ädä")])
        self.assertEqual(keys(("user",), reverse=True, limit=1), [("user", 10)])
        self.assertEqual(keys(("user",), start=("user", 9, None), end=("z",)), [("user", 10)])
        self.assertEqual(keys(("user",), start=("a",), end=("user", 10)), [("user", 9)])
        self.assertEqual(keys(("user",), start=("z",)) + keys(("user",), end=("a",), reverse=True) + keys(limit=0), [])
        self.assertEqual(db.run(lambda txn: txn.delete_range(("user",), start=("z",))), 0)
        self.assertEqual(db.run(lambda txn: txn.delete_range(("user",))), 2)
        self.assertEqual(db.get_many([("users", 1), ("user", 9), ("user",)]), ["ädä", None, "ädä"])

    def test_a_scan_continues_after_an_error(self) -> None:
        db.apply([], [Mutation.put(("resumed", number), "") for number in range(3)])
        scan = db.scan(("resumed",))
        with mock.patch.object(Pages, "page", side_effect=TimeoutError):
            self.assertRaises(TimeoutError, next, scan)
        self.assertEqual([key for key, _ in scan], [("resumed", number) for number in range(3)])

    def test_results_are_bytes_unless_opened_as_text(self) -> None:
        db.put("form/é", "")
        db.put(b"form/\xff", b"\xff")
        self.assertEqual(keys("form/", keys_only=True), ["form/é", b"form/\xff"])
        self.assertRaisesRegex(UnicodeDecodeError, "without text=True", db.get, b"form/\xff")
        with ferrite_client.open([ENDPOINT], deadline=TIMEOUT_SECONDS) as binary:
            self.assertEqual(list(binary.scan("form/")), [("form/é".encode(), b""), (b"form/\xff", b"\xff")])
            watch = binary.with_deadline(TIMEOUT_SECONDS).watch("form/", snapshot=True)
            self.assertEqual(len(next(watch).changes), 2)
        self.assertEqual(list(watch), [])
        self.assertRaises(ClosedError, binary.get, "a")
        in_child(lambda: self.assertRaises(ClosedError, binary.get, "a"))

    def test_invalid_arguments_write_nothing(self) -> None:
        for key, value in (7, ""), (["a"], ""), ((date.min,), ""), ("invalid", 3), ("invalid", None):
            self.assertRaises(TypeError, db.put, key, value)
        for ttl in 0, -1, float("nan"), timedelta():
            self.assertRaises(ValueError, db.put, "invalid", "", ttl=ttl)
        self.assertRaises(ValueError, tuples.pack, (2**2040,))
        self.assertRaises(TypeError, db.get_many, ("user", "ada"))
        self.assertRaises(TypeError, db.run, lambda txn: txn.delete_range(start="a"))

        async def asynchronous(txn: Transaction[str]) -> None:
            txn.put("invalid", "")

        self.assertRaisesRegex(TypeError, "use ferrite_client.aio.open", db.run, asynchronous)
        with self.assertRaises(KeyError), db.begin() as txn:
            txn.put("invalid", "")
            raise KeyError
        self.assertIsNone(db.get("invalid"))

    def test_a_caught_write_fails_the_commit_unless_a_savepoint_undoes_it(self) -> None:
        def write(txn: Transaction[str], is_undone: bool) -> None:
            txn.put("caught", "")
            savepoint = txn.savepoint()
            self.assertRaises(TypeError, txn.put, "caught/other", 1)
            if is_undone:
                txn.rollback_to(savepoint)

        self.assertRaises(ferrite_client.AbortedError, db.run, lambda txn: write(txn, False))
        self.assertIsNone(db.get("caught"))
        db.run(lambda txn: write(txn, True))
        self.assertEqual(db.get("caught"), "")

    def test_a_run_does_not_commit_what_its_function_tried_to_end(self) -> None:
        def write(txn: Transaction[str]) -> None:
            txn.put("ended", "")
            self.assertRaises(ConfigurationError, txn.rollback)

        self.assertRaises(ConfigurationError, db.run, write)
        self.assertIsNone(db.get("ended"))

    def test_an_initial_value_can_be_updated(self) -> None:
        db.put("initial", "old")
        with db.watch(key="initial", snapshot=True) as watch:
            (change,) = pickle.loads(pickle.dumps(changes(watch, 1)))
        db.apply([Check.commit_ts("initial", change.commit_ts)], [Mutation.put("initial", "new")])
        self.assertEqual(db.get("initial"), "new")

    def test_the_garbage_collector_releases_no_lock(self) -> None:
        self.assertIsNotNone(weakref.ref(db.lock("collected", ttl=600))())

    def test_ttls_are_exact(self) -> None:
        db.put("ttl/put", "", ttl=600.123)
        db.run(lambda txn: txn.put("ttl/run", "", ttl=timedelta(milliseconds=600_123)))
        db.apply([], [Mutation.add("ttl/add", 1, ttl=600.123)])
        for key in "ttl/put", "ttl/run", "ttl/add":
            entry = db.get_entry(key)
            assert entry is not None
            # A timestamp is milliseconds, followed by a counter of 18 bits.
            self.assertEqual(entry.expires_at, ((entry.commit_ts >> 18) + 600_123) / 1000)

    def test_an_entrys_expiry_can_be_copied(self) -> None:
        db.put("expiry/first", "", expires_at=4_000_000_000.125)
        first = db.get_entry("expiry/first")
        assert first is not None
        at = first.expires_at
        db.apply([], [Mutation.put("expiry/put", "", expires_at=at), Mutation.add("expiry/add", 1, expires_at=at)])
        entries = [db.get_entry(key) for key in keys("expiry/")]
        self.assertEqual([entry and entry.expires_at for entry in entries], [4_000_000_000.125] * 3)

    def test_a_run_whose_work_would_come_after_its_commit_fails(self) -> None:
        def generator(txn: Transaction[str]) -> Iterator[None]:
            txn.put("lazy", "")
            yield

        def unread_scan(txn: Transaction[str]) -> object:
            txn.put("lazy", "")
            return txn.scan("lazy")

        for function in generator, unread_scan:
            self.assertRaisesRegex(TypeError, "return a list", db.run, function)
        self.assertIsNone(db.get("lazy"))

    def test_an_error_names_the_wrong_argument(self) -> None:
        self.assertRaisesRegex(TypeError, "ttl must be", db.put, "invalid", "", ttl="60")
        self.assertRaisesRegex(TypeError, "expires_at must be", db.put, "invalid", "", expires_at=date.max)
        # As a time since the epoch, this would delete the key.
        self.assertRaisesRegex(TypeError, "expires_at must be", db.put, "invalid", "", expires_at=timedelta(hours=1))
        self.assertRaisesRegex(ValueError, "limit is -1", db.scan, limit=-1)
        self.assertRaisesRegex(TypeError, "checks, and then", db.apply, [Mutation.delete("invalid")], [Check.absent("invalid")])

    def test_buffers_are_values_and_timedeltas_are_durations(self) -> None:
        with db.lock("buffer", ttl=timedelta(minutes=10), value=memoryview(b"some")[2:]):
            self.assertEqual(db.holder("buffer"), "me")
            self.assertRaises(ferrite_client.LockedError, db.lock, "buffer", wait=timedelta())

    def test_a_failed_check_returns_the_current_value(self) -> None:
        batch = [Check.absent(("name", "ada"))], [Mutation.put(("name", "ada"), "1"), Mutation.add("names", 1)]
        first, second = db.apply(*batch), db.try_apply(*batch)
        with self.assertRaises(ferrite_client.CheckFailedError) as raised:
            db.apply(*batch)
        error = pickle.loads(pickle.dumps(raised.exception))
        self.assertEqual((error.failed_check, error.current, error.reason), (0, second.current, "check_failed"))
        assert first and not second and second.current
        self.assertEqual((first.counters, second.current.value, second.current.commit_ts), ([1], "1", first.commit_ts))

    def test_transactions_are_serializable_by_default(self) -> None:
        def count(txn: Transaction[str]) -> int:
            found = len(list(txn.scan("skew/")))
            if not found:
                db.put("skew/new", "")
            txn.put("skews", str(found))
            return found

        for serializable, expected in (None, 1), (False, 0):
            self.assertEqual(db.run(count, serializable=serializable), expected)
            db.delete("skew/new")
        with self.assertRaises(ferrite_client.ConflictError), db.begin() as txn:
            count(txn)

    def test_a_watch_decodes_its_changes_and_skips_none(self) -> None:
        with db.watch(("flag",), old_values=True) as watch:
            db.put(("flag", 1), "on")
            db.delete(("flag", 1))
            seen = [(change.key, change.value, change.old_value) for change in changes(watch, 2)]
            self.assertEqual(seen, [(("flag", 1), "on", None), (("flag", 1), None, "on")])
            applied = db.apply([], [Mutation.put(("flag", 2), b"\xff")])
            self.assertRaises(UnicodeDecodeError, changes, watch, 1)
            self.assertRaises(UnicodeDecodeError, next, watch)
            self.assertLess(watch.checkpoint_ts, applied.commit_ts or 0)

    def test_a_lost_lock_fails_its_guards_and_its_block(self) -> None:
        with self.assertRaisesRegex(ferrite_client.LeaseLostError, "its block"), db.lock(("lock", 1), ttl=600, value="me") as lock:
            self.assertEqual(db.holder(("lock", 1)), "me")
            self.assertTrue(db.apply([lock.guard()], [Mutation.delete(("lock", 1))]))
            with self.assertRaises(ferrite_client.LeaseLostError), db.begin() as txn:
                txn.guard(lock)
                txn.put("guarded", "")


class Forks(unittest.TestCase):
    def test_a_child_connects_again_and_leaves_the_parents_handles_alone(self) -> None:
        def child() -> None:
            self.assertRaises(ConfigurationError, txn.get, "fork/a")
            self.assertRaises(ConfigurationError, next, watch)
            self.assertRaises(ConfigurationError, lock.guard)
            self.assertRaises(ConfigurationError, lock.release)
            self.assertFalse(lock.is_held)
            lock.__exit__(None)
            watch.close()
            db.put("fork/child", "")
            in_child(lambda: db.put("fork/grandchild", ""))
            db.close()

        with db.lock("fork-lock", ttl=600) as lock, db.watch("fork/") as watch:
            with db.begin(pessimistic=True) as txn:
                txn.guard(lock)
                txn.put("fork/parent", "")
                in_child(child)
            self.assertEqual([change.key for change in changes(watch, 3)], ["fork/child", "fork/grandchild", "fork/parent"])

    def test_forks_while_other_threads_are_in_calls(self) -> None:
        def read() -> None:
            while not stop.is_set():
                db.get("forks")

        stop = threading.Event()
        with ThreadPoolExecutor() as threads:
            readers = [threads.submit(read) for _ in range(2)]
            try:
                for _ in range(10):
                    in_child(lambda: db.apply([], [Mutation.add("forks", 1)]))
            finally:
                stop.set()
        self.assertEqual([db.get("forks"), *(reader.exception() for reader in readers)], ["10", None, None])

    def test_gunicorn_with_preload(self) -> None:
        def request(_: int) -> int:
            connection = http.client.HTTPConnection(host, port, timeout=TIMEOUT_SECONDS)
            connection.request("GET", "/", headers={"Connection": "close"})
            return int(connection.getresponse().read())

        with socket.create_server(("127.0.0.1", 0)) as listener:
            host, port = listener.getsockname()
            flags = f"--preload --workers=3 --threads=4 --log-level=error --no-control-socket --bind=fd://{listener.fileno()}"
            command = [sys.executable, "-m", "gunicorn", *flags.split(), f"preloaded:create({ENDPOINT!r})"]
            gunicorn = subprocess.Popen(command, cwd=Path(__file__).parent, pass_fds=[listener.fileno()])
        self.addCleanup(gunicorn.wait)
        self.addCleanup(gunicorn.terminate)
        with ThreadPoolExecutor(8) as threads:
            self.assertEqual(sorted(threads.map(request, range(300))), list(range(1, 301)))


unittest.main()
