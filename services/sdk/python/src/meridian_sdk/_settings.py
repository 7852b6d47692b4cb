"""Resolves endpoints and credentials from arguments, the environment, contexts and cluster files, as the CLI does."""

import ipaddress
import json
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict
from urllib.parse import urlsplit

from ._credentials import Credentials, check_private, read_text
from ._tokens import TokenSource
from .errors import SettingsError

FilePath = str | os.PathLike[str]
_FILE_KEYS = ("tls_ca", "tls_cert", "tls_key", "api_key_file")
_CONTEXT_KEYS = {"cluster", "endpoints", "region", "tenant", *_FILE_KEYS}
_SOURCE_VARIABLES = ("MERIDIAN_CLUSTER", "MERIDIAN_ENDPOINT", "MERIDIAN_CONTEXT")


class Settings(TypedDict, total=False):
    """The keyword arguments of a client. `MERIDIAN_*` variables or the current context supply missing ones."""

    cluster: FilePath | None
    """The path of a `cluster.json`, as written by `meridian dev`."""
    context: str | None
    """The name of a context from `meridian context create`."""
    region: str | None
    """Selects one region of `cluster`."""
    zone: str | None
    """The client's availability zone. Consumers read from a node in it, or from any node while none is reachable."""
    tenant: str | None
    """Defaults to the tenant in which the principal has grants."""
    api_key: str | None
    """An API key or a JWT access token."""
    api_key_file: FilePath | None
    """A file with an API key or a JWT access token. It is reloaded when it changes."""
    token_source: TokenSource | None
    """A function, plain or async, that returns a JWT access token. The client calls it in the background: on
    connecting, when two thirds of the token's remaining lifetime have passed, and after a rejection."""
    ca_file: FilePath | None
    """The CA that signed the nodes' certificates. Defaults to the system's CAs."""
    cert_file: FilePath | None
    """A client certificate, for mutual TLS."""
    key_file: FilePath | None
    retry_timeout: float
    """Seconds for which a call is retried while no node can serve it. Defaults to 30."""


