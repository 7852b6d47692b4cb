"""Tests common Kafka usage with kafka-python and librdkafka. ../test.sh runs it against a temporary cluster."""

import os
import time
from collections.abc import Callable, Iterator

import confluent_kafka
import kafka.errors
import pytest

from libraries import Event, KafkaPython, Library, Librdkafka, Member

LIBRARIES: dict[str, Library] = {"kafka-python": KafkaPython(), "librdkafka": Librdkafka()}
GROUP_CASES = [(name, protocol) for name, library in LIBRARIES.items() for protocol in library.protocols]


@pytest.fixture
def topic(request: pytest.FixtureRequest) -> str:
    """A topic name that is unique to the test."""
    return "".join(c if c.isalnum() else "-" for c in request.node.name).strip("-")


@pytest.fixture
def members() -> Iterator[list[Member]]:
    """The test's group members, which are closed when it ends."""
    members: list[Member] = []
    yield members
    for member in members:
        member.close()


def numbered(first: int, end: int) -> list[Event]:
    return [Event(f"{n}".encode(), f"key-{n % 10}".encode()) for n in range(first, end)]


def poll_until(members: list[Member], is_done: Callable[[list[Event]], bool]) -> list[Event]:
    """Polls the members in turn until `is_done`. Each commits its events before another can take over."""
    events: list[Event] = []
    deadline = time.monotonic() + 60
    while not is_done(events):
        assert time.monotonic() < deadline, f"{len(events)} events came; partitions: {partition_counts(members)}"
        for member in members:
            events += member.poll()
            member.commit()
    return events


def partition_counts(members: list[Member]) -> list[int]:
    return [len(member.partitions()) for member in members]


def values(events: list[Event]) -> list[int]:
    return sorted(int(event.value or b"") for event in events)


@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "lz4", "zstd"])
@pytest.mark.parametrize("name", LIBRARIES)
def test_events_round_trip(name: str, compression: str, topic: str, members: list[Member]) -> None:
    library = LIBRARIES[name]
    library.create(topic, 1)
    sent = [Event(b"%d" % n * 100, b"key", 1_700_000_000_000 + 1000 * n, (("a", b"1"), ("a", b""))) for n in range(200)]
    library.publish("us", topic, sent, compression)
    members.append(library.member("us", topic, [topic]))
    received = poll_until(members, lambda events: len(events) >= len(sent))
    positions = [(event.topic, event.partition, event.offset) for event in received]
    assert positions == [(topic, 0, n) for n in range(len(sent))]
    assert [Event(event.value, event.key, event.time, event.headers) for event in received] == sent
    assert members[0].offset_for_time(topic, 0, 1_700_000_041_500) == 42


@pytest.mark.parametrize(("name", "protocol"), GROUP_CASES)
def test_members_share_the_work(name: str, protocol: str, topic: str, members: list[Member]) -> None:
    library = LIBRARIES[name]
    library.create(topic, 4)
    library.publish("us", topic, numbered(0, 100))
    members.append(library.member("us", topic, [topic], protocol))
    received = poll_until(members, lambda events: len(events) >= 100)
    members.append(library.member("us", topic, [topic], protocol))
    received += poll_until(members, lambda _: partition_counts(members) == [2, 2])
    library.publish("us", topic, numbered(100, 200))
    received += poll_until(members, lambda events: len(events) >= 100)
    members.pop().close()
    received += poll_until(members, lambda _: partition_counts(members) == [4])
    members.pop().close()
    # A new member resumes from the committed offsets.
    library.publish("us", topic, numbered(200, 201))
    members.append(library.member("us", topic, [topic], protocol))
    received += poll_until(members, lambda events: bool(events))
    assert values(received) == list(range(201))


@pytest.mark.parametrize("name", LIBRARIES)
def test_other_regions_are_read_as_topics(name: str, topic: str, members: list[Member]) -> None:
    library = LIBRARIES[name]
    library.create(topic, 4)
    library.publish("us", topic, numbered(0, 100))
    deadline = time.monotonic() + 30
    while not {topic, f"us.{topic}"} <= library.topics("eu"):
        assert time.monotonic() < deadline, "eu does not hear of the topic"
    library.publish("eu", topic, numbered(100, 150))
    members.append(library.member("eu", topic, [topic, f"us.{topic}"]))
    received = poll_until(members, lambda events: len(events) >= 150)
    assert values([event for event in received if event.topic == topic]) == list(range(100, 150))
    assert values([event for event in received if event.topic != topic]) == list(range(100))


@pytest.mark.parametrize(("name", "protocol"), GROUP_CASES)
def test_one_subscription_for_all_regions(name: str, protocol: str, topic: str, members: list[Member]) -> None:
    """The subscription names the local region's events twice, but the group receives them once."""
    library = LIBRARIES[name]
    library.create(topic, 2)
    library.publish("us", topic, numbered(0, 50))
    deadline = time.monotonic() + 30
    while topic not in library.topics("eu"):
        assert time.monotonic() < deadline, "the topic did not appear in eu"
    library.publish("eu", topic, numbered(50, 100))
    subscription = [topic, f"us.{topic}", f"eu.{topic}"]
    members.append(library.member("eu", topic, subscription, protocol))
    received = poll_until(members, lambda events: len(events) >= 100)
    # The second member resumes its partitions from the committed offsets.
    members.append(library.member("eu", topic, subscription, protocol))
    received += poll_until(members, lambda _: partition_counts(members) == [2, 2])
    library.publish("us", topic, numbered(100, 150))
    library.publish("eu", topic, numbered(150, 200))
    received += poll_until(members, lambda events: len(events) >= 100)
    assert values(received) == list(range(200))
    assert {event.topic for event in received} == {topic, f"us.{topic}"}


@pytest.mark.parametrize("client", ["kafka-python", "librdkafka", "librdkafka-oauthbearer"])
def test_secure(client: str, topic: str, members: list[Member]) -> None:
    """An API key is accepted as the SASL password or as the OAuth token."""
    mechanism = "OAUTHBEARER" if client.endswith("oauthbearer") else "PLAIN"

    def with_key(key: str) -> Library:
        return KafkaPython(key) if client == "kafka-python" else Librdkafka(key, mechanism)

    library = with_key(os.environ["MERIDIAN_API_KEY"])
    library.create(topic, 1)
    library.publish("us", topic, numbered(0, 10))
    members.append(library.member("us", topic, [topic]))
    assert values(poll_until(members, lambda events: len(events) >= 10)) == list(range(10))
    with pytest.raises((kafka.errors.KafkaError, confluent_kafka.KafkaException)):
        with_key("mk_wrong").topics("us", timeout=3)
