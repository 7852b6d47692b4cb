"""A transactional outbox: each change of an order in PostgreSQL becomes exactly one event in Meridian.

Usage: outbox.py set ORDER STATUS | outbox.py relay
The database comes from libpq's variables, such as PGHOST, and the cluster from MERIDIAN_CLUSTER or MERIDIAN_ENDPOINT.
"""

import json
import sys
import time
from typing import Any

import psycopg
from meridian_sdk import Client, Publisher

STREAM = "order-changes"
ROWS_PER_TRANSACTION = 100
POLL_INTERVAL_SECONDS = 0.2

# Takes only the oldest unsent row of each key, so that no relay can overtake another on that key.
LOCK_UNSENT_ROWS = """
    SELECT id, idempotency_key::text, key, value FROM outbox
    WHERE sent_at IS NULL AND NOT EXISTS (
        SELECT FROM outbox AS earlier
        WHERE earlier.key = outbox.key AND earlier.id < outbox.id AND earlier.sent_at IS NULL
    )
    ORDER BY id LIMIT %s FOR UPDATE SKIP LOCKED
"""


def set_status(db: psycopg.Connection, order: str, status: str) -> None:
    """Commits the change and its event together."""
    with db.transaction():
        # Write the order first. Its row lock gives the outbox rows of one order their IDs in commit order.
        [(version,)] = db.execute(
            """INSERT INTO orders (id, status) VALUES (%s, %s)
            ON CONFLICT (id) DO UPDATE SET status = excluded.status, version = orders.version + 1
            RETURNING version""",
            (order, status),
        )
        value = json.dumps({"order": order, "status": status, "version": version})
        db.execute("INSERT INTO outbox (key, value) VALUES (%s, %s)", (order, value))


def relay_rows(db: psycopg.Connection, publisher: Publisher[Any]) -> int:
    """Publishes some unsent rows, marks them as sent, and returns their number."""
    with db.transaction():
        rows = db.execute(LOCK_UNSENT_ROWS, (ROWS_PER_TRANSACTION,)).fetchall()
        if not rows:
            return 0
        deliveries = [publisher.send(value, key=key, idempotency_key=unique) for _, unique, key, value in rows]
        acks = [delivery.result() for delivery in deliveries]
        # After a crash here, a relay publishes these rows again, and Meridian recognises their idempotency keys.
        db.execute("UPDATE outbox SET sent_at = now() WHERE id = ANY(%s)", ([row[0] for row in rows],))
    print(f"sent {len(acks)}, of which {sum(ack.duplicate for ack in acks)} were already stored", flush=True)
    return len(rows)


def run_relay(db: psycopg.Connection) -> None:
    with Client() as client:
        client.ensure_stream(STREAM)
        publisher = client.publisher(STREAM)
        while True:
            if relay_rows(db, publisher) == 0:
                time.sleep(POLL_INTERVAL_SECONDS)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["set", order, status]:
            with psycopg.connect(autocommit=True) as db:
                set_status(db, order, status)
        case ["relay"]:
            with psycopg.connect(autocommit=True) as db:
                run_relay(db)
        case _:
            sys.exit(__doc__)
