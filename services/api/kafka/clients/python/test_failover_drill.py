"""Tests that the applications of a tenant with `--survive region` keep running and stay exact while regions fail.

MERIDIAN_FAULTS is the number of faults, and MERIDIAN_SEED determines their order.
"""

import json
import os
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition

from faults import FAULTS, DrillCluster
from programs import Programs, java_command
from regions import (
    REGIONS,
    TIMEOUT_SECONDS,
    Record,
    committed_total,
    create_topic,
    read,
    read_everywhere,
    reader,
    wait_until,
)
from teller import SETTINGS, retry
from test_failover_applications import USERS, CountClicks

PARTITIONS = 2


@pytest.fixture
def drill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DrillCluster]:
    monkeypatch.delenv("MERIDIAN_CLUSTER", raising=False)
    with ExitStack() as resources:
        cluster = DrillCluster(tmp_path, resources)
        for region, node in cluster.nodes.items():
            monkeypatch.setenv(f"KAFKA_{region.upper()}", node.kafka)
        yield cluster


def assert_same(description: str, found: Iterable[object], expected: Iterable[object]) -> None:
    surplus = Counter(found)
    surplus.subtract(expected)
    if any(surplus.values()):
        pytest.fail(f"{description}: missing {list(-surplus)[:20]}, unexpected or repeated {list(+surplus)[:20]}")


