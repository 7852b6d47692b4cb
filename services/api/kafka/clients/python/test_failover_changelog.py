"""Tests that Kafka Streams restores a store from its compacted changelog in another region."""

import json

import pytest
from confluent_kafka.admin import AdminClient, ConfigResource

from libraries import Librdkafka, nodes
from programs import Programs
from regions import Cluster, fail_over, meridian, read, wait_until
from test_failover_applications import USERS, CountAndJoin

# Below 128, so that a count in the changelog is valid UTF-8.
CLICKS_PER_USER = 100


def is_evicted(topic: str, region: str) -> bool:
    """Whether all of the topic's surviving events have left the region's disks."""
    reports = json.loads(meridian(f"stream retention {topic} --json"))
    lanes = next(report["lanes"] for report in reports if report["region"] == region)
    local_starts = {lane["partition"]: lane.get("tiered", {}).get("local_first", 0) for lane in lanes}
    return all(record.offset < local_starts[record.partition] for record in read(region, topic))


def compact_changelog(topic: str, is_tiered: bool) -> None:
    """Waits until eu has only the last count of each user."""
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1000"}
    if is_tiered:
        config |= {"remote.storage.enable": "true", "local.retention.ms": "1000"}
    admin, resource = AdminClient({"bootstrap.servers": nodes("us")}), ConfigResource("topic", topic, config)
    admin.alter_configs([resource])[resource].result()
    last_count = CLICKS_PER_USER.to_bytes(8, "big").decode()
    survivors = [(user, last_count) for user in USERS]
    wait_until(lambda: sorted((r.key, r.value) for r in read("eu", topic)) == survivors, "log compaction in eu")
    if is_tiered:
        wait_until(lambda: is_evicted(topic, "eu"), "eviction in eu")


@pytest.mark.parametrize("is_tiered", [False, True])
def test_streams_restores_a_compacted_store_in_another_region(
    cluster: Cluster, java: Programs, is_tiered: bool
) -> None:
    application = CountAndJoin(java, f"restore{int(is_tiered)}")
    process = application.start("us")
    application.click("us", CLICKS_PER_USER)
    application.expect_counts("us", CLICKS_PER_USER)
    process.terminate()
    process.wait()
    cluster.wait_for_mirrors()
    store = f"{application.name}-KSTREAM-AGGREGATE"
    (changelog,) = (name for name in Librdkafka().topics("us") if name.startswith(store) and "-changelog" in name)
    compact_changelog(changelog, is_tiered)
    cluster.kill()

    # The state directory of eu is empty, so the counts continue only if the store is restored.
    fail_over("us", "eu")
    application.start("eu")
    application.click("eu", 1)
    application.expect_counts("eu", CLICKS_PER_USER + 1)
