"""Runs the machines, disks and load balancers that exist in the mock's API."""

import time
import traceback
from collections.abc import Collection
from pathlib import Path

from botocore.exceptions import ClientError

from .balancer import Proxy
from .disk import Disk
from .inventory import Location, private_names
from .machine import Machine
from .support import WORK, replace_file


def close_others[Resource: (Machine, Disk, Proxy)](resources: dict[str, Resource], wanted: Collection[str]) -> None:
    for key in set(resources) - set(wanted):
        resources.pop(key).close()


class Runner:
    def __init__(self) -> None:
        self.locations: dict[str, Location] = {}
        self.machines: dict[str, Machine] = {}
        self.disks: dict[str, Disk] = {}
        self.proxies: dict[str, Proxy] = {}
        self.static_hosts = Path("/etc/hosts").read_text()

    def hosts(self, names: dict[str, str]) -> str:
        return self.static_hosts + "".join(f"{address} {name}\n" for name, address in names.items())

    def converge(self) -> None:
        instances = {i.id: i for location in self.locations.values() for i in location.instances}
        balancers = {b.dns_name: b for location in self.locations.values() for b in location.balancers}
        sizes = {volume: gib for location in self.locations.values() for volume, gib in location.volume_gib.items()}
        close_others(self.machines, instances)
        close_others(self.proxies, balancers)
        close_others(self.disks, sizes)

        public = {name: balancer.interface.address for name, balancer in balancers.items()}
        private = private_names(public)
        hosts = self.hosts(public | {name: address for names in private.values() for name, address in names.items()})
        if hosts != Path("/etc/hosts").read_text():
            Path("/etc/hosts").write_text(hosts)
        for name, balancer in balancers.items():
            if name not in self.proxies:
                self.proxies[name] = Proxy(balancer)
            self.proxies[name].update(balancer)
        for instance in instances.values():
            if instance.id not in self.machines:
                self.machines[instance.id] = Machine(instance)
            machine = self.machines[instance.id]
            machine.network.update(instance.interface)
            names = {instance.id: instance.interface.address} | public | private.get(instance.vpc, {})
            replace_file(machine.root / "etc/hosts", self.hosts(names))
            for volume in instance.volumes:
                if volume not in self.disks:
                    self.disks[volume] = Disk(volume, sizes[volume])
                self.disks[volume].grow(sizes[volume])

    def poll(self) -> None:
        changed = list((WORK / "changed").iterdir())
        try:
            for marker in changed:
                marker.unlink()
                self.locations[marker.name] = Location(marker.name)
            if changed:
                self.converge()
        except ClientError, KeyError:
            # Terraform deleted a resource between two reads.
            traceback.print_exc()
            for marker in changed:
                marker.touch()
            return
        for location in self.locations.values():
            for instance in location.instances:
                for volume in instance.volumes:
                    self.machines[instance.id].attach(self.disks[volume])


if __name__ == "__main__":
    runner = Runner()
    while True:
        runner.poll()
        time.sleep(2)