class Workload:
    """Two instances each of teller.py, of Bank.java, which books the tellers' transfers, and of a Go queue worker."""

    def __init__(self, cluster: DrillCluster, programs: Programs) -> None:
        self.cluster = cluster
        for topic in ("transfers", "journal", "ledger", "jobs"):
            create_topic(topic, PARTITIONS)
        cluster.nodes["us"].run("queue create jobs workers --lease 10s --max-tries 1000")
        # The tellers and workers append to one file, so its order is the order of their actions.
        self.log_path, self.log_position = programs.directory / "tellers-and-workers.log", 0
        self.lines: list[list[str]] = []
        # The ledger as it was read during the drill, from changing regions.
        self.ledger: list[Record] = []
        # The creation time of the newest transfer or job that each application has completed.
        self.newest: dict[str, int] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

        def start(name: str, log_name: str, *command: str) -> None:
            self.processes[name], self.newest[name] = programs.run(log_name, list(command)), 0

        for region in ("us", "ap"):
            name, teller = f"teller-{region}", str(Path(__file__).with_name("teller.py"))
            start(name, self.log_path.name, sys.executable, "-B", teller, cluster.bootstrap_servers(region), name)
        for region in ("us", "eu"):
            name, bank = f"bank-{region}", java_command("Bank", os.environ["FAILOVER_CLASS_PATH"])
            start(name, f"{name}.log", *bank, cluster.bootstrap_servers(region), name, str(programs.directory / name))
        for region in ("us", "ap"):
            name, endpoints = f"worker-{region}", f"MERIDIAN_ENDPOINT={cluster.endpoints(region)}"
            start(name, self.log_path.name, "env", endpoints, os.environ["DRILL_WORKER"], name)
            self.newest[f"{name}-publisher"] = 0

    def record_progress(self, name: str, work_id: str) -> None:
        self.newest[name] = max(self.newest[name], int(work_id.partition("@")[2]))

    def poll_log(self) -> None:
        for name, process in self.processes.items():
            assert process.poll() is None, f"{name} exited: see the logs in {self.log_path.parent}"
        with self.log_path.open("rb") as log:
            log.seek(self.log_position)
            complete, newline, _ = log.read().rpartition(b"\n")
        self.log_position += len(complete + newline)
        for fields in filter(None, map(str.split, complete.decode().splitlines())):
            self.lines.append(fields)
            if fields[0] in ("committed", "acknowledged"):
                self.record_progress(fields[1], fields[2])
            elif fields[0] == "published":
                self.record_progress(f"{fields[1]}-publisher", fields[2])

    def reported(self, action: str) -> list[list[str]]:
        self.poll_log()
        return [fields[2:] for fields in self.lines if fields[0] == action]

    def poll_ledger(self, consumer: Consumer) -> None:
        events: list[Any] = consumer.consume(1000, 0.1)
        for event in events:
            if event.error():
                assert event.error().code() == KafkaError._PARTITION_EOF, event.error()
                continue
            self.ledger.append(Record(event.partition(), event.offset(), event.key().decode(), event.value().decode()))
            transfer, _, _, instance = self.ledger[-1].value.split()
            self.record_progress(instance, transfer)

    def wait_for_progress(self, region: str, timeout: float = TIMEOUT_SECONDS) -> dict[str, float]:
        """Returns the seconds until each application completed work that was created after this call began.

        The bank's work is complete when a `read_committed` consumer in `region` has received it.
        """
        created_after, started_at = time.time_ns(), time.monotonic()
        pauses: dict[str, float] = {}
        offsets = dict.fromkeys(range(PARTITIONS), OFFSET_BEGINNING)
        offsets.update((entry.partition, entry.offset + 1) for entry in self.ledger)
        with closing(reader(region)) as consumer:
            consumer.assign([TopicPartition("ledger", *position) for position in offsets.items()])
            while waiting := [name for name in self.newest if name not in pauses]:
                self.poll_ledger(consumer)
                self.poll_log()
                elapsed = time.monotonic() - started_at
                assert elapsed < timeout, f"no progress of {waiting}, with the ledger read in {region}"
                pauses.update((name, elapsed) for name in waiting if self.newest[name] > created_after)
        return {name: pauses[name] for name in self.newest}

    def stop_input(self) -> None:
        """Stops the tellers and publishers, and waits until they know the outcome of their last write."""
        for name, process in list(self.processes.items()):
            assert process.stdin
            process.stdin.close()
            if name.startswith("teller"):
                assert self.processes.pop(name).wait(TIMEOUT_SECONDS) == 0, f"{name} failed: see {self.log_path}"
        wait_until(lambda: len(self.reported("finished")) == 2, "the publishers to finish")

    def check_books(self) -> None:
        transfers = self.reported("committed")
        for topic in ("transfers", "journal"):
            read_exactly(topic, [tuple(transfer) for transfer in transfers])
        debits = [(payer, transfer, f"-{amount}") for transfer, payer, _, amount in transfers]
        credits = [(payee, transfer, amount) for transfer, _, payee, amount in transfers]
        ledger = read_exactly("ledger", [*debits, *credits])
        balances: Counter[str] = Counter()
        for entry in ledger:
            _, change, balance, _ = entry.value.split()
            balances[entry.key] += int(change)
            assert int(balance) == balances[entry.key], f"wrong balance in {entry}"
        last_read = {entry.partition: entry.offset for entry in self.ledger}
        prefix = [entry for entry in ledger if entry.offset <= last_read.get(entry.partition, -1)]
        assert_same("the ledger as read during the drill", self.ledger, prefix)

    def check_jobs(self) -> None:
        jobs = [job for (job,) in self.reported("published")]
        read_exactly("jobs", [(job,) for job in jobs])

        def is_drained() -> bool:
            lag = json.loads(self.cluster.nodes["us"].run("queue describe jobs workers --json")).get("lag")
            return bool(lag and lag["events"] == 0)

        # A job whose acknowledgement was lost has run again by then.
        wait_until(is_drained, "the queue to drain")
        assert_same("the jobs that ran", {job for job, _ in self.reported("running")}, jobs)
        acknowledged: dict[str, int] = {}
        for action, _, job, attempt in (fields for fields in self.lines if fields[0] in ("running", "acknowledged")):
            if action == "acknowledged":
                assert acknowledged.setdefault(job, int(attempt)) == int(attempt), f"{job} was acknowledged twice"
            elif job in acknowledged:
                # A node that was frozen can still deliver the response with an earlier, expired lease.
                assert int(attempt) < acknowledged[job], f"{job} ran again after its confirmed acknowledgement"


def read_exactly(topic: str, expected: list[tuple[str, ...]]) -> list[Record]:
    """Checks that every region has exactly these events, each given as its key and the first words of its value."""
    try:
        wait_until(lambda: len(read("eu", topic)) >= len(expected), f"{len(expected)} events of {topic}")
    finally:
        found = [(record.key, *record.value.split())[: len(expected[0])] for record in read("eu", topic)]
        assert_same(topic, found, expected)
    return read_everywhere(topic, len(expected))


def schedule(rng: random.Random) -> Iterator[tuple[str, bool]]:
    """Yields rounds of nine faults, in which each kind hits the home twice and another region once."""
    faults = [(kind, hits_home) for kind in FAULTS for hits_home in (True, True, False)]
    while True:
        yield from rng.sample(faults, len(faults))


