"""Tests `meridian import kafka --keep-offsets` against a real Kafka."""

import json
import os
import subprocess

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from regions import TIMEOUT_SECONDS, committed_total, end_offset, meridian, numbered, publish, read, send, wait_until


@pytest.mark.parametrize(("topic", "options"), [("kept-regional", ""), ("kept-home", "--home us")])
def test_keeps_offsets(old: str, topic: str, options: str) -> None:
    admin = AdminClient({"bootstrap.servers": old})
    admin.create_topics([NewTopic(topic, 1, config={"segment.ms": "3600000"})])[topic].result()
    producer = Producer({"bootstrap.servers": old, "transactional.id": topic})
    producer.init_transactions(TIMEOUT_SECONDS)

    def transact(expected_end: int) -> None:
        for finish in (producer.commit_transaction, producer.abort_transaction) * 2:
            producer.begin_transaction()
            send(producer, topic, [("key", value) for value in numbered(str(expected_end), 4)])
            finish(TIMEOUT_SECONDS)
        wait_until(lambda: end_offset("old", topic) == expected_end, "the last marker")

    def expect_rejection(command: str, message: str) -> None:
        for flag, code in (("--dry-run", 1), ("--until-caught-up", 2)):
            arguments = [os.environ["MERIDIAN_BIN"], *command.split(), flag]
            result = subprocess.run(arguments, capture_output=True, text=True)
            assert result.returncode == code and message in result.stdout + result.stderr, result

    transact(20)
    for deletion in admin.delete_records([TopicPartition(topic, 0, 2)]).values():
        deletion.result()
    group = Consumer({"bootstrap.servers": old, "group.id": topic})
    group.commit(offsets=[TopicPartition(topic, 0, 7)], asynchronous=False)
    group.close()

    renumber = f"import kafka --bootstrap-server {old} --region us --topic {topic} --json {options}"
    keep = f"{renumber} --keep-offsets"
    expect_rejection(f"{keep} --order global", "ordered stream")
    for command in (renumber, keep):
        plan = json.loads(meridian(f"{command} --dry-run", None))
        assert plan["topics"][0]["dropped_settings"]["segment.ms"] == "3600000"

    with subprocess.Popen([os.environ["MERIDIAN_BIN"], *keep.split()], stdout=subprocess.PIPE) as killed:
        try:
            assert killed.stdout and any(json.loads(line)["copied"] > 0 for line in killed.stdout)
            transact(40)
        finally:
            killed.kill()
    transact(60)
    expect_rejection(renumber, "started with --keep-offsets")
    status = json.loads(meridian(f"{keep} --until-caught-up", None).splitlines()[-1])
    assert status["copied"] == 22
    assert status["topics"][0]["dropped_settings"]["segment.ms"] == "3600000"
    wait_until(lambda: end_offset("us", topic) == 60, "the marker of the trailing hole")
    assert read("us", topic) == read("old", topic)
    assert committed_total("us", topic, topic, 1) == 7

    publish("us", topic, ["new"])
    wait_until(lambda: read("us", topic)[-1].offset == 60, "the new event at Kafka's end offset")
    expect_rejection(keep, "other events")
