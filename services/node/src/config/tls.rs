//! The `[tls]` section of `node.toml`: the certificates and TLS modes of the listeners and of peer connections.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ConfigDuration, is_default};

/// `[tls]`: a listener uses TLS if it has a certificate. The files are in PEM format and are reloaded when they change.
/// Relative paths are resolved from the configuration file's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// Certificate of the client listener, followed by any intermediate certificates. It must cover the host names that
    /// clients connect to.
    #[schemars(example = "tls/client.crt")]
    pub client_cert: Option<PathBuf>,
    /// Private key for `client_cert`.
    #[schemars(example = "tls/client.key")]
    pub client_key: Option<PathBuf>,
    /// CAs that sign client certificates, for mutual TLS (mTLS). Include both the old and the new CA during a rotation.
    /// If unset, clients can authenticate only with API keys.
    #[schemars(example = "tls/ca.crt")]
    pub client_ca: Option<PathBuf>,
    /// Certificate revocation lists (CRLs) of the client CAs.
    #[schemars(example = "tls/ca.crl")]
    pub client_crl: Option<PathBuf>,
    /// Connections that the client listener accepts: `require` accepts only TLS, and `allow` also accepts plaintext.
    /// Defaults to `require` if `client_cert` is set.
    #[schemars(example = ClientTlsMode::Require)]
    pub client_mode: Option<ClientTlsMode>,
    /// Certificate that identifies this node to other nodes, on both incoming and outgoing connections.
    #[schemars(example = "tls/peer.crt")]
    pub peer_cert: Option<PathBuf>,
    /// Private key for `peer_cert`.
    #[schemars(example = "tls/peer.key")]
    pub peer_key: Option<PathBuf>,
    /// CAs that sign node certificates. Include both the old and the new CA during a rotation.
    #[schemars(example = "tls/ca.crt")]
    pub peer_ca: Option<PathBuf>,
    /// Certificate revocation lists (CRLs) of the node CAs.
    #[schemars(example = "tls/ca.crl")]
    pub peer_crl: Option<PathBuf>,
    /// Whether a listener that has a CRL file rejects a certificate if the file lacks the list of a CA in its chain.
    /// Otherwise, such a CA counts as having revoked nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub require_crls: bool,
    /// TLS mode between nodes. `require` uses only TLS. `prefer` connects with TLS, and `allow` connects in plaintext;
    /// both accept TLS and plaintext. Defaults to `require` if `peer_cert` is set.
    #[schemars(example = PeerTlsMode::Require)]
    pub peer_mode: Option<PeerTlsMode>,
    /// Certificate of the admin listener.
    #[schemars(example = "tls/admin.crt")]
    pub admin_cert: Option<PathBuf>,
    /// Private key for `admin_cert`.
    #[schemars(example = "tls/admin.key")]
    pub admin_key: Option<PathBuf>,
    /// Maximum age of a TLS connection. Older connections are re-established, so that they use the current
    /// certificates. Kafka client connections are exempt.
    pub connection_age: ConfigDuration,
}

impl Default for TlsSection {
    fn default() -> Self {
        Self {
            client_cert: None,
            client_key: None,
            client_ca: None,
            client_crl: None,
            client_mode: None,
            peer_cert: None,
            peer_key: None,
            peer_ca: None,
            peer_crl: None,
            require_crls: false,
            peer_mode: None,
            admin_cert: None,
            admin_key: None,
            connection_age: ConfigDuration::from_millis(3_600_000),
        }
    }
}

/// Connections that the client listener accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ClientTlsMode {
    /// Accepts both TLS and plaintext connections from clients.
    Allow,
    /// Only TLS.
    Require,
}

/// TLS mode between nodes. To enable TLS in a running cluster, move all nodes through the modes in order, one node at a
/// time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PeerTlsMode {
    /// Accepts TLS and plaintext, and connects in plaintext.
    Allow,
    /// Accepts TLS and plaintext, and connects with TLS.
    Prefer,
    /// Accepts and connects with TLS only.
    Require,
}

impl TlsSection {
    /// The TLS mode between nodes, or `None` if there is no peer certificate.
    pub fn effective_peer_mode(&self) -> Option<PeerTlsMode> {
        self.peer_cert.as_ref()?;
        Some(self.peer_mode.unwrap_or(PeerTlsMode::Require))
    }

    /// The client listener's TLS mode, or `None` if it accepts only plaintext.
    pub fn effective_client_mode(&self) -> Option<ClientTlsMode> {
        self.client_cert.as_ref()?;
        Some(self.client_mode.unwrap_or(ClientTlsMode::Require))
    }

    /// Whether the listener with this name in `[listen]` accepts only TLS.
    pub fn requires_tls(&self, listener: &str) -> bool {
        match listener {
            "client" | "kafka" | "schema_registry" | "extra.client" | "extra.kafka" => {
                self.effective_client_mode() == Some(ClientTlsMode::Require)
            }
            "peer" => self.effective_peer_mode() == Some(PeerTlsMode::Require),
            _ => self.admin_cert.is_some(),
        }
    }

    /// Returns the name of the first invalid or conflicting `[tls]` setting, and the reason.
    pub(super) fn find_invalid_setting(&self) -> Option<(&'static str, String)> {
        let cert_key_pairs = [
            (("client_cert", &self.client_cert), ("client_key", &self.client_key)),
            (("peer_cert", &self.peer_cert), ("peer_key", &self.peer_key)),
            (("admin_cert", &self.admin_cert), ("admin_key", &self.admin_key)),
        ];
        for ((cert_setting, certificate), (setting, private_key)) in cert_key_pairs {
            match (certificate, private_key) {
                (Some(_), None) => {
                    return Some((
                        setting,
                        format!("is missing; set it to the private key for tls.{cert_setting}"),
                    ));
                }
                (None, Some(_)) => {
                    return Some((
                        cert_setting,
                        format!("is missing; set it to the certificate for tls.{setting}"),
                    ));
                }
                _ => {}
            }
        }
        let setting_dependencies = [
            ("client_ca", self.client_ca.is_some(), "client_cert", self.client_cert.is_some()),
            ("client_crl", self.client_crl.is_some(), "client_ca", self.client_ca.is_some()),
            ("client_mode", self.client_mode.is_some(), "client_cert", self.client_cert.is_some()),
            ("peer_ca", self.peer_ca.is_some(), "peer_cert", self.peer_cert.is_some()),
            ("peer_crl", self.peer_crl.is_some(), "peer_ca", self.peer_ca.is_some()),
            ("peer_mode", self.peer_mode.is_some(), "peer_cert", self.peer_cert.is_some()),
        ];
        for (setting, is_set, required_setting, has_required) in setting_dependencies {
            if is_set && !has_required {
                return Some((
                    setting,
                    format!(
                        "has no effect without tls.{required_setting}; set tls.{required_setting}, or remove this key"
                    ),
                ));
            }
        }
        if self.peer_cert.is_some() && self.peer_ca.is_none() {
            let reason = "is missing; set it to the certificate of the CA that signs node certificates. Nodes use \
             this CA to authenticate each other";
            return Some(("peer_ca", reason.to_owned()));
        }
        if self.connection_age < ConfigDuration::from_millis(1000) {
            return Some((
                "connection_age",
                format!("{} is too short; the minimum is 1s", self.connection_age),
            ));
        }
        None
    }
}
