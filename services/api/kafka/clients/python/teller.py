"""A librdkafka application that writes each transfer to the topics `transfers` and `journal` in one transaction.

The arguments are the bootstrap addresses and the transactional ID. It prints `committed NAME ID PAYER PAYEE AMOUNT`, or
the same with `aborted`. An ID is NAME@UNIX_NANOSECONDS. It exits at the end of standard input, or on a fatal error.
"""

import os
import random
import select
import sys
import time
from collections.abc import Callable

from confluent_kafka import KafkaException, Producer

ACCOUNTS = [f"account-{number}" for number in range(8)]
PAUSE_SECONDS = 0.4
ABORT_PROBABILITY = 0.1
SETTINGS = {
    # Longer than any pause that the drill accepts, because an expired transaction can fence its producer.
    "transaction.timeout.ms": 120_000,
    # A frozen node accepts connections, so only these timeouts make a client leave it.
    "socket.timeout.ms": 5_000,
    "socket.connection.setup.timeout.ms": 3_000,
    "metadata.recovery.rebootstrap.trigger.ms": 10_000,
}


def report(line: str) -> None:
    # A single write, because librdkafka's threads log to the same file.
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def retry(call: Callable[[], object]) -> None:
    while True:
        try:
            call()
            return
        except KafkaException as error:
            report(f"error: {error}")
            if not error.args[0].retriable():
                raise


def transact(producer: Producer, key: str, value: str, should_commit: bool) -> str:
    producer.begin_transaction()
    try:
        for topic in ("transfers", "journal"):
            producer.produce(topic, value.encode(), key.encode())
        if should_commit:
            retry(producer.commit_transaction)
            return "committed"
        # An abort would discard the events that are still unsent.
        producer.flush()
    except KafkaException as error:
        if error.args[0].fatal():
            raise
    retry(producer.abort_transaction)
    return "aborted"


def main(bootstrap: str, name: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": name, **SETTINGS})
    retry(producer.init_transactions)
    rng = random.Random(name)
    while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
        payer, payee = rng.sample(ACCOUNTS, 2)
        key, value = f"{name}@{time.time_ns()}", f"{payer} {payee} {rng.randint(1, 1000)}"
        outcome = transact(producer, key, value, should_commit=rng.random() >= ABORT_PROBABILITY)
        report(f"{outcome} {name} {key} {value}")


if __name__ == "__main__":
    main(*sys.argv[1:])
