//! Certificate and connection errors. Each message says how to fix the problem.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, InvalidMessage};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::node_name::NodeName;

/// Identifies the certificate that an error is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateOwner {
    /// The local certificate, loaded from this file.
    Local(PathBuf),
    /// The remote client's certificate.
    Client,
    /// The remote server's certificate.
    Server,
}

impl fmt::Display for CertificateOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(file) => write!(f, "the certificate in {}", file.display()),
            Self::Client => f.write_str("the client's certificate"),
            Self::Server => f.write_str("the server's certificate"),
        }
    }
}

/// A TLS error, with a message that suggests a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// A file is missing or not readable by this user.
    #[error("cannot read {}: {reason}", file.display())]
    Read {
        file: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// A file contains no certificate.
    #[error("{} contains no certificate; a PEM certificate starts with -----BEGIN CERTIFICATE-----", file.display())]
    NoCertificate { file: PathBuf },
    /// A file contains no private key.
    #[error("{} contains no private key; a PEM private key starts with -----BEGIN PRIVATE KEY-----", file.display())]
    NoKey { file: PathBuf },
    /// A private key that is protected by a passphrase.
    #[error(
        "{} is encrypted with a passphrase, which is not supported; decrypt the key with `openssl pkey \
         -in {} -out NEW.key`",
        key.display(),
        key.display()
    )]
    EncryptedKey { key: PathBuf },
    /// A file contains no revocation list.
    #[error("{} contains no revocation list; a PEM revocation list starts with -----BEGIN X509 CRL-----", file.display())]
    NoRevocationList { file: PathBuf },
    /// A file is damaged or in an unsupported format.
    #[error("{}: {reason}", file.display())]
    Malformed { file: PathBuf, reason: String },
    /// A certificate was given without its key, or a key without its certificate.
    #[error("{} cannot be used alone: specify both a certificate and its private key, or neither", file.display())]
    IncompleteKeyPair {
        /// The certificate or key file that was given without its counterpart.
        file: PathBuf,
    },
    /// TLS between nodes is configured without a CA.
    #[error(
        "TLS between nodes needs a CA certificate file, but none is configured; specify the CA that \
         nodes use to authenticate each other"
    )]
    NoAuthority,
    /// The peer listener's certificate does not name this node.
    #[error("certificate {} is for {name}, but this is {local_node}; issue a certificate for this node", file.display())]
    WrongNodeCertificate {
        /// The certificate's file.
        file: PathBuf,
        /// The name in the certificate.
        name: String,
        /// The local node.
        local_node: NodeName,
    },
    /// The private key does not belong to the certificate.
    #[error("{} is not the private key for {}; use the key and certificate that were issued together", key.display(), certificate.display())]
    KeyMismatch {
        /// The key's file.
        key: PathBuf,
        /// The certificate's file.
        certificate: PathBuf,
    },
    /// Other users can access the private key.
    #[error(
        "private key {} is accessible to other users (mode {mode:04o}); run `chmod 600 {}`",
        key.display(),
        key.display()
    )]
    KeyExposed {
        /// The key's file.
        key: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },

    /// A certificate has expired.
    #[error("{owner} expired at {} (the local clock reads {}); renew the certificate, or correct the clock", format_time(*expired), format_time(*now))]
    Expired {
        owner: CertificateOwner,
        expired: SystemTime,
        /// The current time on the local clock.
        now: SystemTime,
    },
    /// A certificate is not valid yet.
    #[error("{owner} is not valid before {} (the local clock reads {}); correct the clock on this machine or on \
     the machine that issued the certificate", format_time(*valid_from), format_time(*now))]
    NotYetValid {
        owner: CertificateOwner,
        valid_from: SystemTime,
        /// The current time on the local clock.
        now: SystemTime,
    },
    /// The CA is expired or not yet valid, so it cannot issue certificates.
    #[error(
        "cannot issue certificates: this CA is valid from {} until {}, but the local clock reads {}. \
         Create a new CA with `meridian pki init --dir DIR`, or correct the clock",
        format_time(*from), format_time(*until), format_time(*now)
    )]
    AuthorityNotValid {
        /// The start of the CA's validity.
        from: SystemTime,
        /// The end of the CA's validity.
        until: SystemTime,
        /// The current time on the local clock.
        now: SystemTime,
    },
    /// A certificate is signed by an untrusted CA.
    #[error(
        "{owner} is signed by an unknown CA (checked against {trusted_cas}). Add the signing CA's \
         certificate to the trusted CAs, or use a certificate from a trusted CA"
    )]
    UnknownAuthority {
        owner: CertificateOwner,
        /// Describes where the trusted CAs come from.
        trusted_cas: String,
    },
    /// The certificate uses an X.509 version older than 3.
    #[error(
        "{owner} is an X.509 version 1 certificate, and TLS needs version 3; issue it again with a subjectAltName extension \
         (`openssl x509 -req -extfile FILE`), or with `meridian pki issue`"
    )]
    OldVersion { owner: CertificateOwner },
    /// A CA certificate was presented instead of a leaf certificate.
    #[error(
        "{owner} is a CA certificate (basicConstraints CA:TRUE), and cannot identify a server or a \
         client. Issue a leaf certificate with CA:FALSE, and put the leaf certificate first in the file"
    )]
    AuthorityAsLeaf { owner: CertificateOwner },
    /// A certificate has been revoked.
    #[error("{owner} is revoked; issue a new certificate")]
    Revoked { owner: CertificateOwner },
    /// Revocation lists are required, and a CA in the certificate's chain has none.
    #[error(
        "{owner} may be revoked, because the CRL file has no list from its CA; add that CA's list to the file"
    )]
    UnknownRevocationStatus { owner: CertificateOwner },
    /// A certificate's extended key usage does not allow this use.
    #[error(
        "{owner} has the wrong extended key usage: a server needs serverAuth, a client needs \
         clientAuth, and a node needs both"
    )]
    WrongKeyUsage { owner: CertificateOwner },
    /// The server's certificate does not include the host that was dialled.
    #[error(
        "the server's certificate is for {names}, not for {host}; connect with a name in the \
         certificate, or issue a certificate for {host}"
    )]
    WrongHost {
        /// The host that was dialled.
        host: String,
        /// The names in the certificate.
        names: String,
    },
    /// A client connected to a node's peer listener.
    #[error(
        "this is the peer port of {found}; clients must connect to its client listener (default port 7401)"
    )]
    PeerPort {
        /// The node named in the certificate.
        found: NodeName,
    },
    /// The address belongs to a different node than expected.
    #[error(
        "expected to reach {expected}, but the certificate belongs to {found}; correct the address or \
         the certificate"
    )]
    WrongNode {
        /// The node that was dialled.
        expected: NodeName,
        /// The node that responded.
        found: NodeName,
    },
    /// A user, service or server certificate was presented where a node's is required.
    #[error(
        "{owner} is for {name}, but this listener accepts only nodes. Connect applications and users to \
         the client listener. For a node, use a node certificate"
    )]
    NotANode {
        owner: CertificateOwner,
        /// The name in the certificate.
        name: String,
    },
    /// The certificate belongs to a node of another cluster.
    #[error(
        "{owner} belongs to {found}, but this is cluster {cluster}; correct the address or the certificate"
    )]
    OtherCluster {
        owner: CertificateOwner,
        /// The node named in the certificate.
        found: NodeName,
        /// The local cluster.
        cluster: meridian_types::ClusterUuid,
    },
    /// A node certificate was presented on the client listener.
    #[error(
        "the client's certificate belongs to {found} and is valid only on the peer listener; clients \
         need a service or user certificate, or an API key"
    )]
    NodeAsClient {
        /// The node named in the certificate.
        found: NodeName,
    },

    /// A connecting node presented no certificate.
    #[error(
        "the connecting node presented no certificate, but mutual TLS is required. On that node, \
         configure `tls.peer_cert` and `tls.peer_key`, and set `tls.peer_mode` to \"prefer\" or \
         \"require\""
    )]
    NoCertificatePresented,
    /// A client sent plaintext to a TLS port.
    #[error("received plaintext on a TLS port; connect with TLS (https://)")]
    PlainText,
    /// A client attempted TLS on a plaintext port.
    #[error(
        "received TLS on a plaintext port; connect without TLS (http://), or give this listener a certificate"
    )]
    TlsOnPlainPort,
    /// The server does not speak TLS.
    #[error("the port responded in plaintext, not TLS; connect without TLS (http://), or use another port")]
    PlaintextResponse,
    /// The remote side sent a TLS alert because the local certificate is unacceptable or missing.
    #[error("the remote side refused the connection: {reason}")]
    CertificateRefused {
        /// The meaning of the alert, and a remedy.
        reason: String,
    },
    /// The remote side sent a TLS alert that is not about the certificate.
    #[error("the remote side refused the connection: {reason}")]
    Refused {
        /// The meaning of the alert.
        reason: String,
    },
    /// The handshake did not finish in time.
    #[error("the TLS handshake timed out after {} s", timeout.as_secs())]
    HandshakeTimeout {
        /// The timeout that elapsed.
        timeout: Duration,
    },
    /// The connection closed during the handshake, for example in a port scan, a health check or a rejection without an
    /// alert.
    #[error(
        "the connection closed during the TLS handshake; if this persists, check the log on the remote side"
    )]
    ConnectionClosed,
    /// Any other error.
    #[error("TLS: {0}")]
    Other(String),
}

