"""An EC2 instance: a Debian container in which systemd and cloud-init run the instance's user data."""

import base64
import os
import shutil
import signal
import stat
import subprocess
from pathlib import Path

from .disk import Disk
from .inventory import Instance
from .network import Network
from .support import API_ADDRESS, API_PORT, METADATA_ADDRESS, TOOLS, WORK, aws, replace_file, run, wait_until

ENVIRONMENT = [
    f"AWS_ENDPOINT_URL=http://{API_ADDRESS}:{API_PORT}",
    f"AWS_EC2_METADATA_SERVICE_ENDPOINT=http://{METADATA_ADDRESS}:{API_PORT}",
    f"AWS_METADATA_ENDPOINT=http://{METADATA_ADDRESS}:{API_PORT}",
]
# NoCloud reads the user data from a folder, and contacts no metadata service.
CLOUD_CONFIG = """
datasource_list: [NoCloud]
network: {config: disabled}
cloud_init_modules: [bootcmd, write_files]
cloud_config_modules: [runcmd]
cloud_final_modules: [package_update_upgrade_install, scripts_user]
"""
# Each container's systemd manages its own control group.
ENTER_CONTROL_GROUP = """
for group in /sys/fs/cgroup{,/systemd,/unified}; do
    [[ ! -e $group/cgroup.procs ]] || { mkdir -p "$group/$0" && echo $$ >"$group/$0/cgroup.procs"; }
done
exec "$@"
"""
# Without this capability, a mounted file system cannot grow, and a script that records the size replaces resize2fs.
CAN_RESIZE = "sys_resource" in run("setpriv", "--dump")
RESIZE_RECORDER = '#!/bin/sh\nblockdev --getsize64 "$1" >/root/resized\n'


class Machine:
    def __init__(self, instance: Instance) -> None:
        attribute = aws("ec2", instance.location).describe_instance_attribute(
            InstanceId=instance.id, Attribute="userData"
        )
        self.folder = WORK / instance.id
        self.root, upper, scratch = (self.folder / name for name in ("root", "upper", "scratch"))
        for folder in self.root, upper, scratch:
            folder.mkdir(parents=True)
        layers = f"lowerdir={TOOLS}/debian,upperdir={upper},workdir={scratch}"
        run("mount", "-t", "overlay", "-o", layers, "overlay", self.root)
        # Smaller inode tables, because the disks are in memory.
        mke2fs_config = (self.root / "etc/mke2fs.conf").read_text().replace("ratio = 16384", "ratio = 1048576")
        files = {
            "etc/hostname": instance.id,
            "etc/mke2fs.conf": mke2fs_config,
            "etc/cloud/cloud.cfg.d/99-test.cfg": CLOUD_CONFIG,
            "etc/systemd/system.conf.d/test.conf": f"[Manager]\nDefaultEnvironment={' '.join(ENVIRONMENT)}",
            "var/lib/cloud/seed/nocloud/meta-data": f"instance-id: {instance.id}",
        }
        for path, text in files.items():
            replace_file(self.root / path, text + "\n")
        if not CAN_RESIZE:
            (self.root / "usr/sbin/resize2fs").write_text(RESIZE_RECORDER)
        user_data = base64.b64decode(attribute["UserData"]["Value"])
        (self.root / "var/lib/cloud/seed/nocloud/user-data").write_bytes(user_data)
        replace_file(WORK / "profiles" / instance.interface.address, instance.profile)

        self.network = Network(instance.interface)
        options = "--quiet --boot --register=no --keep-unit --console=pipe --resolv-conf=off --link-journal=no".split()
        self.process = subprocess.Popen(
            ["bash", "-ec", ENTER_CONTROL_GROUP, f"{WORK.name}/{instance.id}", "systemd-nspawn", *options]
            + [f"--directory={self.root}", f"--machine={instance.id}"]
            + [f"--network-namespace-path=/run/netns/{self.network.name}"],
            stdin=subprocess.DEVNULL,
        )
        self.pid = int(wait_until(f"{instance.name} boots", self.find_systemd, 60))
        self.pid_file = WORK / "machines" / instance.name
        replace_file(self.pid_file, str(self.pid))

    def find_systemd(self) -> bytes:
        return subprocess.run(["pgrep", f"--parent={self.process.pid}", "-x", "systemd"], capture_output=True).stdout

    def attach(self, disk: Disk) -> None:
        root = Path(f"/proc/{self.pid}/root")
        if not (node := root / disk.device[1:]).exists():
            os.mknod(node, stat.S_IFBLK | 0o600, os.stat(disk.device).st_rdev)
        for name in disk.links():
            if not (link := root / "dev/disk" / name).is_symlink():
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(disk.device)

    def close(self) -> None:
        """Kills the machine without a shutdown."""
        self.pid_file.unlink()
        os.kill(self.pid, signal.SIGKILL)
        self.process.wait()
        self.network.close()
        run("umount", self.root)
        shutil.rmtree(self.folder)
