"""Tests that Kafka Streams, Flink and Kafka Connect continue in another region, given only its bootstrap address."""

import os
import re
import subprocess
from functools import partial
from pathlib import Path

import pytest

from libraries import nodes
from programs import Programs, free_address, java_command, settings
from regions import Cluster, create_topic, fail_over, numbered, publish_keyed, read, read_everywhere
from test_connect import FILE_CONNECTORS, WORKER, configure, lines

USERS = numbered("user", 5)


class CountAndJoin:
    """Runs CountAndJoin.java with one state directory per region, and checks its output."""

    def __init__(self, java: Programs, name: str) -> None:
        self.java, self.name = java, name
        for topic in ("clicks", "users", "counts"):
            create_topic(f"{name}-{topic}", 2)
        publish_keyed("us", f"{name}-users", [(user, user.upper()) for user in USERS])

    def start(self, region: str) -> subprocess.Popen[bytes]:
        command = java_command("CountAndJoin", os.environ["FAILOVER_CLASS_PATH"])
        state_directory = str(self.java.directory / region)
        return self.java.run(f"streams-{region}", [*command, nodes(region), self.name, state_directory])

    def click(self, region: str, clicks_per_user: int) -> None:
        clicks = [(page, user) for page in numbered("page", clicks_per_user) for user in USERS]
        publish_keyed(region, f"{self.name}-clicks", clicks)

    def expect_counts(self, region: str, last: int) -> None:
        """Checks that the output has each count from 1 to `last` once for each user, in order and with the name."""
        output = partial(read, region, f"{self.name}-counts")
        self.java.wait_until(f"the counts reach {last} in {region}", lambda: len(output()) >= last * len(USERS))
        records = output()
        for user in USERS:
            expected = [f"{user.upper()}:{count}" for count in range(1, last + 1)]
            assert [record.value for record in records if record.key == user] == expected


@pytest.mark.parametrize("unmirrored", [0, 5])
def test_streams_keeps_its_state(cluster: Cluster, java: Programs, unmirrored: int) -> None:
    application = CountAndJoin(java, f"streams{unmirrored}")
    process = application.start("us")
    application.click("us", 20)
    application.expect_counts("us", 20)
    cluster.wait_for_mirrors()
    if unmirrored:
        # The results of these clicks are late, and so count as aborted. The clicks are counted again when us returns.
        cluster.pause_mirroring()
        application.click("us", unmirrored)
        application.expect_counts("us", 20 + unmirrored)
    process.kill()
    cluster.kill()

    fail_over("us", "eu")
    process = application.start("eu")
    application.click("eu", 20)
    application.expect_counts("eu", 40)
    cluster.recover()
    application.expect_counts("eu", 40 + unmirrored)

    process.terminate()
    process.wait()
    fail_over("eu", "us")
    application.start("us")
    application.click("ap", 20)
    application.expect_counts("us", 60 + unmirrored)
    read_everywhere(f"{application.name}-counts", (60 + unmirrored) * len(USERS))


@pytest.mark.parametrize("is_group_mirrored", [True, False])
def test_streams_repeats_late_transactions_if_the_old_home_returns_first(
    cluster: Cluster, java: Programs, is_group_mirrored: bool
) -> None:
    application = CountAndJoin(java, f"returning{int(is_group_mirrored)}")
    application.click("us", 1)
    if is_group_mirrored:
        process = application.start("us")
        application.expect_counts("us", 1)
        process.terminate()
        process.wait()
    application.click("us", 19)
    cluster.wait_for_mirrors()
    cluster.pause_mirroring()
    process = application.start("us")
    application.expect_counts("us", 20)
    process.kill()
    cluster.kill()

    # All results count as aborted, so the offsets that their transactions committed in us must not count either.
    fail_over("us", "eu")
    cluster.recover()
    application.start("eu")
    application.click("eu", 1)
    application.expect_counts("eu", 21)