/// Formats a time as RFC 3339, in whole seconds.
pub(crate) fn format_time(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time);
    time.replace_nanosecond(0).unwrap_or(time).format(&Rfc3339).unwrap_or_else(|_| time.to_string())
}

fn to_system_time(time: UnixTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs())
}

impl TlsError {
    /// Converts a connection's I/O error. `owner` is the remote side, and `ca_file` holds the trusted CAs.
    pub(crate) fn from_io(error: &io::Error, owner: &CertificateOwner, ca_file: Option<&Path>) -> Self {
        let wrapped_error = error.get_ref().map(|wrapped_error| {
            (wrapped_error.downcast_ref::<Self>(), wrapped_error.downcast_ref::<rustls::Error>())
        });
        match wrapped_error {
            Some((Some(tls_error), _)) => tls_error.clone(),
            Some((_, Some(tls))) => Self::from_rustls(tls, owner, ca_file),
            _ if error.kind() == io::ErrorKind::UnexpectedEof => Self::ConnectionClosed,
            _ if error.kind() == io::ErrorKind::ConnectionReset => Self::ConnectionClosed,
            _ => Self::Other(error.to_string()),
        }
    }

    pub(crate) fn from_rustls(
        error: &rustls::Error,
        owner: &CertificateOwner,
        ca_file: Option<&Path>,
    ) -> Self {
        match error {
            rustls::Error::InvalidCertificate(error) => Self::from_certificate_error(error, owner, ca_file),
            rustls::Error::NoCertificatesPresented => Self::NoCertificatePresented,
            rustls::Error::AlertReceived(alert) => error_from_alert(*alert),
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::PlaintextResponse,
            error => Self::Other(error.to_string()),
        }
    }

