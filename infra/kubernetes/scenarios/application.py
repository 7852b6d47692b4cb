"""Scenarios of the application resources: streams, groups, schemas, service accounts, grants and tenants."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

from .. import api, installation
from ..api import Object
from ..harness import Namespace, check, collection, condition, expect_rejection, is_ready, log, scenario, wait
from ..region import Region

STREAM, GROUP, SCHEMA = "MeridianStream", "MeridianGroup", "MeridianSchema"
ACCOUNT, GRANT, TENANT = "MeridianServiceAccount", "MeridianGrant", "MeridianTenant"
WEEK_MS = 7 * 24 * 3600 * 1000
STREAM_COUNT = 10_000
IDLE_SECONDS = 120


def streams(region: Region, tenant: str) -> dict[str, Object]:
    return {stream["name"]: stream for stream in region.query("stream", "list", "--tenant", tenant)}


def key_ids(region: Region, account: str) -> set[str]:
    keys = map(json.loads, region.meridian("api-key", "list", "--json").splitlines())
    return {key["id"] for key in keys if key["principal"] == f"service:{account}"}


def stored_key_id(namespace: Namespace, secret: str) -> str:
    return namespace.secret(secret)["api-key"].split("_")[1]


def subjects_of_events(namespace: Namespace, reason: str) -> set[str]:
    return {event["involvedObject"]["name"] for event in namespace.items("Event") if event["reason"] == reason}


@scenario
def application_resources(namespace: Namespace) -> None:
    region = Region(namespace, nodes=1, replicationFactor=1)
    shop, other, bank = Namespace("shop"), Namespace("other"), Namespace("bank")

    # Resources may come before their tenant, and before the objects that they need.
    shop.create(GROUP, "mails", {"stream": "orders", "queue": {}})
    shop.wait_not_ready(GROUP, "mails", "no MeridianTenant lists")
    shop.create(SCHEMA, "orders-value", {"format": "avro", "text": '"string"'})
    shop.create(STREAM, "orders", {"partitions": 2, "retention": "7d", "deletionPolicy": "Delete"})
    tenant = region.create_tenant(shop, other)
    region.create_tenant(bank)
    region.wait_ready()
    for kind, name in [(STREAM, "orders"), (GROUP, "mails"), (SCHEMA, "orders-value")]:
        shop.wait_ready(kind, name)
    orders_id = streams(region, tenant)["orders"]["id"]

    expect_rejection(lambda: shop.patch(STREAM, "orders", {"partitions": 1}), "partitions cannot be reduced")
    expect_rejection(lambda: shop.patch(STREAM, "orders", {"name": "other"}), "name cannot be changed")
    expect_rejection(lambda: shop.patch(GROUP, "mails", {"queue": None}), "queue cannot be added or removed")
    expect_rejection(lambda: shop.create(GRANT, "nobody", {"role": "viewer", "stream": "*"}), "set either")
    shop.patch(STREAM, "orders", {"retention": "soon"})
    shop.wait_not_ready(STREAM, "orders", "spec.retention")
    shop.patch(STREAM, "orders", {"retention": "7d", "partitions": 3})
    consequences = shop.wait_ready(STREAM, "orders")["status"]["consequences"]
    check("grow from 2 to 3 partitions" in consequences[0], f"the status has the consequences {consequences}")
    wait("an event has the consequences", lambda: "orders" in subjects_of_events(shop, "Consequences"))
    shop.patch(SCHEMA, "orders-value", {"text": '"int"'})
    shop.wait_not_ready(SCHEMA, "orders-value", "IncompatibleSchema")

    bank.create(STREAM, "restricted", {"partitions": 1})
    bank.wait_ready(STREAM, "restricted")
    bank.patch(STREAM, "restricted", {"regions": [region.name]})
    consequences = bank.wait_ready(STREAM, "restricted")["status"]["consequences"]
    check("move to other shards" in consequences[0], f"the status has the consequences {consequences}")
    bank.patch(STREAM, "restricted", {"regions": None})
    bank.wait_not_ready(STREAM, "restricted", "RegionsOmitted")
    bank.patch(STREAM, "restricted", {"regions": ["*"]})
    consequences = bank.wait_ready(STREAM, "restricted")["status"]["consequences"]
    check("no longer be restricted" in str(consequences), f"the status has the consequences {consequences}")

    bank.create(STREAM, "theirs", {"tenant": tenant})
    bank.wait_not_ready(STREAM, "theirs", "TenantNotAllowed")
    bank.create(GRANT, "theirs", {"principal": "user:eve@example.com", "role": "owner", "stream": f"{tenant}/*"})
    bank.wait_not_ready(GRANT, "theirs", "InvalidSpec")

    # Creation times have a resolution of one second, and "other" would win a tie.
    time.sleep(1)
    other.create(STREAM, "copy", {"name": "orders", "partitions": 9, "deletionPolicy": "Delete"})
    other.wait_not_ready(STREAM, "copy", f"older {STREAM} {shop.name}/orders")
    other.delete(STREAM, "copy")
    found = streams(region, tenant)
    check(list(found) == ["orders"], f"the tenant has the streams {list(found)}")
    check((found["orders"]["id"], found["orders"]["partitions"]) == (orders_id, 3), "a duplicate changed the stream")

    shop.create(STREAM, "kept", {})
    shop.wait_ready(STREAM, "kept")
    region.meridian("stream", "delete", "kept", "--tenant", tenant, "--yes")
    region.meridian("stream", "update", "orders", "--tenant", tenant, "--retention", "1d")
    wait("the drift is repaired", lambda: subjects_of_events(shop, "DriftRepaired") == {"kept", "orders"})
    check(streams(region, tenant)["orders"]["retention_ms"] == WEEK_MS, "the retention was not restored")

    other.create(STREAM, "copy", {"name": "orders", "partitions": 3, "deletionPolicy": "Delete"})
    other.wait_not_ready(STREAM, "copy", "Duplicate")
    shop.delete(STREAM, "orders")
    other.wait_ready(STREAM, "copy")
    check(streams(region, tenant)["orders"]["id"] == orders_id, "the stream was not handed over")
    shop.delete(GROUP, "mails")
    shop.delete(STREAM, "kept")
    other.delete(STREAM, "copy")
    found = streams(region, tenant)
    check("kept" in found and "orders" not in found, f"the deletion policies left the streams {list(found)}")

    other.create(STREAM, "protected", {"deletionProtection": True, "deletionPolicy": "Delete"})
    other.wait_ready(STREAM, "protected")
    other.delete(STREAM, "protected", wait_until_gone=False)
    other.wait_not_ready(STREAM, "protected", "set deletionPolicy to Retain")
    other.remove()
    check("protected" in streams(region, tenant), "a protected stream was deleted")


@scenario
def service_accounts(namespace: Namespace) -> None:
    region = Region(namespace, nodes=1, replicationFactor=1, listeners={"kafka": True})
    shop, bank = Namespace("shop"), Namespace("bank")
    region.create_tenant(shop)
    region.create_tenant(bank)
    region.wait_ready()

    foreign = {"metadata": {"name": "checkout"}, "stringData": {"password": "unrelated"}}
    api.request("POST", collection("Secret", shop.name), foreign)
    shop.create(ACCOUNT, "checkout", {"rotationPeriod": "1m"})
    shop.wait_not_ready(ACCOUNT, "checkout", "SecretConflict")
    check(shop.secret("checkout") == {"password": "unrelated"}, "another Secret was overwritten")
    check(not key_ids(region, "checkout"), "a key was created without a Secret for it")
    shop.delete("Secret", "checkout")
    shop.wait_ready(ACCOUNT, "checkout")
    first = stored_key_id(shop, "checkout")
    check("kafka.properties" in shop.secret("checkout"), "the Secret has no Kafka settings")
    manual = region.meridian("api-key", "create", "service:checkout").split("_")[1]

    shop.create(STREAM, "orders", {})
    shop.create(GRANT, "reads", {"serviceAccount": "checkout", "role": "consumer", "stream": "orders"})
    shop.wait_ready(STREAM, "orders")
    shop.wait_ready(GRANT, "reads")
    region.meridian("publish", "orders", "--tenant", shop.name, stdin='{"order":1}')
    shop.start_client("consumer", "checkout", ["consume", "orders", "--from", "start", "--limit", "1"])
    check('"order"' in shop.client_output("consumer"), "the pod did not read the event")

    bank.create(ACCOUNT, "checkout", {})
    bank.wait_not_ready(ACCOUNT, "checkout", "belongs to another tenant")
    check(bank.find("Secret", "checkout") is None, "another tenant obtained a Secret")
    bank.delete(ACCOUNT, "checkout")

    second = wait("the key is rotated", lambda: key if (key := stored_key_id(shop, "checkout")) != first else None)
    check(key_ids(region, "checkout") == {manual, first, second}, "the old key has no overlap")
    wait("the old key is revoked", lambda: key_ids(region, "checkout") == {manual, second})

    shop.patch(ACCOUNT, "checkout", {"rotationPeriod": None})
    shop.wait_ready(ACCOUNT, "checkout")
    region.meridian("api-key", "revoke", second)
    third = wait("the key is replaced", lambda: key if (key := stored_key_id(shop, "checkout")) != second else None)
    shop.delete("Secret", "checkout")
    shop.wait("the Secret is recreated", "Secret", "checkout", bool)
    expected = {manual, third, stored_key_id(shop, "checkout")}
    check(key_ids(region, "checkout") == expected and len(expected) == 3, "the account has other keys than expected")

    shop.delete(ACCOUNT, "checkout")
    check(not key_ids(region, "checkout"), "keys outlived their account")
    wait("the Secret is deleted", lambda: shop.find("Secret", "checkout") is None)


def ready_streams() -> int:
    """Reads the leader's gauge, because listing the resources would slow the operator down."""
    prefix = f'meridian_operator_resources{{kind="{STREAM}",ready="true"}} '
    pods = collection("Pod", installation.NAMESPACE)
    texts = [api.text(f"{pods}/{pod['metadata']['name']}:8080/proxy/metrics") for pod in installation.pods()]
    lines = [line for text in texts for line in text.splitlines() if line.startswith(prefix)]
    return sum(int(line.removeprefix(prefix)) for line in lines)


