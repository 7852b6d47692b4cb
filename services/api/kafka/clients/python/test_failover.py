"""Tests home topics and global groups with unmodified clients, while homes move and the region us fails."""

import itertools
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import OFFSET_END, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from applications import LIBRARIES, Application
from libraries import nodes
from programs import Programs
from regions import (
    REGIONS,
    TIMEOUT_SECONDS,
    Cluster,
    committed_total,
    create_topic,
    end_offset,
    fail_over,
    meridian,
    numbered,
    publish,
    publish_keyed,
    read,
    read_everywhere,
    reader,
    send,
    wait_until,
)

pytestmark = pytest.mark.usefixtures("cluster")
START_MS = 1_700_000_000_000
# The number of unused offsets after the cut of a forced move, and before late events.
HOLE = 10**11


def test_other_regions_forward_to_the_home() -> None:
    create_topic("forwarded", 1)
    sent = [value for region in REGIONS for value in publish(region, "forwarded", numbered(region, 20))]
    records = read_everywhere("forwarded", 60)
    assert [(record.offset, record.value) for record in records] == list(enumerate(sent))
    topics = AdminClient({"bootstrap.servers": nodes("eu")}).list_topics(timeout=TIMEOUT_SECONDS).topics
    assert [topic for topic in topics if topic.endswith("forwarded")] == ["forwarded"]


def test_groups_miss_nothing_when_the_home_is_killed(cluster: Cluster, java: Programs) -> None:
    topic = "orders"
    create_topic(topic, 4)
    in_us = [Application(java, library, "consume", "us", topic) for library in LIBRARIES]
    committed = publish("us", topic, numbered("us", 100)) + publish("eu", topic, numbered("forwarded", 100))
    for consumer in in_us:
        consumer.wait_for(committed)
    groups = [f"{topic}-{library}" for library in LIBRARIES]
    wait_until(lambda: all(committed_total("us", topic, group, 4) == 200 for group in groups), "automatic commits")

    mirrored = publish("us", topic, numbered("mirrored", 50))
    cluster.wait_for_mirrors()
    cluster.pause_mirroring()
    read_in_us = publish("us", topic, numbered("read", 50))
    for consumer in in_us:
        consumer.wait_for(mirrored + read_in_us)
    # These commits are past the cut. When us returns, they must not make the groups skip other events.
    wait_until(lambda: all(committed_total("us", topic, group, 4) == 300 for group in groups), "automatic commits")
    for consumer in in_us:
        consumer.kill()
    unread = publish("us", topic, numbered("unread", 50))
    cluster.kill()

    fail_over("us", "eu")
    # These events precede the consumers, which would skip them if they applied `auto.offset.reset`.
    after = publish("eu", topic, numbered("eu", 100)) + publish("ap", topic, numbered("ap", 100))
    in_eu = [Application(java, library, "consume", "eu", topic) for library in LIBRARIES]
    for consumer in in_eu:
        consumer.wait_for(after)
    cluster.recover()
    stored = read_everywhere(topic, 550)
    assert {record.value: record.late_from for record in stored} == {
        **dict.fromkeys(committed + mirrored + after),
        **dict.fromkeys(read_in_us + unread, "us"),
    }
    for old, new in zip(in_us, in_eu, strict=True):
        new.wait_for(unread)
        deliveries = Counter(old.values() + new.values())
        assert set(deliveries) == {record.value for record in stored}, new.name
        repeated = {value for value, count in deliveries.items() if count > 1}
        assert repeated <= set(mirrored + read_in_us), new.name
        assert len(new.values()) == len(set(new.values())), new.name