class CountClicks:
    """Runs CountClicks.java, each time from its latest checkpoint, and checks its output."""

    def __init__(self, java: Programs, name: str) -> None:
        self.java, self.name = java, name
        self.log_path = java.directory / "flink"
        self.log_path.touch()
        for topic in ("clicks", "counts"):
            create_topic(f"{name}-{topic}", 2)

    def checkpoints(self) -> list[str]:
        return re.findall(r"^checkpoint (\S+)\n", self.log_path.read_text(), re.MULTILINE)

    def start(self, region: str) -> None:
        command = java_command("CountClicks", os.environ["FLINK_CLASS_PATH"])
        arguments = [nodes(region), self.name, str(self.java.directory), *self.checkpoints()[-1:]]
        self.process = self.java.run(self.log_path.name, command + arguments)

    def click(self, region: str) -> None:
        """Publishes 20 clicks for each user."""
        publish_keyed(region, f"{self.name}-clicks", [(user, user) for user in USERS] * 20)

    def wait_for_output(self, region: str, count: int, isolation: str) -> None:
        def has_output() -> bool:
            return len(read(region, f"{self.name}-counts", isolation)) >= count * len(USERS)

        self.java.wait_until(f"{count} results per user in {region} with {isolation}", has_output)

    def checkpoint(self, kind: str = "checkpoint") -> None:
        previous = self.checkpoints()
        assert self.process.stdin
        self.process.stdin.write(f"{kind}\n".encode())
        self.process.stdin.flush()
        self.java.wait_until("a checkpoint completes", lambda: self.checkpoints() != previous)

    def commit_counts(self, region: str, last: int) -> None:
        """Takes a checkpoint once the counts reach `last`, and checks that it commits each count exactly once."""
        self.wait_for_output(region, last, "read_uncommitted")
        self.checkpoint()
        self.wait_for_output(region, last, "read_committed")
        values = [record.value for record in read(region, f"{self.name}-counts")]
        assert sorted(values) == sorted(f"{user}:{count}" for user in USERS for count in range(1, last + 1))


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "busy"])
def test_flink_continues_from_its_checkpoint(cluster: Cluster, java: Programs, is_idle: bool) -> None:
    job = CountClicks(java, f"flink{int(is_idle)}")

    def commit_and_kill(region: str, last: int) -> None:
        job.commit_counts(region, last)
        # A busy job's checkpoint names a transaction, which the restored job commits again. An idle job's names none.
        if is_idle:
            job.checkpoint()
        job.process.kill()
        job.process.wait()

    job.start("us")
    job.click("us")
    commit_and_kill("us", 20)
    # The job has not read these clicks. They are before the cut, and the next ones are late.
    job.click("us")
    cluster.wait_for_mirrors()
    cluster.pause_mirroring()
    job.click("us")
    cluster.kill()

    fail_over("us", "eu")
    job.click("eu")
    job.start("eu")
    job.commit_counts("eu", 60)
    cluster.recover()
    commit_and_kill("eu", 80)

    fail_over("eu", "us")
    job.click("ap")
    job.start("us")
    job.commit_counts("us", 100)
    read_everywhere(f"{job.name}-counts", 100 * len(USERS))


def test_connect_keeps_its_connectors_and_offsets(cluster: Cluster, java: Programs, tmp_path: Path) -> None:
    topic, rest = "lines", free_address()
    create_topic(topic, 1)
    worker, source, sink = tmp_path / "worker.properties", tmp_path / "source", tmp_path / "sink"
    sink.touch()

    def start_worker(region: str, line_count: int) -> subprocess.Popen[bytes]:
        source.write_text(lines(0, line_count))
        worker.write_text(settings("connect", {"TARGET": nodes(region), "REST": rest}))
        return java.start(WORKER, worker)

    def expect_copy_and_stop(process: subprocess.Popen[bytes], line_count: int) -> None:
        last_line = lines(line_count - 1, line_count)
        java.wait_until(f"{line_count} lines are copied", lambda: sink.read_text().endswith(last_line))
        # The worker commits its offsets when it stops, so that no line may be repeated.
        process.terminate()
        process.wait()
        assert sink.read_text() == lines(0, line_count)

    process = start_worker("us", 100)
    for kind, file, key in [("Source", source, "topic"), ("Sink", sink, "topics")]:
        connector = {"connector.class": f"{FILE_CONNECTORS}.FileStream{kind}Connector", "file": str(file), key: topic}
        java.wait_until(f"the {file.name} connector is created", partial(configure, rest, file.name, connector))
    expect_copy_and_stop(process, 100)
    cluster.wait_for_mirrors()
    cluster.kill()

    fail_over("us", "eu")
    expect_copy_and_stop(start_worker("eu", 200), 200)
    cluster.recover()
    fail_over("eu", "us")
    expect_copy_and_stop(start_worker("us", 300), 300)
