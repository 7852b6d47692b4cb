"""Tests outbox.py with relay processes. test.sh provides the database and the cluster."""

import json
import re
import subprocess
import sys
import tempfile
import time
import unittest
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
from meridian_sdk import Client

from outbox import ROWS_PER_TRANSACTION, STREAM, set_status

HERE = Path(__file__).parent
ORDERS = [f"order-{number}" for number in range(3 * ROWS_PER_TRANSACTION)]
WRITERS = 3
# Lets a relay lock rows and publish them, but not mark them as sent.
BLOCK_OUTBOX_WRITES = "LOCK TABLE outbox IN SHARE MODE"


def connect():
    return psycopg.connect(autocommit=True)


def change_all_orders(status):
    with connect() as db:
        for order in ORDERS:
            set_status(db, order, status)


def stored_events():
    with Client() as client:
        return [(event.key.decode(), event.value.decode()) for event in client.consumer(STREAM, until_caught_up=True)]


def values_by_key(pairs):
    values = defaultdict(list)
    for key, value in pairs:
        values[key].append(value)
    return values


class OutboxTest(unittest.TestCase):
    def setUp(self):
        self.db = connect()
        self.addCleanup(self.db.close)
        self.db.execute("DROP TABLE IF EXISTS orders, outbox")
        self.db.execute((HERE / "schema.sql").read_text())
        self.relays = []

    def start_relay(self, log):
        relay = subprocess.Popen([sys.executable, HERE / "outbox.py", "relay"], stdout=log)
        self.addCleanup(relay.wait)
        self.addCleanup(relay.kill)
        self.relays.append(relay)

    def wait_for_count(self, rows, expected):
        deadline = time.monotonic() + 120
        while (count := self.db.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]) != expected:
            self.assertEqual([relay.poll() for relay in self.relays], [None] * len(self.relays), "a relay has exited")
            self.assertLess(time.monotonic(), deadline, f"{rows}: {count} rows, expected {expected}")
            time.sleep(0.05)

    def test_change_is_rolled_back_if_its_event_cannot_be_written(self):
        set_status(self.db, "a", "placed")
        self.db.execute("SET lock_timeout = '100ms'")
        with connect() as other, other.transaction():
            other.execute(BLOCK_OUTBOX_WRITES)
            with self.assertRaises(psycopg.errors.LockNotAvailable):
                set_status(self.db, "a", "paid")
        self.assertEqual(self.db.execute("SELECT * FROM orders").fetchall(), [("a", "placed", 1)])
        self.assertEqual(self.db.execute("SELECT count(*) FROM outbox").fetchone(), (1,))

    def test_each_event_is_stored_once_and_in_order_after_a_relay_is_killed(self):
        change_all_orders("placed")
        change_all_orders("paid")
        log = tempfile.TemporaryFile("a+")
        self.addCleanup(log.close)
        with connect() as other, other.transaction():
            other.execute(BLOCK_OUTBOX_WRITES)
            self.start_relay(log)
            self.start_relay(log)
            self.wait_for_count("pg_locks WHERE relation = 'outbox'::regclass AND NOT granted", 2)
            self.assertEqual(len(stored_events()), 2 * ROWS_PER_TRANSACTION)
            killed = self.relays.pop(0)
            killed.kill()
            killed.wait()
        self.start_relay(log)
        with ThreadPoolExecutor(WRITERS) as writers:
            list(writers.map(change_all_orders, [f"edited by {number}" for number in range(WRITERS)]))
        self.wait_for_count("outbox WHERE sent_at IS NULL", 0)

        events = values_by_key(stored_events())
        self.assertEqual(events, values_by_key(self.db.execute("SELECT key, value FROM outbox ORDER BY id")))
        for order in ORDERS:
            self.assertEqual([json.loads(value)["version"] for value in events[order]], list(range(1, WRITERS + 3)))
        log.seek(0)
        self.assertEqual(sum(map(int, re.findall(r"of which (\d+)", log.read()))), ROWS_PER_TRANSACTION)


if __name__ == "__main__":
    unittest.main()