def test_idempotent_producers_run_through_planned_moves(java: Programs) -> None:
    topic = "moving"
    create_topic(topic, 2)
    # Over these moves, each producer is in the old home, in the new home, and in neither.
    producers = [
        Application(java, library, "produce", region, topic) for library, region in zip(LIBRARIES, REGIONS, strict=True)
    ]
    numbers = itertools.count()

    def send_next() -> str:
        value = str(next(numbers))
        for producer in producers:
            producer.send(value)
        time.sleep(0.01)
        return value

    def send_and_wait() -> None:
        for _ in range(20):
            last = send_next()
        for producer in producers:
            producer.wait_for([last])

    with ThreadPoolExecutor() as pool:
        for region in ("eu", "ap", "us") * 2:
            send_and_wait()
            move = pool.submit(meridian, f"stream move {topic} --to {region}")
            while not move.done():
                send_next()
            move.result()
    send_and_wait()
    for producer in producers:
        producer.finish()

    count = next(numbers)
    stored = read_everywhere(topic, 3 * count)
    for producer in producers:
        records = [record for record in stored if record.key == f"{topic}-{producer.library}"]
        assert [record.value for record in records] == [str(number) for number in range(count)], producer.name
        assert producer.records() == records, producer.name


def test_idempotent_producers_survive_a_forced_move(cluster: Cluster, java: Programs) -> None:
    topic = "forced"
    create_topic(topic, 1)
    producers = [Application(java, library, "produce", "ap", topic) for library in LIBRARIES]

    def send_and_wait(value: str) -> None:
        for producer in producers:
            producer.send(value)
        for producer in producers:
            producer.wait_for([value])

    send_and_wait("before")
    cluster.wait_for_mirrors()
    cluster.pause_mirroring()
    # The new home lacks this acknowledged event, so it sees a gap in each producer's sequence numbers.
    send_and_wait("late")
    cluster.kill()
    fail_over("us", "eu")
    send_and_wait("after")
    cluster.recover()
    read_everywhere(topic, 9)
    send_and_wait("last")
    stored = read_everywhere(topic, 12)
    for producer in producers:
        values = [record.value for record in stored if record.key == f"{topic}-{producer.library}"]
        assert values == ["before", "after", "late", "last"], producer.name


def test_consumers_past_the_cut_detect_truncation(cluster: Cluster, java: Programs) -> None:
    topic = "truncated"
    create_topic(topic, 1)
    before = publish("us", topic, numbered("before", 10))
    # A forced move sends a global group back to its last mirrored commit, before its consumers can notice the cut.
    for library in LIBRARIES:
        meridian(f"group create {topic} {topic}-{library} --scope region --from=-1h", "us")
    consumers = [Application(java, library, "consume", "us", topic) for library in LIBRARIES]
    cluster.wait_for_mirrors()
    cluster.pause_mirroring()
    late = publish("us", topic, numbered("late", 10))
    for consumer in consumers:
        consumer.wait_for(before + late)
    # librdkafka returns to the cut silently, unless it has `auto.offset.reset=error` like this consumer.
    strict = reader("us")
    strict.assign([TopicPartition(topic, 0, 0)])
    assert len(strict.consume(20, TIMEOUT_SECONDS)) == 20

    meridian(f"stream move {topic} --to eu --force --yes")
    after = publish("eu", topic, numbered("after", 20))
    for consumer in consumers:
        consumer.wait_for(after)
    error = None
    while error is None or error.code() == KafkaError._PARTITION_EOF:
        event = strict.poll(TIMEOUT_SECONDS)
        assert event is not None and (error := event.error()), "expected an error, and no further event"
    assert "log truncation detected at offset 20 (leader epoch 1): broker end offset is 10 " in error.str()
    strict.close()
    cluster.recover()
    stored = read_everywhere(topic, 40)
    assert [record.value for record in stored] == before + after + late
    wait_until(lambda: all(len(consumer.values()) >= 50 for consumer in consumers), "the late events")
    for consumer in consumers:
        assert consumer.values() == before + late + after + late, consumer.name
    _, franz_go, java_client = consumers
    assert "lost records" in franz_go.log_path.read_text()
    assert "Truncation detected" in java_client.log_path.read_text()