@scenario
def many_streams(namespace: Namespace) -> None:
    region = Region(namespace, nodes=1, replicationFactor=1)
    app = Namespace("app")
    tenant = region.create_tenant(app)
    region.wait_ready()
    app.wait_ready(TENANT, tenant)

    # Without an operator, the figure does not include the creation of the resources.
    installation.uninstall()
    log(f"creating {STREAM_COUNT} resources")
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda index: app.create(STREAM, f"s{index}", {"partitions": 1}), range(STREAM_COUNT)))
    installation.install()
    wait("all streams are ready", lambda: ready_streams() >= STREAM_COUNT)
    check(len(streams(region, tenant)) == STREAM_COUNT, "some streams are missing")
    resources = app.items(STREAM)
    check(all(map(is_ready, resources)), "some resources are not ready")
    # These timestamps exclude Helm, the start of the pod and the gauge's delay. Their resolution is one second.
    containers = [status for pod in installation.pods() for status in pod["status"]["containerStatuses"]]
    check(not any(status["restartCount"] for status in containers), "the operator has restarted")
    start = min(datetime.fromisoformat(status["state"]["running"]["startedAt"]) for status in containers)
    end = max(datetime.fromisoformat(condition(resource)["lastTransitionTime"]) for resource in resources)
    log(f"FIGURE: {STREAM_COUNT} streams reconciled {(end - start).total_seconds():.0f} s after the operator started")

    before = installation.cpu_seconds()
    time.sleep(IDLE_SECONDS)
    share = (installation.cpu_seconds() - before) / IDLE_SECONDS
    log(f"FIGURE: idle operator with {STREAM_COUNT} streams: {share:.2%} of one core")
    check(resources == app.items(STREAM), "the idle operator wrote to resources")

    # The deletion of the namespace would delete them one at a time.
    log(f"deleting {STREAM_COUNT} resources")
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda index: api.request("DELETE", app.path(STREAM, f"s{index}")), range(STREAM_COUNT)))
