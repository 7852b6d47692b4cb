"""Tests that transactional producers and consumer groups continue while their topic is moved and converted."""

import threading
from concurrent.futures import ThreadPoolExecutor

from applications import LIBRARIES, Application
from programs import Programs
from regions import committed_total, meridian, numbered, read, wait_until

TOPIC, PARTITIONS = "moving", 4
CHANGES = (
    f"stream move {TOPIC} --shards 2 --wait",
    f"stream update {TOPIC} --regions us --wait --yes",
    f"stream convert {TOPIC} --to home --home us --yes",
    f"stream move {TOPIC} --shards 3 --wait",
)


def run_transactions(producer: Application, committed: list[str], stop: threading.Event) -> None:
    """Aborts every third transaction. Each stays open until the next begins, so a switch finds one open."""
    number = 0
    while not stop.is_set():
        number += 1
        values = numbered(f"{producer.library}-{number}", 3)
        for value in values:
            producer.send(value)
        producer.wait_for(values)
        producer.send("commit" if number % 3 else "abort")
        committed += values if number % 3 else []
    producer.finish()


def test_transactions_and_groups_continue(java: Programs) -> None:
    meridian(f"stream create {TOPIC} --partitions {PARTITIONS}", "us")
    consumers = [Application(java, library, "committed", "us", TOPIC) for library in LIBRARIES]
    producers = [Application(java, library, "transact", "us", TOPIC) for library in LIBRARIES]
    committed: dict[str, list[str]] = {library: [] for library in LIBRARIES}
    stop = threading.Event()

    def wait_for_consumers() -> None:
        expected = [value for values in committed.values() for value in values]
        for consumer in consumers:
            consumer.wait_for(expected)

    def wait_for_progress() -> None:
        before = {library: len(values) for library, values in committed.items()}
        wait_until(
            lambda: any(run.done() for run in runs) or all(len(committed[name]) > before[name] for name in before),
            "a commit by each producer",
        )
        assert not [run.exception() for run in runs if run.done()]
        wait_for_consumers()

    with ThreadPoolExecutor(len(producers)) as pool:
        runs = [pool.submit(run_transactions, each, committed[each.library], stop) for each in producers]
        try:
            wait_for_progress()
            for change in CHANGES:
                meridian(change, "us")
                wait_for_progress()
        finally:
            stop.set()
    assert not any(run.exception() for run in runs), runs
    wait_for_consumers()

    stored = read("us", TOPIC)
    for producer in producers:
        records = [record for record in stored if record.key == f"{TOPIC}-{producer.library}"]
        assert [record.value for record in records] == committed[producer.library]
        assert set(records) <= set(producer.records()), "the acknowledged offsets have not changed"
    for consumer in consumers:
        assert sorted(consumer.records(), key=lambda record: record.partition) == stored, consumer.name
    total = sum({record.partition: record.offset + 1 for record in stored}.values())
    wait_until(
        lambda: all(committed_total("us", TOPIC, f"{TOPIC}-{name}", PARTITIONS) >= total for name in LIBRARIES),
        "the groups to commit their last offsets",
    )
    meridian(f"verify {TOPIC} --wait 30s", "us")