def test_a_compacted_topic_hides_late_events(cluster: Cluster, java: Programs) -> None:
    topic = "compacted"
    create_topic(topic, 1, {"cleanup.policy": "compact"})
    publish_keyed("us", topic, [("key", "first")])
    cluster.wait_for_mirrors()
    cluster.pause_mirroring()
    publish_keyed("us", topic, [("key", "stale")] * 5)
    meridian(f"stream move {topic} --to eu --force --yes")
    publish_keyed("eu", topic, [("key", "second")])
    consumers = [Application(java, library, "consume", "eu", topic) for library in LIBRARIES]
    cluster.recover()
    wait_until(lambda: end_offset("eu", topic) == 2 * HOLE + 7, "the late events' offsets")
    # A reader reaches the end even if the topic ends with hidden events.
    assert [record.value for record in read_everywhere(topic, 2)] == ["first", "second"]

    publish_keyed("eu", topic, [("key", "third")])
    for consumer in consumers:
        consumer.wait_for(["third"])
        received = [(record.offset, record.value) for record in consumer.records()]
        assert received == [(0, "first"), (HOLE + 1, "second"), (2 * HOLE + 7, "third")], consumer.name


def transactional_producer(region: str, transactional_id: str) -> Producer:
    producer = Producer({"bootstrap.servers": nodes(region), "transactional.id": transactional_id})
    producer.init_transactions(TIMEOUT_SECONDS)
    return producer


def begin(producer: Producer, topic: str, value: str) -> None:
    producer.begin_transaction()
    send(producer, topic, [("key", value)])


def commit(producer: Producer, topic: str, value: str) -> None:
    begin(producer, topic, value)
    producer.commit_transaction(TIMEOUT_SECONDS)


def test_transactions_commit_only_in_the_home() -> None:
    topic = "transactions"
    create_topic(topic, 1)
    for home, other in [("us", "eu"), ("eu", "us")]:
        meridian(f"stream move {topic} --to {home}")
        producer = transactional_producer(home, topic)
        begin(producer, topic, "aborted")
        producer.abort_transaction(TIMEOUT_SECONDS)
        commit(producer, topic, home)

        producer = transactional_producer(other, topic)
        producer.begin_transaction()
        producer.produce(topic, b"refused", b"key")
        with pytest.raises(KafkaException) as refusal:
            producer.commit_transaction(TIMEOUT_SECONDS)
        assert refusal.value.args[0].code() == KafkaError.POLICY_VIOLATION
    assert [record.value for record in read_everywhere(topic, 2)] == ["us", "eu"]
    uncommitted = read_everywhere(topic, 4, "read_uncommitted")
    assert [record.value for record in uncommitted] == ["aborted", "us", "aborted", "eu"]


def test_open_transactions_end_after_a_planned_move() -> None:
    topic = "open-transactions"
    create_topic(topic, 1)
    committing, aborting = (transactional_producer("us", f"{topic}-{number}") for number in range(2))
    begin(committing, topic, "committed")
    begin(aborting, topic, "aborted")
    meridian(f"stream move {topic} --to eu")
    publish("eu", topic, ["after"])
    assert read("eu", topic) == []
    committing.commit_transaction(TIMEOUT_SECONDS)
    aborting.abort_transaction(TIMEOUT_SECONDS)
    assert [record.value for record in read_everywhere(topic, 2)] == ["committed", "after"]


