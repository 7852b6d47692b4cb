"""Serves moto and an instance metadata service, and checks each machine's requests against its role."""

import io
import json
import logging
import re
import threading
from collections.abc import Iterator
from typing import Any

from moto.iam.models import iam_backends
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from moto.s3.models import s3_backends
from moto.secretsmanager.models import secretsmanager_backends
from werkzeug import Request, Response, run_simple

from . import moto_gaps, policy
from .support import ACCOUNT, API_PORT, METADATA_ADDRESS, WORK, Json

ROLE_KEY_PREFIX = "ASIAROLE"
METADATA_TOKEN = "metadata-token"

moto = DomainDispatcherApplication(create_backend_app)
# moto is not thread-safe, and conditional writes must be atomic.
lock = threading.Lock()
# Responses to successful changes, by the ID that all attempts of an SDK call share.
responses: dict[str, Any] = {}


def metadata(request: Any) -> Any:
    """IMDSv2. The access key names the instance profile."""
    if (request.method, request.path) == ("PUT", "/latest/api/token"):
        return Response(METADATA_TOKEN)
    if request.headers.get("X-aws-ec2-metadata-token") != METADATA_TOKEN:
        return Response(status=401)
    credentials = {
        "Code": "Success",
        "AccessKeyId": ROLE_KEY_PREFIX + (WORK / "profiles" / request.remote_addr).read_text(),
        "SecretAccessKey": "mock",
        "Token": "mock",
        "Expiration": "2099-01-01T00:00:00Z",
    }
    pages = {"": "role", "role": json.dumps(credentials)}
    page = pages.get(request.path.removeprefix("/latest/meta-data/iam/security-credentials/"))
    return Response(page, status=200 if page else 404)


def statements_of(profile_name: str) -> Iterator[Json]:
    profile = iam_backends[ACCOUNT]["global"].instance_profiles.get(profile_name)
    for role in profile.roles if profile else []:
        for document in [*role.policies.values(), *(managed.document for managed in role.managed_policies.values())]:
            yield from json.loads(document)["Statement"]


def required_permissions(request: Any, service: str, location: str) -> list[tuple[str, str]]:
    """The IAM actions of a request, each with its resource."""
    if service == "secretsmanager":
        name = json.loads(request.data)["SecretId"]
        secret = secretsmanager_backends[ACCOUNT][location].secrets.get(name)
        arn = secret.arn if secret and not name.startswith("arn:") else name
        return [(request.headers["X-Amz-Target"].replace(".", ":"), arn)]
    if service != "s3":
        raise NotImplementedError(f"cannot authorise a request to {service}")
    bucket, _, key = request.path[1:].partition("/")
    arn = f"arn:aws:s3:::{bucket}"
    if "delete" in request.args:
        return [("s3:DeleteObject", f"{arn}/{key}") for key in re.findall("<Key>(.*?)</Key>", request.data.decode())]
    if not key:
        return [("s3:ListBucket", arn)]
    delete = "AbortMultipartUpload" if "uploadId" in request.args else "DeleteObject"
    action = {"GET": "GetObject", "HEAD": "GetObject", "DELETE": delete}.get(request.method, "PutObject")
    return [(f"s3:{action}", f"{arn}/{key}")]


def denial(request: Any, profile: str, service: str, location: str) -> str | None:
    statements = list(statements_of(profile))
    permissions = required_permissions(request, service, location)
    name, _, key = request.path[1:].partition("/")
    if service == "s3" and (bucket := s3_backends[ACCOUNT]["aws"].buckets.get(name)):
        if bucket.region_name != location:
            return f"{profile} signed a request to {name} for {location} instead of {bucket.region_name}"
        # S3 reveals that an object is missing only to callers that may list the bucket.
        if request.method in ("GET", "HEAD") and key and key not in bucket.keys:
            permissions.append(("s3:ListBucket", f"arn:aws:s3:::{name}"))
    context = {"s3:prefix": request.args["prefix"]} if "prefix" in request.args else {}
    for action, resource in permissions:
        if not policy.is_allowed(statements, action, resource, context):
            return f"{profile} may not perform {action} on {resource}"
    return None


def handle(request: Any) -> Any:
    if request.host.startswith(METADATA_ADDRESS):
        return metadata(request)
    request.environ["wsgi.input"] = io.BytesIO(body := request.get_data())
    scope = re.search(r"Credential=([^/]+)/\d+/([^/]+)/([^/]+)/", request.headers.get("Authorization", ""))
    if not scope:
        return Response("the request is not signed", status=403)
    key, location, service = scope.groups()
    is_read = request.method == "GET" or b"Action=Describe" in body or b"Action=Get" in body
    call = request.headers.get("Amz-Sdk-Invocation-Id")
    with lock:
        # Under load, the provider's SDK can lose a response and repeat the call, which must not take effect twice.
        if call in responses:
            print(f"repeated call: {request.method} {request.path} {body[:80]!r}", flush=True)
            return responses[call]
        profile = key.removeprefix(ROLE_KEY_PREFIX)
        if profile != key and (reason := denial(request, profile, service, location)):
            with (WORK / "denied.log").open("a") as log:
                print(reason, file=log)
            return Response(f"<Error><Code>AccessDenied</Code><Message>{reason}</Message></Error>", status=403)
        response = Response.from_app(moto, request.environ, buffered=True)
        moto_gaps.tag_new_bucket(request.path, body)
        if call and not is_read and response.status_code < 300:
            responses[call] = response
    if service in ("ec2", "elasticloadbalancing", "route53") and not is_read:
        # Tells the runner to read this location again.
        (WORK / "changed" / location).touch()
    return response


if __name__ == "__main__":
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    moto_gaps.install()
    run_simple("0.0.0.0", API_PORT, Request.application(handle), threaded=True)
