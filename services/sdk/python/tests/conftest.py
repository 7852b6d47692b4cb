"""Fixtures for the in-memory cluster, and for a real node with TLS and authentication."""

import os
from contextlib import closing

import pytest
from dev_cluster import DevCluster
from server import Server
from support import CLEAN_ENV, DEADLINE

from meridian_sdk import Client
from meridian_sdk._fake import FakeNode
from meridian_sdk._runtime import io_thread
from meridian_sdk.testing import FakeCluster

BINARY = os.environ.get("MERIDIAN_BIN")


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch, tmp_path):
    for name in ("CLUSTER", "ENDPOINT", "CONTEXT", "API_KEY", "API_KEY_FILE", "TLS_CA", "TLS_CERT", "TLS_KEY", "ZONE"):
        monkeypatch.delenv(f"MERIDIAN_{name}", raising=False)
    for name in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


@pytest.fixture
def fake():
    return FakeCluster({"s": 1, "wide": 4})


@pytest.fixture
def client(fake):
    with fake.client() as client:
        yield client


@pytest.fixture
def intercept(monkeypatch):
    """Installs `handler(request, forward)` for a request type. It yields responses, and None while it waits."""

    def install(request_type, handler):
        previous = FakeNode.handle

        def handle(node, request):
            if isinstance(request, request_type):
                return handler(request, lambda: previous(node, request))
            return previous(node, request)

        monkeypatch.setattr(FakeNode, "handle", handle)

    return install


@pytest.fixture
def server():
    yield (server := Server())
    io_thread().loop.call_soon_threadsafe(server.listener.close)


@pytest.fixture(scope="session")
def cluster_file(tmp_path_factory):
    if not BINARY:
        pytest.skip("MERIDIAN_BIN is not set")
    data = tmp_path_factory.mktemp("cluster") / "data"
    with closing(DevCluster(BINARY, data, "--secure", "--regions=us", "--until-stdin-ends", env=CLEAN_ENV)) as dev:
        dev.wait_until_ready(DEADLINE)
        yield dev.file


@pytest.fixture
def live(cluster_file):
    with Client(cluster=cluster_file) as client:
        yield client
