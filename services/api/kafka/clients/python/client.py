"""A librdkafka producer or group consumer. applications.py describes its arguments and output."""

import os
import sys
import threading
from typing import Any

import confluent_kafka


def report(error: confluent_kafka.KafkaError | None, record: Any) -> None:  # noqa: ANN401 (most of a message's fields are optional)
    if error and error.code() == confluent_kafka.KafkaError._AUTO_OFFSET_RESET:
        print("out of range", flush=True)
        return
    if error:
        print(error, flush=True)
        os._exit(1)
    offset = -1 if record.offset() is None else record.offset()
    print(f"event {record.partition()} {offset} {record.key().decode()} {record.value().decode()}", flush=True)


def transact(bootstrap: str, topic: str, name: str) -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": bootstrap, "transactional.id": name})
    producer.init_transactions()
    producer.begin_transaction()
    for value in map(str.strip, sys.stdin):
        if value in ("commit", "abort"):
            (producer.commit_transaction if value == "commit" else producer.abort_transaction)()
            producer.begin_transaction()
        else:
            producer.produce(topic, value.encode(), name.encode(), on_delivery=report)
            producer.flush()


def main(mode: str, bootstrap: str, topic: str, name: str) -> None:
    if mode == "transact":
        transact(bootstrap, topic, name)
        return
    if mode != "produce":
        rack = os.environ.get("CLIENT_RACK", "")
        settings: dict[str, Any] = {"bootstrap.servers": bootstrap, "group.id": name, "client.rack": rack}
        if mode == "committed":
            settings |= {"auto.offset.reset": "earliest", "client.id": name}
        if mode == "no-reset":
            settings |= {"auto.offset.reset": "error", "client.id": name, "enable.auto.commit": False}
        consumer = confluent_kafka.Consumer(settings)
        if mode in ("assign", "no-reset"):
            partitions = consumer.list_topics(topic).topics[topic].partitions
            consumer.assign([confluent_kafka.TopicPartition(topic, partition, 0) for partition in partitions])
        else:
            consumer.subscribe([topic])
        while True:
            if (record := consumer.poll(1)) is not None:
                report(record.error(), record)
    # Unlike the other clients, librdkafka is not idempotent by default.
    producer = confluent_kafka.Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})

    def produce_lines() -> None:
        for line in sys.stdin:
            producer.produce(topic, line.strip().encode(), name.encode(), on_delivery=report)

    thread = threading.Thread(target=produce_lines)
    thread.start()
    while thread.is_alive():
        producer.poll(0.2)
    producer.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