def test_applications_run_through_region_faults(drill: DrillCluster, java: Programs) -> None:
    count = int(os.environ.get("MERIDIAN_FAULTS") or 9)
    seed = int(os.environ.get("MERIDIAN_SEED") or random.randrange(2**32))
    print(f"\nMERIDIAN_SEED={seed} MERIDIAN_FAULTS={count}, logs in {java.directory}", flush=True)
    rng, workload = random.Random(seed), Workload(drill, java)
    workload.wait_for_progress("us", timeout=2 * TIMEOUT_SECONDS)
    drill.open_fallbacks()

    last_fault = dict.fromkeys(REGIONS, 0)
    for number, (kind, hits_home) in enumerate(islice(schedule(rng), count), 1):
        time.sleep(rng.random())
        home = drill.wait_for_home()
        # Clients do not fail back, so they gather in the region that has been healthy for longest.
        region = home if hits_home else min((node.region for node in drill.others(home)), key=last_fault.__getitem__)
        last_fault[region] = number
        now = time.strftime("%H:%M:%SZ", time.gmtime())
        print(f"{now} fault {number}/{count}: {kind} {region}, home {home}", end="", flush=True)
        with drill.fault(kind, region):
            pauses = workload.wait_for_progress(rng.choice(drill.others(region)).region)
            summary = ", ".join(f"{name} {pause:.1f}" for name, pause in pauses.items())
            print(f" -> {drill.wait_for_home(without=region)}; pauses (s): {summary}", flush=True)
        # Only one region may be down at a time, so this one must serve new events before the next fault.
        drill.wait_for_home()
        workload.wait_for_progress(region)

    workload.stop_input()
    workload.check_books()
    workload.check_jobs()
    committed, aborted, jobs = (len(workload.reported(action)) for action in ("committed", "aborted", "published"))
    print(f"exact in every region: {committed} committed transfers ({aborted} aborted) and {jobs} jobs")


def test_librdkafka_commits_offsets_after_losing_its_group_coordinator(drill: DrillCluster) -> None:
    create_topic("results", 1)
    producer = Producer({"bootstrap.servers": drill.bootstrap_servers("us"), "transactional.id": "copier", **SETTINGS})
    with closing(Consumer({"bootstrap.servers": drill.nodes["eu"].kafka, "group.id": "copiers"})) as consumer:
        group = consumer.consumer_group_metadata()
    retry(producer.init_transactions)

    def commit(offset: int) -> None:
        producer.begin_transaction()
        producer.produce("results", b"", str(offset).encode())
        producer.flush()
        # Let the connections settle, because any change to them would wake the producer by chance.
        time.sleep(2)
        retry(lambda: producer.send_offsets_to_transaction([TopicPartition("results", 0, offset)], group))
        # The node also disconnects a producer that is slow to commit.
        time.sleep(4)
        retry(producer.commit_transaction)

    commit(1)
    drill.open_fallbacks()
    with drill.fault("kill", "us"):
        drill.wait_for_home(without="us")
        # A stuck call ignores its timeout.
        transaction = threading.Thread(target=commit, args=(2,), daemon=True)
        transaction.start()
        transaction.join(TIMEOUT_SECONDS)
        assert not transaction.is_alive(), "the producer is stuck"
        assert committed_total("eu", "results", "copiers", 1) == 2
    drill.wait_for_home()
    assert [record.key for record in read_everywhere("results", 2)] == ["1", "2"]


def test_flink_commits_its_precommitted_transaction_in_the_new_home(drill: DrillCluster, java: Programs) -> None:
    job = CountClicks(java, "flink")
    job.start("us")
    job.click("us")
    job.commit_counts("us", 20)
    # A savepoint pre-commits without committing. The restored job does not compute these counts again.
    job.click("us")
    job.wait_for_output("us", 40, "read_uncommitted")
    job.checkpoint("savepoint")
    # The restored job must abort these counts, and compute them again.
    job.click("us")
    job.wait_for_output("us", 60, "read_uncommitted")
    assert len(read("us", "flink-counts")) == 20 * len(USERS)

    home = drill.wait_for_home()
    with drill.fault("kill", home):
        job.process.kill()
        job.process.wait()
        # The third region has to forward the commit.
        (region,) = set(REGIONS) - {home, drill.wait_for_home(without=home)}
        job.start(region)
        job.wait_for_output(region, 80, "read_uncommitted")
        job.commit_counts(region, 60)
    drill.wait_for_home()
    read_everywhere("flink-counts", 60 * len(USERS))