def test_late_transactions_count_as_aborted(cluster: Cluster) -> None:
    topic = "late-transactions"
    create_topic(topic, 1)
    producer = transactional_producer("us", topic)
    commit(producer, topic, "before")
    # The other regions get this transaction's event, but not its marker.
    begin(producer, topic, "open")
    cluster.wait_for_mirrors()
    cluster.pause_mirroring()
    producer.commit_transaction(TIMEOUT_SECONDS)
    commit(producer, topic, "unmirrored")
    begin(producer, topic, "unfinished")
    cluster.kill()

    fail_over("us", "eu")
    producer = transactional_producer("eu", topic)
    commit(producer, topic, "after")
    wait_until(lambda: [record.value for record in read("ap", topic)] == ["before", "after"], "the new transaction")
    cluster.recover()
    uncommitted = read_everywhere(topic, 5, "read_uncommitted")
    assert [record.value for record in uncommitted] == ["before", "open", "after", "unmirrored", "unfinished"]
    commit(producer, topic, "last")
    assert [record.value for record in read_everywhere(topic, 3)] == ["before", "after", "last"]


def create_moved_topic(topic: str) -> list[str]:
    """Writes ten events each in us, eu and us again. Event N has the timestamp START_MS plus N seconds."""
    create_topic(topic, 1)
    values = numbered("event", 30)
    for first, home in [(0, "us"), (10, "eu"), (20, "us")]:
        meridian(f"stream move {topic} --to {home}")
        producer = Producer({"bootstrap.servers": nodes(home), "enable.idempotence": True})
        for offset in range(first, first + 10):
            producer.produce(topic, values[offset].encode(), b"key", timestamp=START_MS + 1000 * offset)
        assert producer.flush(TIMEOUT_SECONDS) == 0
    assert [record.value for record in read_everywhere(topic, 30)] == values
    return values


def test_offsets_by_time_after_moves() -> None:
    create_moved_topic("times")
    check_offsets_by_time("times")


def check_offsets_by_time(topic: str) -> None:
    for region in REGIONS:
        consumer = reader(region)
        for offset, expected in [(0, 0), (9, 9), (10, 10), (15, 15), (20, 20), (29, 29), (30, OFFSET_END)]:
            query = TopicPartition(topic, 0, START_MS + 1000 * offset - 500)
            assert consumer.offsets_for_times([query], TIMEOUT_SECONDS)[0].offset == expected, region
        consumer.close()


def test_delete_records_after_moves() -> None:
    check_delete_records("trimmed", create_moved_topic("trimmed"))


def check_delete_records(topic: str, values: list[str]) -> None:
    for region, start in [("us", 5), ("ap", 15), ("eu", 25)]:
        admin = AdminClient({"bootstrap.servers": nodes(region)})
        (deletion,) = admin.delete_records([TopicPartition(topic, 0, start)]).values()
        assert deletion.result().low_watermark == start
        expected = list(enumerate(values))[start:]

        def is_trimmed(expected: list[tuple[int, str]] = expected) -> bool:
            return all([(event.offset, event.value) for event in read(name, topic)] == expected for name in REGIONS)

        wait_until(is_trimmed, f"all regions to start at offset {start}")


def test_a_share_group_runs_through_moves(java: Programs) -> None:
    topic = "shared"
    values = create_moved_topic(topic)
    consumer = Application(java, "java", "share", "eu", topic)
    consumer.wait_for(values)
    meridian(f"stream move {topic} --to ap")
    consumer.wait_for(publish("ap", topic, numbered("ap", 10)))
    assert sorted(consumer.records()) == read_everywhere(topic, 40)


def test_automatic_failover(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    topic = "automatic"
    meridian("tenant update default --kafka-automatic-failover")
    try:
        create_topic(topic, 1)
    finally:
        meridian("tenant update default --kafka-automatic-failover=false")
    producer = Producer({"bootstrap.servers": nodes("eu"), "enable.idempotence": True})
    send(producer, topic, [("key", "before")])
    cluster.wait_for_mirrors()

    killed_at = time.monotonic()
    cluster.kill()
    send(producer, topic, [("key", "after")])
    with capsys.disabled():
        print(f"\nautomatic failover: a publish was acknowledged {time.monotonic() - killed_at:.1f} s after SIGKILL")
    cluster.recover()
    assert [record.value for record in read_everywhere(topic, 2)] == ["before", "after"]
