"""TiKV's client for Python, as it is published, against the binary that FERRITE names."""

import json
import os
import subprocess
import unittest

from tikv_client import RawClient, TransactionClient

PAIRS = [(b"key%04d" % number, b"value%d" % number) for number in range(1000)]
KEYS = [key for key, _ in PAIRS]


class Playground(unittest.TestCase):
    def start(self, *kind):
        """The addresses of a cluster that ends with the test, whose keys lie in two regions. `kind` tells `ctl` what keys they are."""
        ferrite = os.environ["FERRITE"]
        words = [ferrite, "playground", "--free-ports", "--json", "--log-level", "error"]
        playground = self.enterContext(subprocess.Popen(words, stdout=subprocess.PIPE))
        self.addCleanup(playground.terminate)
        pd = json.loads(playground.stdout.readline())["pd"]
        split = [ferrite, "ctl", "--pd-addr", pd, "--timeout", "30s", "region", "--split-at", "key0500", *kind]
        subprocess.run(split, check=True, stdout=subprocess.DEVNULL)
        return [pd]

    def test_raw(self):
        client = RawClient.connect(self.start("--raw"))
        client.batch_put(dict(PAIRS))
        self.assertEqual(sorted(client.batch_get(KEYS + [b"absent"])), PAIRS)
        self.assertEqual(client.scan(KEYS[400], KEYS[600], 1000), PAIRS[400:600])
        client.put(KEYS[0], b"\x00\xff")
        self.assertEqual(client.get(KEYS[0]), b"\x00\xff")
        client.delete(KEYS[0])
        self.assertIsNone(client.get(KEYS[0]))
        client.delete_range(KEYS[2], KEYS[998])
        client.batch_delete(KEYS[999:])
        self.assertEqual(client.scan_keys(b"key", b"kez", 10), [KEYS[1], KEYS[998]])

    def test_transactions(self):
        client = TransactionClient.connect(self.start("--txn"))
        txn = client.begin()
        for key, value in PAIRS:
            txn.put(key, value)
        txn.commit()
        before = client.snapshot(client.current_timestamp(), pessimistic=False)

        late, locking = client.begin(), client.begin(pessimistic=True)
        self.assertEqual(locking.get_for_update(KEYS[0]), b"value0")
        locking.put(KEYS[0], b"changed")
        locking.delete(KEYS[999])
        locking.commit()
        late.put(KEYS[0], b"lost")
        self.assertRaisesRegex(Exception, "(?i)conflict", late.commit)

        again = client.begin()
        again.insert(KEYS[1], b"twice")
        self.assertRaisesRegex(Exception, "(?i)already_?exist", again.commit)

        now = client.snapshot(client.current_timestamp(), pessimistic=False)
        self.assertEqual(now.scan(b"key", b"kez", 2000), [(KEYS[0], b"changed")] + PAIRS[1:999])
        self.assertEqual(before.scan(b"key", b"kez", 2000), PAIRS)
