"""A SeaweedFS server, and a proxy that can throttle requests or expire credentials."""

import contextlib
import http.client
import http.server
import json
import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

from .support import MIB, PORTS, request, wait_until

BUCKET = "events"
SECRET = "never-in-a-message"
DIRECTORY_MODE_BIT = 1 << 31


class Store:
    """Nodes use the S3 port. Tests inspect and damage objects through the filer, which needs no signatures."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        credentials = [{"accessKey": key_id, "secretKey": SECRET} for key_id in ("first", "second")]
        identity = {"name": "meridian", "credentials": credentials, "actions": ["Read", "Write", "List"]}
        (folder / "identities.json").write_text(json.dumps({"identities": [identity]}))
        ports = {name: next(PORTS) for name in ("master", "volume", "filer", "s3")}
        self.port, self.filer_port = ports["s3"], ports["filer"]
        options = """-ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -dir=. -filer -s3 -s3.port.iceberg=0
            -s3.config=identities.json
            -volume.max=40 -volume.minFreeSpace=10MiB -master.volumeSizeLimitMB=1024""".split()
        for name, port in ports.items():
            options += [f"-{name}.port={port}", f"-{name}.port.grpc={next(PORTS)}"]
        # SeaweedFS names sockets in /tmp after its ports, so concurrent runs would connect to each other.
        script = 'exec 3<"$0" && mount --bind . /tmp && cd /tmp && exec /proc/self/fd/3 server "$@"'
        command = ["unshare", "--mount", "sh", "-c", script, os.environ["WEED"], *options]
        with (folder / "log").open("w") as log:
            self.process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
        wait_until("SeaweedFS listens", lambda: request(self.port, "/status") is not None)
        wait_until("the bucket exists", lambda: self.request("", "POST"))
        wait_until("the bucket has volumes", lambda: self.request("probe", "PUT", bytes(MIB)))

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def hung(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def request(self, name: str, method: str = "GET", body: bytes | None = None) -> bytes:
        return request(self.filer_port, f"/buckets/{BUCKET}/{name}", method, body)

    def object_sizes(self, prefix: str) -> dict[str, int]:
        sizes: dict[str, int] = {}
        for entry in json.loads(self.request(f"{prefix}/?limit=100000"))["Entries"] or []:
            name = entry["FullPath"].removeprefix(f"/buckets/{BUCKET}/")
            sizes |= self.object_sizes(name) if entry["Mode"] & DIRECTORY_MODE_BIT else {name: entry["FileSize"]}
        return sizes


class Proxy(http.server.ThreadingHTTPServer):
    def __init__(self, store: Store) -> None:
        super().__init__(("127.0.0.1", next(PORTS)), ProxyHandler)
        self.store_port = store.port
        self.is_throttling = False
        self.expired_key_id = ""
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


class ProxyHandler(http.server.BaseHTTPRequestHandler):
    server: Proxy

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = []
        if self.server.is_throttling:
            status, body = 503, b"<Error><Code>SlowDown</Code></Error>"
        elif f"Credential={self.server.expired_key_id}/" in self.headers["Authorization"]:
            status, body = 400, f"<Error><Code>ExpiredToken</Code><Token-0>{SECRET}</Token-0></Error>".encode()
        else:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.store_port)) as store:
                store.request(self.command, self.path, body, dict(self.headers))
                response = store.getresponse()
                status, headers, body = response.status, response.getheaders(), response.read()
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        with contextlib.suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(body)

    do_GET = do_PUT = do_DELETE = forward
