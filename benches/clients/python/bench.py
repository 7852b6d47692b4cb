"""Publishes or consumes with the Meridian client or confluent-kafka. ../README.md specifies this program."""

import json
import os
import sys
import time
from functools import partial
from itertools import islice

KEYS = [f"key-{n}".encode() for n in range(1024)]
FILLER = os.urandom(1016)
BUFFER_BYTES = 16 << 20


class Totals:
    events = bytes = checksum = 0

    def add(self, number, size=1024):
        self.events += 1
        self.bytes += size
        self.checksum += number


def fail(error):
    """Exits even from a callback, whose exceptions a client would only log."""
    print(error, file=sys.stderr, flush=True)
    os._exit(1)


def meridian_publish(address, stream, totals, measure):
    from meridian_sdk import Client

    def on_done(number, delivery):
        # After a failure, `flush` does not raise an error that `result` has raised.
        try:
            delivery.result()
        except Exception as error:
            fail(error)
        totals.add(number)

    def run(numbers):
        for n in numbers:
            delivery = publisher.send(n.to_bytes(8, "big") + FILLER, key=KEYS[n % 1024])
            delivery.add_done_callback(partial(on_done, n))
        publisher.flush()

    with Client(address, tenant="default") as client:
        publisher = client.publisher(stream, compression="none", memory_bytes=BUFFER_BYTES)
        measure(run)


def meridian_consume(address, stream, totals, measure):
    from meridian_sdk import Client

    def run(numbers):
        for event in islice(consumer, len(numbers)):
            value = event.value
            totals.add(int.from_bytes(value[:8], "big"), len(value))

    with Client(address, tenant="default") as client:
        consumer = client.consumer(stream)
        measure(run)


def kafka_publish(address, stream, totals, measure):
    from confluent_kafka import Producer

    def on_done(number, error, _):
        if error:
            fail(error)
        totals.add(number)

    def run(numbers):
        for n in numbers:
            value = n.to_bytes(8, "big") + FILLER
            while True:
                try:
                    producer.produce(stream, value, KEYS[n % 1024], on_delivery=partial(on_done, n))
                    break
                except BufferError:
                    producer.poll(0.1)
        producer.flush()

    producer = Producer(
        {
            "bootstrap.servers": address,
            "acks": "all",
            "enable.idempotence": True,
            "partitioner": "murmur2_random",
            "compression.type": "none",
            "queue.buffering.max.kbytes": BUFFER_BYTES >> 10,
            "linger.ms": 5,
            "batch.size": 1_000_000,
        }
    )
    measure(run)


def kafka_consume(address, stream, totals, measure):
    from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

    def run(numbers):
        while left := numbers.stop - totals.events:
            for message in consumer.consume(min(left, 1000), 1):
                if message.error():
                    fail(message.error())
                value = message.value()
                totals.add(int.from_bytes(value[:8], "big"), len(value))

    consumer = Consumer(
        {
            "bootstrap.servers": address,
            "group.id": "unused",
            "enable.auto.commit": False,
            "queued.max.messages.kbytes": BUFFER_BYTES >> 10,
            "fetch.queue.backoff.ms": 1,
            "check.crcs": True,
        }
    )
    consumer.assign([TopicPartition(stream, partition, OFFSET_BEGINNING) for partition in range(4)])
    measure(run)
    consumer.close()


PROGRAMS = {
    "meridian": {"publish": meridian_publish, "consume": meridian_consume},
    "kafka": {"publish": kafka_publish, "consume": kafka_consume},
}


def main(client, operation, address, stream, warmup, events):
    totals, warmup, events = Totals(), int(warmup), int(events)

    def measure(run):
        run(range(warmup))
        started = time.monotonic()
        run(range(warmup, warmup + events))
        print(json.dumps({**vars(totals), "seconds": time.monotonic() - started}), flush=True)

    PROGRAMS[client][operation](address, stream, totals, measure)


if __name__ == "__main__":
    main(*sys.argv[1:])
