"""Scenarios of a region's certificates, its Secrets and its external addresses."""

import json
import tempfile
from pathlib import Path

from .. import api, installation
from ..api import Object
from ..harness import Failure, Namespace, check, collection, condition, run, scenario, wait
from ..load import Load
from ..region import KIND, Region

NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
# cert-manager itself is not installed. The scenario issues what each Certificate requests.
CERTIFICATE_CRD = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: certificates.cert-manager.io}
spec:
  group: cert-manager.io
  scope: Namespaced
  names: {kind: Certificate, plural: certificates}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""


def containers(region: Region) -> set[str]:
    return {pod["status"]["containerStatuses"][0]["containerID"] for pod in region.objects("Pod").values()}


def wait_for_certificates(region: Region, reason: str) -> None:
    def has_reason(resource: Object) -> bool:
        return condition(resource, "CertificatesReady").get("reason") == reason

    region.namespace.wait(f"the certificates of {region.name} are {reason}", KIND, region.name, has_reason)


@scenario
def ca_rotation(namespace: Namespace) -> None:
    options = {"caOverlapSeconds": 120}
    eu = Region(namespace, certificates=options)
    load = Load(eu)
    us = Region(namespace, "us", nodes=1, replicationFactor=1, join={"secretName": "eu-join"}, certificates=options)
    us.wait_ready()
    running = containers(eu) | containers(us)

    for name in ("eu-ca", "eu-owner"):
        contents = namespace.secret(name)
        namespace.delete("Secret", name)
        namespace.wait(f"Secret {name} is restored", "Secret", name, bool)
        check(namespace.secret(name) == contents, f"Secret {name} was restored with other keys")

    old_ca = namespace.secret("eu-owner")["ca.crt"]
    eu.patch(certificates={"caGeneration": 1})
    wait_for_certificates(eu, "RotatingCa")
    wait("the nodes use the new CA", lambda: namespace.secret("eu-1-tls")["issuer.crt"] != old_ca)
    wait(
        "the old CA is gone", lambda: all(old_ca not in namespace.secret(f"{r.name}-owner")["ca.crt"] for r in (eu, us))
    )
    load.finish(us)
    check(running == containers(eu) | containers(us), "the rotation restarted a node")


def expired_copy(certificate: str, key: str, authority: Object) -> str:
    with tempfile.TemporaryDirectory() as folder:
        leaf, ca = Path(folder, "leaf.pem"), Path(folder, "ca.pem")
        leaf.write_text(certificate + key)
        ca.write_text(authority["certificate"] + authority["key"])
        request = run("openssl", "x509", "-x509toreq", f"-in={leaf}", f"-key={leaf}", "-copy_extensions=copy")
        return run("openssl", "x509", "-req", f"-CA={ca}", "-days=0", "-copy_extensions=copy", stdin=request)


def accepts_clients(region: Region, node: int) -> bool:
    endpoint = f"https://{region.name}-{node}.{region.name}-nodes.{region.namespace.name}.svc:7401"
    try:
        region.meridian("node", "list", "--endpoint", endpoint)
    except Failure:
        return False
    return True


@scenario
def expired_certificates(namespace: Namespace) -> None:
    region = Region(namespace)
    load = Load(region)
    load.stop()
    installation.uninstall()
    running = containers(region)

    authority = json.loads(namespace.secret("eu-ca")["authorities.json"])["list"][0]
    for node in region.node_ids():
        files = namespace.secret(f"eu-{node}-tls")
        expired = {
            f"{name}.crt": expired_copy(files[f"{name}.crt"], files[f"{name}.key"], authority)
            for name in ("peer", "server")
        }
        api.request("PATCH", namespace.path("Secret", f"eu-{node}-tls"), {"stringData": expired})
    logs = [f"{namespace.path('Pod', name)}/log" for name in region.objects("Pod")]
    wait("every node has an expired certificate", lambda: all("expired" in api.text(path) for path in logs))

    installation.install()
    # Clients do not retry after a certificate error, and the Ready condition may date from before the expiry.
    wait("every node has a new certificate", lambda: all(accepts_clients(region, node) for node in region.node_ids()))
    region.wait_ready()
    load.start()
    load.finish()
    check(running == containers(region), "the recovery restarted a node")


@scenario
def cert_manager(namespace: Namespace) -> None:
    run("kubectl", "delete", "--ignore-not-found", "--filename", "-", stdin=CERTIFICATE_CRD)
    region = Region(namespace, certificates={"issuerRef": {"name": "company-ca"}})
    region.wait_not_ready("install cert-manager")
    run("kubectl", "apply", "--filename", "-", stdin=CERTIFICATE_CRD)
    wait_for_certificates(region, "WaitingForIssuer")

    path = f"/apis/cert-manager.io/v1/namespaces/{namespace.name}/certificates"
    requests = wait("each node has a Certificate", lambda: found if len(found := api.items(path)) == 3 else None)
    with tempfile.TemporaryDirectory() as folder:
        ca_key, ca, key = (Path(folder, name) for name in ("ca.key", "ca.crt", "tls.key"))
        options = ["-subj=/CN=Company", "-days=400", "-addext=keyUsage=keyCertSign"]
        run("openssl", "req", "-x509", *NEW_KEY, *options, f"-keyout={ca_key}", f"-out={ca}")
        for spec in (request["spec"] for request in requests):
            names = ",".join(f"DNS:{name}" for name in spec["dnsNames"])
            certificate = run(
                *("openssl", "req", *NEW_KEY, f"-CA={ca}", f"-CAkey={ca_key}", f"-keyout={key}"),
                f"-subj=/CN={spec['commonName']}",
                f"-addext=subjectAltName={names}",
                "-addext=basicConstraints=CA:FALSE",
            )
            metadata = {"name": spec["secretName"], "labels": spec["secretTemplate"]["labels"]}
            files = {"tls.crt": certificate, "tls.key": key.read_text(), "ca.crt": ca.read_text()}
            api.request("POST", collection("Secret", namespace.name), {"metadata": metadata, "stringData": files})
        Load(region).finish()
        check(namespace.secret("eu-owner")["ca.crt"] == ca.read_text(), "clients do not trust exactly the issuer's CA")


@scenario
def external_addresses(namespace: Namespace) -> None:
    # With this domain, the cluster's DNS resolves each node's external name to the node's Service.
    external = {"domain": f"{namespace.name}.svc", "serviceType": "ClusterIP", "peers": True}
    region = Region(namespace, listeners={"kafka": True, "external": external})
    load = Load(region)
    for node in region.node_ids():
        endpoint = f"https://eu-{node}.{namespace.name}.svc:7401"
        region.meridian("stream", "list", "--endpoint", endpoint)
    region.patch(nodes=4)
    region.wait_ready(min_pods=3)
    region.patch(nodes=3)
    region.wait_ready(min_pods=3)
    expected = {"eu", "eu-nodes", "eu-external"} | {f"eu-{node}" for node in region.node_ids()}
    wait("the removed node has no Service", lambda: set(region.objects("Service")) == expected)
    load.finish()
