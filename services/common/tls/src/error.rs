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
pub enum Holder {
    /// The local certificate, loaded from this file.
    Own(PathBuf),
    /// The remote client's certificate.
    Caller,
    /// The remote server's certificate.
    Server,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Own(file) => write!(f, "the certificate in {}", file.display()),
            Self::Caller => f.write_str("the client's certificate"),
            Self::Server => f.write_str("the server's certificate"),
        }
    }
}

/// A TLS error, with a message that suggests a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// A file is missing or not readable by this user.
    #[error("cannot read {}: {why}", file.display())]
    Read {
        file: PathBuf,
        /// The operating system's error message.
        why: String,
    },
    /// A file contains no certificate.
    #[error("{} contains no certificate; a PEM certificate starts with -----BEGIN CERTIFICATE-----", file.display())]
    NoCertificate {
        file: PathBuf,
    },
    /// A file contains no private key.
    #[error("{} contains no private key; a PEM private key starts with -----BEGIN PRIVATE KEY-----", file.display())]
    NoKey {
        file: PathBuf,
    },
    /// A private key that is protected by a passphrase.
    #[error(
        "{} is encrypted with a passphrase, which is not supported; decrypt the key with `openssl pkey \
         -in {} -out NEW.key`",
        key.display(),
        key.display()
    )]
    EncryptedKey {
        key: PathBuf,
    },
    /// A file contains no revocation list.
    #[error("{} contains no revocation list; a PEM revocation list starts with -----BEGIN X509 CRL-----", file.display())]
    NoRevocationList {
        file: PathBuf,
    },
    /// A file is damaged or in an unsupported format.
    #[error("{}: {why}", file.display())]
    Malformed {
        file: PathBuf,
        why: String,
    },
    /// A certificate was given without its key, or a key without its certificate.
    #[error("{} cannot be used alone: specify both a certificate and its private key, or neither", file.display())]
    HalfAPair {
        /// The one file that was given.
        file: PathBuf,
    },
    /// TLS between nodes is configured without a CA.
    #[error(
        "the CA certificate file is missing; specify that file, because nodes use the CA to authenticate \
         each other"
    )]
    NoAuthority,
    /// The peer listener's certificate does not name this node.
    #[error("{} is for {name}, but this is {me}; issue a certificate for this node", file.display())]
    NotOwn {
        /// The certificate's file.
        file: PathBuf,
        /// The name in the certificate.
        name: String,
        /// The local node.
        me: NodeName,
    },
    /// The private key does not belong to the certificate.
    #[error("{} is not the private key for {}; use the key and certificate that were issued together", key.display(), certificate.display())]
    KeyOfAnother {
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
    KeyIsOpen {
        /// The key's file.
        key: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },

    /// A certificate has expired.
    #[error("{holder} expired at {} (the local clock reads {}); renew the certificate, or correct the clock", clock(*expired), clock(*now))]
    Expired {
        holder: Holder,
        expired: SystemTime,
        /// The local time.
        now: SystemTime,
    },
    /// A certificate is not valid yet.
    #[error("{holder} is not valid before {} (the local clock reads {}); correct the clock on this machine or on \
     the machine that issued the certificate", clock(*valid_from), clock(*now))]
    NotYetValid {
        holder: Holder,
        valid_from: SystemTime,
        /// The local time.
        now: SystemTime,
    },
    /// The CA is expired or not yet valid, so it cannot issue certificates.
    #[error(
        "this CA is valid from {} until {} (the local clock reads {}), so its certificates would be \
         rejected; create a new CA with `meridian pki init --dir DIR`, or correct the clock",
        clock(*from), clock(*until), clock(*now)
    )]
    UselessAuthority {
        /// The start of the CA's validity.
        from: SystemTime,
        /// The end of the CA's validity.
        until: SystemTime,
        /// The local time.
        now: SystemTime,
    },
    /// A certificate is signed by an untrusted CA.
    #[error(
        "{holder} is signed by an unknown CA, which is not among {known}. Add the signing CA's \
         certificate to the trusted CAs, or use a certificate from a trusted CA"
    )]
    UnknownAuthority {
        holder: Holder,
        /// Describes where the trusted CAs come from.
        known: String,
    },
    /// A certificate of an X.509 version before 3.
    #[error(
        "{holder} is an X.509 version 1 certificate, and TLS needs version 3; issue it again with a subjectAltName extension \
         (`openssl x509 -req -extfile FILE`), or with `meridian pki issue`"
    )]
    OldVersion {
        holder: Holder,
    },
    /// A CA's certificate in the place of a leaf certificate.
    #[error(
        "{holder} is a CA certificate (basicConstraints CA:TRUE), and cannot identify a server or a \
         client. Issue a leaf certificate with CA:FALSE, and put the leaf certificate first in the file"
    )]
    AuthorityAsLeaf {
        holder: Holder,
    },
    /// A certificate has been revoked.
    #[error("{holder} is revoked; issue a new certificate")]
    Revoked {
        holder: Holder,
    },
    /// A certificate's extended key usage does not allow this use.
    #[error(
        "{holder} has the wrong extended key usage: a server needs serverAuth, a client needs \
         clientAuth, and a node needs both"
    )]
    WrongUse {
        holder: Holder,
    },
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
    PortForNodes {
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
        "{holder} is for {name}, but this listener accepts only nodes. Connect applications and users to \
         the client listener. For a node, use a node certificate"
    )]
    NotANode {
        holder: Holder,
        /// The name in the certificate.
        name: String,
    },
    /// The certificate belongs to a node of another cluster.
    #[error(
        "{holder} belongs to {found}, but this is cluster {cluster}; correct the address or the certificate"
    )]
    OtherCluster {
        holder: Holder,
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
    NoCertificateShown,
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
    AnsweredPlain,
    /// The remote side sent an alert that rejects the local certificate, or its absence.
    #[error("the remote side refused the connection: {why}")]
    CertificateRefused {
        /// The meaning of the alert, and a remedy.
        why: String,
    },
    /// The remote side sent any other alert.
    #[error("the remote side refused the connection: {why}")]
    Refused {
        /// The meaning of the alert.
        why: String,
    },
    /// The handshake did not finish in time.
    #[error("the TLS handshake timed out after {} s", within.as_secs())]
    TooSlow {
        /// The timeout that elapsed.
        within: Duration,
    },
    /// The connection closed during the handshake, for example in a port scan, a health check or a rejection without an
    /// alert.
    #[error(
        "the connection closed during the TLS handshake; if this persists, check the log on the remote side"
    )]
    HungUp,
    /// Any other error.
    #[error("TLS: {0}")]
    Other(String),
}