    fn from_certificate_error(
        error: &CertificateError,
        owner: &CertificateOwner,
        ca_source: Option<&Path>,
    ) -> Self {
        use CertificateError as TlsCertificateError;
        let owner = owner.clone();
        match error {
            TlsCertificateError::ExpiredContext { time, not_after } => {
                Self::Expired { owner, expired: to_system_time(*not_after), now: to_system_time(*time) }
            }
            TlsCertificateError::NotValidYetContext { time, not_before } => Self::NotYetValid {
                owner,
                valid_from: to_system_time(*not_before),
                now: to_system_time(*time),
            },
            TlsCertificateError::UnknownIssuer => {
                let ca_source = ca_source.map(|file| format!("the CAs in {}", file.display()));
                Self::UnknownAuthority {
                    owner,
                    trusted_cas: ca_source.unwrap_or_else(|| "the CAs that this system trusts".to_owned()),
                }
            }
            TlsCertificateError::Revoked => Self::Revoked { owner },
            TlsCertificateError::UnknownRevocationStatus => Self::UnknownRevocationStatus { owner },
            TlsCertificateError::InvalidPurpose | TlsCertificateError::InvalidPurposeContext { .. } => {
                Self::WrongKeyUsage { owner }
            }
            TlsCertificateError::NotValidForNameContext { expected, presented } => {
                let presented_names: Vec<&str> =
                    presented.iter().map(|name| extract_san_name(name)).collect();
                let presented_names_text = if presented_names.is_empty() {
                    "no host".to_owned()
                } else {
                    presented_names.join(", ")
                };
                Self::WrongHost { host: expected.to_str().into_owned(), names: presented_names_text }
            }
            TlsCertificateError::Other(other) => match other.0.downcast_ref::<Self>() {
                Some(tls_error) => tls_error.clone(),
                // Match these webpki errors by their text, because rustls has no variants for them.
                None => match other.to_string() {
                    name if name.contains("CaUsedAsEndEntity") => Self::AuthorityAsLeaf { owner },
                    name if name.contains("UnsupportedCertVersion") => Self::OldVersion { owner },
                    name => Self::Other(format!("{owner}: {name}")),
                },
            },
            error => Self::Other(format!("{owner}: {error}")),
        }
    }

