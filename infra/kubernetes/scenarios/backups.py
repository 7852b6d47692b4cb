"""Scheduled backups, and the image's trust store, which backups, tiered storage and single sign-on all use."""

import re
import ssl
from pathlib import Path

from .. import api, bucket
from ..api import Object
from ..harness import ARBITRARY_USER, Namespace, check, condition, process_ids, run, scenario, wait
from ..region import KIND, Region
from .operations import CLAIM

TRUST_STORE = "/etc/ssl/certs/ca-certificates.crt"
LOCATION = f"{bucket.URL}/backups"
BACKUP_CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
EVENTS = range(200)
# The API server is the OpenID provider. Without `ca_file`, only the trust store can verify it.
SIGN_ON = """
[[auth.oidc]]
issuer = "https://kubernetes.default.svc"
audience = "meridian"
bearer_token_file = "/var/run/secrets/kubernetes.io/serviceaccount/token"
"""


def create_region(namespace: Namespace) -> Region:
    variables = "".join(f"{name}={value}\n" for name, value in bucket.CREDENTIALS.items())
    namespace.create_secret(
        "tiering", {"master-keys": run("openssl", "rand", "-base64", "32"), "credentials": variables}
    )
    namespace.create_secret("bucket", bucket.CREDENTIALS)
    store: Object = {"endpoint": bucket.ENDPOINT, "region": bucket.REGION}
    schedules = {"schedule": "* * * * *", "fullSchedule": "0 0 29 2 *", "suspend": True}
    return Region(
        namespace,
        nodes=1,
        replicationFactor=1,
        config=SIGN_ON,
        pod={"imagePullPolicy": "Never", "securityContext": ARBITRARY_USER},
        tiering=store | {"url": f"{bucket.URL}/eu", "keySecretName": "tiering", "credentialsSecretName": "tiering"},
        backup=store | schedules | {"url": LOCATION, "credentialsSecretName": "bucket", "keepLast": 1},
    )


def start_backup(region: Region, job: str, cron_job: str = "eu-backup") -> None:
    run("kubectl", "create", "job", job, f"--from=cronjob/{cron_job}", "--namespace", region.namespace.name)


def wait_for_backup(region: Region, job: str, expected: str) -> str:
    """Waits until a Job has finished, and returns the message of the region's condition."""
    resource = region.namespace.wait(
        f"the region reports job {job}",
        KIND,
        region.name,
        lambda found: found["status"].get("backup", {}).get("lastJob") == job,
    )
    result = condition(resource, "BackupSucceeded")
    check(result.get("reason") == expected, f"job {job} is reported as {result}")
    return str(result["message"])


def run_backup(region: Region, job: str, expected: str, cron_job: str = "eu-backup") -> str:
    start_backup(region, job, cron_job)
    return wait_for_backup(region, job, expected)


def check_stuck_job(region: Region) -> None:
    """A Job that cannot start must end once the spec is corrected, because it would block the schedule for a day."""
    cause = '"mistyped" not found'
    region.patch(backup={"credentialsSecretName": "mistyped"})
    region.wait_ready(min_pods=1)
    start_backup(region, "stuck")
    wait("the region reports the missing Secret", lambda: cause in str(condition(region.get(), "BackupSucceeded")))
    region.patch(backup={"credentialsSecretName": "bucket"})
    message = wait_for_backup(region, "stuck", "BackupFailed")
    check(cause in message, f"the stopped Job is reported as: {message}")


def trust_test_ca(region: Region) -> None:
    """No public server is reachable, so this adds the cluster's CA to the public CAs at their path in the image."""
    [pid] = process_ids(*region.objects("Pod").values())
    public = Path(f"/proc/{pid}/root{TRUST_STORE}").read_text()
    authorities = str(ssl.create_default_context(cadata=public).get_ca_certs())
    for name in ("Amazon Root CA 1", "GTS Root R1", "DigiCert Global Root G2", "ISRG Root X1"):
        check(name in authorities, f"the image does not trust {name}")
    region.namespace.create_secret("trust", {"bundle": public + bucket.CA.read_text()})
    mount = {"name": "trust", "mountPath": TRUST_STORE, "subPath": "bundle"}
    region.patch(pod={"volumes": [{"name": "trust", "secret": {"secretName": "trust"}}], "volumeMounts": [mount]})
    region.wait_ready()