/// Formats a time as RFC 3339, in whole seconds.
pub(crate) fn clock(at: SystemTime) -> String {
    let at = OffsetDateTime::from(at);
    at.replace_nanosecond(0).unwrap_or(at).format(&Rfc3339).unwrap_or_else(|_| at.to_string())
}

fn system_time(at: UnixTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(at.as_secs())
}

impl TlsError {
    /// Converts a connection's I/O error. `owner` is the remote side, and `ca_file` holds the trusted CAs.
    pub(crate) fn of_connection(error: &io::Error, holder: &Holder, known: Option<&Path>) -> Self {
        let inner = error
            .get_ref()
            .map(|inner| (inner.downcast_ref::<Self>(), inner.downcast_ref::<rustls::Error>()));
        match inner {
            Some((Some(own), _)) => own.clone(),
            Some((_, Some(tls))) => Self::of_tls(tls, holder, known),
            _ if error.kind() == io::ErrorKind::UnexpectedEof => Self::HungUp,
            _ if error.kind() == io::ErrorKind::ConnectionReset => Self::HungUp,
            _ => Self::Other(error.to_string()),
        }
    }

    pub(crate) fn of_tls(error: &rustls::Error, holder: &Holder, known: Option<&Path>) -> Self {
        match error {
            rustls::Error::InvalidCertificate(error) => Self::of_certificate(error, holder, known),
            rustls::Error::NoCertificatesPresented => Self::NoCertificateShown,
            rustls::Error::AlertReceived(alert) => refusal(*alert),
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::AnsweredPlain,
            error => Self::Other(error.to_string()),
        }
    }

    fn of_certificate(error: &CertificateError, holder: &Holder, known: Option<&Path>) -> Self {
        use CertificateError as Bad;
        let holder = holder.clone();
        match error {
            Bad::ExpiredContext { time, not_after } => {
                Self::Expired { holder, expired: system_time(*not_after), now: system_time(*time) }
            }
            Bad::NotValidYetContext { time, not_before } => {
                Self::NotYetValid { holder, valid_from: system_time(*not_before), now: system_time(*time) }
            }
            Bad::UnknownIssuer => {
                let known = known.map(|file| format!("the CAs in {}", file.display()));
                Self::UnknownAuthority {
                    holder,
                    known: known.unwrap_or_else(|| "the CAs that this system trusts".to_owned()),
                }
            }
            Bad::Revoked => Self::Revoked { holder },
            Bad::InvalidPurpose | Bad::InvalidPurposeContext { .. } => Self::WrongUse { holder },
            Bad::NotValidForNameContext { expected, presented } => {
                let names: Vec<&str> = presented.iter().map(|name| bare_name(name)).collect();
                let names = if names.is_empty() { "no host".to_owned() } else { names.join(", ") };
                Self::WrongHost { host: expected.to_str().into_owned(), names }
            }
            Bad::Other(other) => match other.0.downcast_ref::<Self>() {
                Some(own) => own.clone(),
                // rustls passes on these errors of webpki without variants of its own.
                None => match other.to_string() {
                    name if name.contains("CaUsedAsEndEntity") => Self::AuthorityAsLeaf { holder },
                    name if name.contains("UnsupportedCertVersion") => Self::OldVersion { holder },
                    name => Self::Other(format!("{holder}: {name}")),
                },
            },
            error => Self::Other(format!("{holder}: {error}")),
        }
    }

    /// Whether the local certificate is the problem, so that retrying cannot help until it is replaced.
    pub fn is_of_own_certificate(&self) -> bool {
        match self {
            Self::CertificateRefused { .. } => true,
            Self::Expired { holder, .. } | Self::NotYetValid { holder, .. } => {
                matches!(holder, Holder::Own(_))
            }
            _ => false,
        }
    }

    /// Wraps the error so that rustls passes it through the handshake.
    pub(crate) fn into_tls(self) -> rustls::Error {
        CertificateError::Other(rustls::OtherError(std::sync::Arc::new(self))).into()
    }
}

/// Extracts the name from the library's format, such as `DnsName("a.example")`.
fn bare_name(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    inner.unwrap_or(name).trim_matches('"')
}

fn refusal(alert: AlertDescription) -> TlsError {
    let why = match alert {
        AlertDescription::CertificateRequired => {
            "it requires a client certificate; specify your certificate and its private key"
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
            "the presented certificate was issued for another purpose"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            let why = "the two sides have no TLS version or cipher suite in common".to_owned();
            return TlsError::Refused { why };
        }
        alert => return TlsError::Refused { why: format!("TLS alert {alert:?}") },
    };
    TlsError::CertificateRefused { why: why.to_owned() }
}
