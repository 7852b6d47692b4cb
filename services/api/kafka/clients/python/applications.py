"""Runs a producer or consumer as a process. The programs for sarama, kafka-go and kafkajs only consume.

The programs take the arguments MODE BOOTSTRAP TOPIC NAME. Mode `consume` joins the group NAME, and `share` (Java
only) the share group NAME. Mode `produce` publishes each line of standard input with the key NAME. They print
`event PARTITION OFFSET KEY VALUE` for each event that is received or acknowledged. Mode `assign` (`LIBRARIES` only)
reads all committed events without a group, with CLIENT_RACK as its `client.rack`. These libraries also have
`committed`, which reads them in the group NAME, and `transact`, which is like `produce`, but ends a transaction at the
lines `commit` and `abort`. Mode `no-reset` (librdkafka and Java) reads partition 0 from offset 0 without a reset
policy. At OFFSET_OUT_OF_RANGE it prints `out of range` and stays connected. Its `client.id` is NAME, as in `committed`.
In the other libraries, `committed` makes a new group start at the beginning.
"""

import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path

from libraries import nodes
from programs import Programs, java_command
from regions import Record, wait_until

LIBRARIES = ("librdkafka", "franz-go", "java")
CONSUMER_LIBRARIES = (*LIBRARIES, "sarama", "kafka-go", "kafkajs")


class Application:
    def __init__(self, programs: Programs, library: str, mode: str, region: str, topic: str) -> None:
        go_consumer = str(Path(os.environ["FRANZ_GO_CLIENT"]).with_name("go-consumer"))
        commands = {
            "librdkafka": [sys.executable, "-B", str(Path(__file__).with_name("client.py"))],
            "franz-go": [os.environ["FRANZ_GO_CLIENT"]],
            "java": java_command("Client", os.environ["FAILOVER_CLASS_PATH"]),
            "sarama": [go_consumer, library],
            "kafka-go": [go_consumer, library],
            "kafkajs": ["node", str(Path(__file__).parents[1] / "node/consumer.js")],
        }
        self.library, self.name = library, f"{library}-{mode}-{region}"
        self.log_path = programs.directory / self.name
        self.process = programs.run(self.name, [*commands[library], mode, nodes(region), topic, f"{topic}-{library}"])

    def records(self) -> list[Record]:
        lines = re.findall(r"^event (\d+) (-?\d+) (\S+) (\S+)\n", self.log_path.read_text(), re.MULTILINE)
        return [Record(int(partition), int(offset), key, value) for partition, offset, key, value in lines]

    def values(self) -> list[str]:
        return [record.value for record in self.records()]

    def wait_for(self, values: Iterable[str]) -> None:
        """Waits until the application has reported all of these values."""
        expected = set(values)

        def has_all() -> bool:
            assert self.process.poll() is None, f"{self.name} exited: see {self.log_path}"
            return expected <= set(self.values())

        wait_until(has_all, lambda: f"{sorted(expected - set(self.values()))} in {self.log_path}")

    def send(self, value: str) -> None:
        assert self.process.stdin and self.process.poll() is None, f"{self.name} exited: see {self.log_path}"
        self.process.stdin.write(f"{value}\n".encode())
        self.process.stdin.flush()

    def finish(self) -> None:
        """Waits until a producer's events are acknowledged."""
        self.process.communicate(timeout=120)
        assert self.process.returncode == 0, f"{self.name} failed: see {self.log_path}"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