    /// Whether the local certificate is the problem, so that retrying cannot help until it is replaced.
    pub fn is_local_certificate_error(&self) -> bool {
        match self {
            Self::CertificateRefused { .. } => true,
            Self::Expired { owner, .. } | Self::NotYetValid { owner, .. } => {
                matches!(owner, CertificateOwner::Local(_))
            }
            _ => false,
        }
    }

    /// Wraps the error so that rustls passes it through the handshake.
    pub(crate) fn into_rustls(self) -> rustls::Error {
        CertificateError::Other(rustls::OtherError(std::sync::Arc::new(self))).into()
    }
}

/// Extracts the subject alternative name from webpki's debug format, such as `DnsName("a.example")`.
fn extract_san_name(name: &str) -> &str {
    let text_in_parentheses = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    text_in_parentheses.unwrap_or(name).trim_matches('"')
}

fn error_from_alert(alert: AlertDescription) -> TlsError {
    let reason = match alert {
        AlertDescription::CertificateRequired => {
            "the server requires a client certificate; specify your certificate and its private key"
        }
        AlertDescription::BadCertificate => {
            "the presented certificate is invalid or was issued for another host; issue a certificate \
             for the host name that is used to connect"
        }
        AlertDescription::CertificateExpired => {
            "the presented certificate is expired or not yet valid according to the remote clock; renew \
             the certificate, or correct the clock"
        }
        AlertDescription::CertificateRevoked => {
            "the presented certificate is revoked; issue a new certificate"
        }
        AlertDescription::UnknownCA => {
            "it does not trust the CA of the presented certificate; add that CA's certificate to the \
             trusted CAs on the remote side"
        }
        AlertDescription::CertificateUnknown | AlertDescription::AccessDenied => {
            "the presented certificate is not valid for this port: node certificates are for peer \
             listeners, and user and service certificates are for client listeners"
        }
        AlertDescription::UnsupportedCertificate => {
            "the presented certificate has an unsupported type or key usage; a server needs serverAuth, \
             a client needs clientAuth, and a node needs both"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            let reason = "the two sides have no TLS version or cipher suite in common".to_owned();
            return TlsError::Refused { reason };
        }
        alert => return TlsError::Refused { reason: format!("TLS alert {alert:?}") },
    };
    TlsError::CertificateRefused { reason: reason.to_owned() }
}