class Endpoint(NamedTuple):
    host: str
    port: int
    is_tls: bool

    @property
    def address(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{'https' if self.is_tls else 'http'}://{self.address}"


@dataclass
class Resolved:
    # Each endpoint has its region's name, if that is known.
    endpoints: list[tuple[Endpoint, str | None]]
    credentials: Credentials
    tenant: str
    zone: str = ""


def parse_endpoint(text: str, is_tls: bool) -> Endpoint:
    text = text.strip()
    try:
        url = urlsplit(text if "://" in text else f"{'https' if is_tls else 'http'}://{text}")
        has_extras = url.path.strip("/") or url.query or url.username
        if url.scheme in ("http", "https") and url.hostname and url.port and not has_extras:
            return Endpoint(url.hostname.encode("idna").decode(), url.port, url.scheme == "https")
    except ValueError:
        pass
    raise SettingsError(f"invalid endpoint {text!r}: expected https://HOST:PORT or http://HOST:PORT")


def resolve(endpoints: str | Sequence[str] | None, settings: Settings, env: Mapping[str, str]) -> Resolved:
    if unknown := settings.keys() - Settings.__annotations__.keys():
        raise TypeError(f"unknown setting {min(unknown)}; valid settings: {', '.join(Settings.__annotations__)}")
    urls = [endpoints] if isinstance(endpoints, str) else list(endpoints or ())
    cluster, context_name, region = settings.get("cluster"), settings.get("context"), settings.get("region")
    if endpoints is not None and not urls:
        raise SettingsError("endpoints is empty; list at least one node, or omit the argument")
    if cluster and urls:
        raise SettingsError("cluster and endpoints are both set; set only one of them")
    is_explicit = bool(cluster or urls or context_name)
    if not is_explicit:
        if len(names := [name for name in _SOURCE_VARIABLES if env.get(name)]) > 1:
            raise SettingsError(f"{names[0]} and {names[1]} are both set; unset one of them")
        cluster, url, context_name = map(env.get, _SOURCE_VARIABLES)
        urls = [url] if url else []
    context = _load_context(context_name, env) if context_name or not (cluster or urls) else {}
    if not region and not settings.get("cluster"):
        region = context.get("region")
    if not (cluster or urls):
        cluster, urls = context.get("cluster"), context.get("endpoints", [])

    saved = _credentials(map(context.get, _FILE_KEYS))
    nodes: list[tuple[str, str | None]]
    if cluster:
        nodes, of_cluster = _load_cluster(os.fspath(cluster), region)
        saved = saved.with_fallback(of_cluster)
    elif not urls:
        raise SettingsError(
            "no cluster specified; pass endpoints, set MERIDIAN_ENDPOINT, or run `meridian context create`"
        )
    elif region:
        raise SettingsError("a region can be selected only from a cluster.json; list only that region's endpoints")
    else:
        nodes = [(url, None) for listed in urls for url in listed.split(",")]

    paths = (settings.get("ca_file"), settings.get("cert_file"), settings.get("key_file"), settings.get("api_key_file"))
    ca, cert, key, api_key_file = (os.path.abspath(path) if path else None for path in paths)
    explicit = Credentials(ca, cert, key, api_key_file, settings.get("api_key"), settings.get("token_source"))
    from_env = _credentials(env.get(f"MERIDIAN_{name.upper()}") for name in (*_FILE_KEYS, "api_key"))
    fallback = saved.with_fallback(from_env) if is_explicit else from_env.with_fallback(saved)
    credentials = explicit.with_fallback(fallback)
    parsed = [(parse_endpoint(url, credentials.requires_tls), name) for url, name in nodes]
    for endpoint in (endpoint for endpoint, _ in parsed if not endpoint.is_tls):
        if explicit.requires_tls and not cluster:
            raise SettingsError(f"ca_file and cert_file require TLS, but {endpoint} is plaintext; use https://")
        if credentials.has_api_key and not is_loopback(endpoint.host) and not env.get("MERIDIAN_ALLOW_PLAIN_KEY"):
            raise SettingsError(
                f"the API key or access token would be sent unencrypted to {endpoint}; use https://, "
                "or set MERIDIAN_ALLOW_PLAIN_KEY=1 on a trusted network"
            )
    zone = settings.get("zone") or env.get("MERIDIAN_ZONE", "")
    return Resolved(parsed, credentials, settings.get("tenant") or context.get("tenant", ""), zone)


def _credentials(values: Iterable[Any]) -> Credentials:
    """The values are in the order of `_FILE_KEYS`, optionally followed by the API key."""
    return Credentials(*values)


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _load_context(name: str | None, env: Mapping[str, str]) -> dict[str, Any]:
    """Returns the named context, or else the current one, which may be empty."""
    import tomllib

    directory = env.get("XDG_CONFIG_HOME", "")
    if not os.path.isabs(directory):
        directory = os.path.join(env.get("HOME", ""), ".config")
    path, file = os.path.join(directory, "meridian", "contexts.toml"), {}
    if os.path.isabs(path) and os.path.exists(path):
        check_private(path)
        try:
            file = tomllib.loads(read_text(path))
        except tomllib.TOMLDecodeError as error:
            raise SettingsError(f"{path}: {error}") from None
    contexts: dict[str, dict[str, Any]] = file.get("contexts", {})
    name = name or file.get("current")
    if name and name not in contexts:
        raise SettingsError(f"context {name} does not exist; available contexts: {', '.join(contexts) or 'none'}")
    context = contexts[name] if name else {}
    if unknown := (file.keys() - {"current", "contexts"}) | (context.keys() - _CONTEXT_KEYS):
        raise SettingsError(f"{path}: unknown key {min(unknown)}")
    return context


def _load_cluster(path: str, region: str | None) -> tuple[list[tuple[str, str | None]], Credentials]:
    text, directory = read_text(path), os.path.dirname(os.path.abspath(path))
    try:
        file = json.loads(text)
        nodes = [(node["endpoint"], each["name"]) for each in file["regions"] for node in each["nodes"]]
        paths = [os.path.join(directory, file[key]) if file.get(key) else None for key in _FILE_KEYS]
    except (ValueError, KeyError, TypeError) as error:
        raise SettingsError(f"invalid cluster file {path}: {error!r}") from None
    if not (selected := [node for node in nodes if not region or node[1] == region]):
        available = ", ".join(sorted({name for _, name in nodes})) or "none"
        raise SettingsError(f"{path} lists no nodes of region {region or '(any)'}; available regions: {available}")
    return selected, _credentials(paths)
