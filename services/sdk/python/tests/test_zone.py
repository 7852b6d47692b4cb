"""Tests that consumers read from a node in the client's zone."""

from itertools import count

from server import Server
from support import fill, until

from meridian_sdk import Client, _zone, proto
from meridian_sdk._runtime import io_thread


def subscriptions(server):
    return sum(request[":path"].endswith("/Subscribe") for request in server.requests)


def test_consumer_reads_in_its_zone_while_the_node_is_reachable(server, intercept, monkeypatch, request):
    nearby, numbers, loop = Server(), count(), io_thread().loop
    nearby.node = server.node
    request.addfinalizer(lambda: loop.call_soon_threadsafe(nearby.listener.close))
    # The endpoint acts as a load balancer that leads to the zone's node.
    row = proto.Node(id=2, region="fake", zone="b", endpoint=nearby.endpoint)
    topology = proto.GetTopologyResponse(node=2, region="fake", nodes=[row])
    intercept(proto.GetTopologyRequest, lambda *_: (each for each in [topology]))
    monkeypatch.setenv("MERIDIAN_ZONE", "b")
    monkeypatch.setattr(_zone, "_LOOKUP_INTERVAL", 0.05)
    monkeypatch.setattr(_zone, "_FIRST_LOOKUP_WAIT", 60)

    with Client(server.endpoint) as client, client.consumer("s") as consumer:

        def round_trip():
            fill(client, "s", value := str(next(numbers)))
            assert next(consumer).value == value.encode()
            return subscriptions(nearby), subscriptions(server)

        assert round_trip() == (1, 0)
        # The advertised address now leads to another node.
        topology.node = 3
        for peer in nearby.peers:
            loop.call_soon_threadsafe(peer.writer.close)
        assert round_trip() == (1, 1)
        topology.node = 2
        until(lambda: round_trip() == (2, 1))
        assert round_trip() == (2, 1)


def test_consumer_warns_and_reads_if_no_node_has_its_zone(server, caplog):
    with Client(server.endpoint, zone="b") as client, client.consumer("s") as consumer:
        fill(client, "s", "a")
        assert next(consumer).value == b"a"
        until(lambda: "no node in zone b is reachable" in caplog.text)