def check_sign_on(region: Region) -> None:
    namespace = region.namespace.name
    region.meridian("service-account", "create", f"{namespace}.default")
    token = run("kubectl", "create", "token", "default", "--audience=meridian", "--namespace", namespace).strip()
    identity = region.meridian("auth", "whoami", env={"MERIDIAN_API_KEY": token})
    check(f"service:{namespace}.default" in identity, f"the token signs on as {identity}")


def check_backup(region: Region, location: str, copy: str) -> None:
    region.meridian("backup", "verify", location, "--against-cluster", env=bucket.ENVIRONMENT)
    region.meridian("backup", "restore", location, "--stream", "orders", "--as", copy, env=bucket.ENVIRONMENT)
    check(region.numbers(copy) == list(EVENTS), f"the backup in {location} lost or repeated events")


def check_schedule(region: Region) -> None:
    namespace = region.namespace
    region.patch(backup={"suspend": False})
    wait("a scheduled backup has succeeded", lambda: region.get()["status"]["backup"].get("lastSuccessTime"))
    region.patch(backup={"suspend": True})
    namespace.wait(
        "no backup runs", "CronJob", "eu-backup", lambda job: job["spec"]["suspend"] and not job["status"].get("active")
    )
    check_backup(region, LOCATION, "from-schedule")

    run_backup(region, "full", "BackupSucceeded", "eu-backup-full")
    plan = region.meridian("backup", "prune", LOCATION, "--keep-last=1", "--dry-run", env=bucket.ENVIRONMENT)
    numbers = re.findall(r"^ *(\d+) .* (?:keep|remove)$", plan, re.MULTILINE)
    check(len(numbers) == 1 and numbers != ["1"], f"the job did not prune the earlier backups:\n{plan}")
    check_backup(region, LOCATION, "from-full")


def check_volume_backup(region: Region) -> None:
    namespace = region.namespace
    namespace.create(CLAIM, "backups", BACKUP_CLAIM)
    # The next backup uses a rotated key.
    namespace.delete("Secret", "eu-backup-key")
    region.patch(
        backup=dict.fromkeys(["url", "endpoint", "region", "credentialsSecretName"]) | {"claimName": "backups"}
    )
    region.wait_ready(min_pods=1)
    run_backup(region, "volume", "BackupSucceeded")

    region.patch(backup=None)
    wait(
        "the CronJobs and their key are gone",
        lambda: not namespace.items("CronJob") and not namespace.find("Secret", "eu-backup-key"),
    )
    check("operator-backup" not in region.meridian("service-account", "list"), "the backup account still exists")
    check_backup(
        region, str(api.STATE / "volumes" / namespace.get(CLAIM, "backups")["spec"]["volumeName"]), "from-volume"
    )


@scenario
def https_and_backups(namespace: Namespace) -> None:
    region = create_region(namespace)
    with bucket.serve():
        region.wait_ready()
        region.meridian("stream", "create", "orders")
        region.publish("orders", EVENTS)
        cause = run_backup(region, "untrusted", "BackupFailed")
        check("signed by an unknown CA" in cause, f"the backup failed with: {cause}")
        region.wait_ready(min_pods=1)
        check(not bucket.has_object("eu/meridian-owner.json"), "the node trusts an unknown CA")

        trust_test_ca(region)
        wait("the node uses the bucket", lambda: bucket.has_object("eu/meridian-owner.json"))
        check_sign_on(region)
        check_stuck_job(region)
        check_schedule(region)
        check_volume_backup(region)
