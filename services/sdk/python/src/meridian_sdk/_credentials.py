"""Loads API keys, access tokens and certificates, and reloads them so that they can be rotated without a restart."""

import codecs
import os
import ssl
import time
from dataclasses import dataclass, field, replace

from ._runtime import log
from ._tokens import API_KEY, JWT, TokenCache, TokenSource, parse_credential
from .errors import MeridianError, SettingsError

_KEY_RELOAD_INTERVAL = 1.0
# A path that was given by mistake may be an endless file.
_MAX_FILE_BYTES = 4 << 20


def read_text(path: str) -> str:
    try:
        with open(path, "rb") as file:
            content = file.read(_MAX_FILE_BYTES)
    except OSError as error:
        raise SettingsError(f"cannot read {path}: {error.strerror}") from None
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")


def check_private(path: str, group_may_read: bool = False) -> None:
    """Fails if other users have access to a secret. The group may read root's files, as with Kubernetes' fsGroup."""
    status = os.stat(path)
    if os.name == "nt" or not status.st_mode & (0o037 if group_may_read or status.st_uid == 0 else 0o077):
        return
    # Only the pod can reach a Secret or projected volume. Its files are in ..TIMESTAMP, beside a link ..data.
    volume, separator, _ = os.path.realpath(path).rpartition("/..")
    if status.st_mode & 0o022 or not (separator and os.path.islink(f"{volume}/..data")):
        raise SettingsError(f"{path} is readable by other users (mode {status.st_mode & 0o777:o}); run chmod 600 on it")


@dataclass(frozen=True)
class Credentials:
    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    api_key_file: str | None = None
    api_key: str | None = field(default=None, repr=False)
    token_source: TokenSource | None = field(default=None, repr=False)

    @property
    def has_api_key(self) -> bool:
        return bool(self.api_key or self.api_key_file or self.token_source)

    @property
    def requires_tls(self) -> bool:
        return bool(self.ca or self.cert)

    def with_fallback(self, other: Credentials) -> Credentials:
        """Fills in a missing CA or identity. One principal's certificate is never combined with another's key."""
        return replace(self if self.has_api_key or self.cert or self.key else other, ca=self.ca or other.ca)


class Authenticator:
    """The current API key or access token, and TLS configuration. If a reload fails, the previous ones stay in use."""

    def __init__(self, credentials: Credentials, uses_tls: bool) -> None:
        if credentials.api_key and credentials.api_key_file:
            raise SettingsError("an API key and an API key file are both set; set only one of them")
        if credentials.token_source and (credentials.api_key or credentials.api_key_file):
            raise SettingsError("cannot combine token_source with api_key or api_key_file; set only one of them")
        if credentials.key and not credentials.cert:
            raise SettingsError("a TLS key is set without a certificate; set both, or neither")
        self._credentials = credentials
        self.tokens = TokenCache(credentials.token_source) if credentials.token_source else None
        self._api_key, self._loaded_at, self._has_warned = self._load_api_key(), time.monotonic(), False
        self._tls = self._load_tls() if uses_tls else None

    def api_key(self, reload: bool = False) -> str:
        if self.tokens:
            return self.tokens.get()
        if self._credentials.api_key_file and (reload or time.monotonic() - self._loaded_at >= _KEY_RELOAD_INTERVAL):
            self._loaded_at = time.monotonic()
            try:
                self._api_key, self._has_warned = self._load_api_key(), False
            except (SettingsError, OSError) as error:
                if not self._has_warned:
                    log.warning("failed to reload the API key; still using the previous key: %s", error)
                self._has_warned = True
        return self._api_key

    def on_rejected(self, sent: str, rejection: MeridianError) -> bool:
        """Returns whether to retry a rejected call, because another credential is or will be available."""
        return self.tokens.on_rejected(sent, rejection) if self.tokens else self.api_key(reload=True) != sent

    def tls(self) -> ssl.SSLContext | None:
        if self._credentials.requires_tls:
            try:
                self._tls = self._load_tls()
            except SettingsError as error:
                log.warning("failed to reload the TLS files; still using the previous ones: %s", error)
        return self._tls

    def _load_api_key(self) -> str:
        path, key = self._credentials.api_key_file, (self._credentials.api_key or "").strip()
        if not path:
            try:
                return key and parse_credential(key)
            except SettingsError as error:
                hint = "" if JWT.fullmatch(key) else "; to read the key from a file, set api_key_file"
                raise SettingsError(error.message + hint) from None
        if exposed := API_KEY.search(path):
            raise SettingsError(f"api_key_file is API key {exposed[1]}, not a path; pass it as api_key instead")
        if JWT.fullmatch(os.path.basename(path).strip()):
            raise SettingsError("api_key_file is an access token, not a path; pass it as api_key instead")
        key = parse_credential(read_text(path), f" in {path}")
        check_private(path)
        return key

    def _load_tls(self) -> ssl.SSLContext:
        files = self._credentials
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["h2"])
        try:
            if files.ca:
                context.load_verify_locations(cadata=read_text(files.ca).encode("ascii", "ignore").decode())
            else:
                context.load_default_certs()
            if files.cert:
                check_private(files.key or files.cert, group_may_read=True)
                # Without a password, OpenSSL would prompt for one.
                context.load_cert_chain(files.cert, files.key or None, password="")
        except SettingsError:
            raise
        except (OSError, ValueError) as error:
            names = ", ".join(filter(None, (files.ca, files.cert, files.key)))
            raise SettingsError(f"cannot load the TLS files {names}: {error}") from None
        return context
