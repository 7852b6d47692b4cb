//! What goes wrong with certificates and connections, each with what to do about it.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, InvalidMessage};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::node_name::NodeName;

/// Whose certificate an error is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The one that this side shows, from this file.
    Own(PathBuf),
    /// Who called.
    Caller,
    /// Who was called.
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

/// What went wrong, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// A file that is not there, or not for this user.
    #[error("cannot read {}: {why}", file.display())]
    Read {
        /// Which file.
        file: PathBuf,
        /// What the system says.
        why: String,
    },
    /// A file without a certificate.
    #[error("{} contains no certificate; a PEM certificate starts with -----BEGIN CERTIFICATE-----", file.display())]
    NoCertificate {
        /// Which file.
        file: PathBuf,
    },
    /// A file without a private key.
    #[error("{} contains no private key; a PEM private key starts with -----BEGIN PRIVATE KEY-----", file.display())]
    NoKey {
        /// Which file.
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
        /// The key's file.
        key: PathBuf,
    },
    /// A file without a revocation list.
    #[error("{} contains no revocation list; a PEM revocation list starts with -----BEGIN X509 CRL-----", file.display())]
    NoRevocationList {
        /// Which file.
        file: PathBuf,
    },
    /// A file that is damaged, or of a kind that is not supported.
    #[error("{}: {why}", file.display())]
    Malformed {
        /// Which file.
        file: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// A certificate without its key, or the other way round.
    #[error("{} cannot be used alone: specify both a certificate and its private key, or neither", file.display())]
    HalfAPair {
        /// The half that is there.
        file: PathBuf,
    },
    /// Nodes without a CA.
    #[error(
        "the CA certificate file is missing; specify that file, because nodes use the CA to authenticate \
         each other"
    )]
    NoAuthority,
    /// Another node's certificate, or nobody's.
    #[error("{} is for {name}, but this is {me}; issue a certificate for this node", file.display())]
    NotOwn {
        /// The certificate's file.
        file: PathBuf,
        /// What the certificate says.
        name: String,
        /// This node.
        me: NodeName,
    },
    /// Two files that do not belong together.
    #[error("{} is not the private key for {}; use the key and certificate that were issued together", key.display(), certificate.display())]
    KeyOfAnother {
        /// The key's file.
        key: PathBuf,
        /// The certificate's file.
        certificate: PathBuf,
    },
    /// A private key that is not private.
    #[error(
        "private key {} is accessible to other users (mode {mode:04o}); run `chmod 600 {}`",
        key.display(),
        key.display()
    )]
    KeyIsOpen {
        /// The key's file.
        key: PathBuf,
        /// Its permissions.
        mode: u32,
    },

    /// A certificate that was good once.
    #[error("{holder} expired at {} (the local clock reads {}); renew the certificate, or correct the clock", clock(*expired), clock(*now))]
    Expired {
        /// Whose.
        holder: Holder,
        /// When it expired.
        expired: SystemTime,
        /// This machine's clock.
        now: SystemTime,
    },
    /// A certificate that will be good.
    #[error("{holder} is not valid before {} (the local clock reads {}); correct the clock on this machine or on \
     the machine that issued the certificate", clock(*valid_from), clock(*now))]
    NotYetValid {
        /// Whose.
        holder: Holder,
        /// When it begins to be valid.
        valid_from: SystemTime,
        /// This machine's clock.
        now: SystemTime,
    },
    /// A CA whose word counts for nothing now.
    #[error(
        "this CA is valid from {} until {} (the local clock reads {}), so its certificates would be \
         rejected; create a new CA with `meridian pki init --dir DIR`, or correct the clock",
        clock(*from), clock(*until), clock(*now)
    )]
    UselessAuthority {
        /// When it begins to be valid.
        from: SystemTime,
        /// When it ends.
        until: SystemTime,
        /// This machine's clock.
        now: SystemTime,
    },
    /// A certificate of a CA that is not ours.
    #[error(
        "{holder} is signed by an unknown CA, which is not among {known}. Add the signing CA's \
         certificate to the trusted CAs, or use a certificate from a trusted CA"
    )]
    UnknownAuthority {
        /// Whose.
        holder: Holder,
        /// Where the known CAs stand.
        known: String,
    },
    /// A certificate of an X.509 version before 3.
    #[error(
        "{holder} is an X.509 version 1 certificate, and TLS needs version 3; issue it again with a subjectAltName extension \
         (`openssl x509 -req -extfile FILE`), or with `meridian pki issue`"
    )]
    OldVersion {
        /// Holder of the certificate.
        holder: Holder,
    },
    /// A CA's certificate in the place of a leaf certificate.
    #[error(
        "{holder} is a CA certificate (basicConstraints CA:TRUE), and cannot identify a server or a \
         client. Issue a leaf certificate with CA:FALSE, and put the leaf certificate first in the file"
    )]
    AuthorityAsLeaf {
        /// Holder of the certificate.
        holder: Holder,
    },
    /// A certificate that was taken back.
    #[error("{holder} is revoked; issue a new certificate")]
    Revoked {
        /// Whose.
        holder: Holder,
    },
    /// A certificate whose key usages forbid what it is used for.
    #[error(
        "{holder} has the wrong extended key usage: a server needs serverAuth, a client needs \
         clientAuth, and a node needs both"
    )]
    WrongUse {
        /// Whose.
        holder: Holder,
    },
    /// A server that is not the one that was dialled, or is dialled by a name that its certificate lacks.
    #[error(
        "the server's certificate is for {names}, not for {host}; connect with a name in the \
         certificate, or issue a certificate for {host}"
    )]
    WrongHost {
        /// What was dialled.
        host: String,
        /// What the certificate says.
        names: String,
    },
    /// A program or a person at a peer listener.
    #[error(
        "this is the peer port of {found}; clients must connect to its client listener (default port 7401)"
    )]
    PortForNodes {
        /// What the certificate says.
        found: NodeName,
    },
    /// An address that leads to another node.
    #[error(
        "expected to reach {expected}, but the certificate belongs to {found}; correct the address or \
         the certificate"
    )]
    WrongNode {
        /// Who was dialled.
        expected: NodeName,
        /// Who answered.
        found: NodeName,
    },
    /// A user, a service or a server where a node is expected.
    #[error(
        "{holder} is for {name}, but this listener accepts only nodes. Connect applications and users to \
         the client listener. For a node, use a node certificate"
    )]
    NotANode {
        /// Whose.
        holder: Holder,
        /// What the certificate says.
        name: String,
    },
    /// A node of another cluster.
    #[error(
        "{holder} belongs to {found}, but this is cluster {cluster}; correct the address or the certificate"
    )]
    OtherCluster {
        /// Whose.
        holder: Holder,
        /// What the certificate says.
        found: NodeName,
        /// This cluster.
        cluster: meridian_types::ClusterUuid,
    },
    /// A node's certificate where programs and people connect.
    #[error(
        "the client's certificate belongs to {found} and is valid only on the peer listener; clients \
         need a service or user certificate, or an API key"
    )]
    NodeAsClient {
        /// What the certificate says.
        found: NodeName,
    },

    /// A node that showed no certificate.
    #[error(
        "the connecting node presented no certificate, but mutual TLS is required. On that node, \
         configure `tls.peer_cert` and `tls.peer_key`, and set `tls.peer_mode` to \"prefer\" or \
         \"require\""
    )]
    NoCertificateShown,
    /// A caller that does not encrypt.
    #[error("received plaintext on a TLS port; connect with TLS (https://)")]
    PlainText,
    /// A caller that encrypts where nobody understands it.
    #[error(
        "received TLS on a plaintext port; connect without TLS (http://), or give this listener a certificate"
    )]
    TlsOnPlainPort,
    /// A server that does not speak TLS.
    #[error("the port responded in plaintext, not TLS; connect without TLS (http://), or use another port")]
    AnsweredPlain,
    /// What the other side's alert says of this side's certificate, or of there being none.
    #[error("the remote side refused the connection: {why}")]
    CertificateRefused {
        /// What it says, and what to do.
        why: String,
    },
    /// What any other alert says.
    #[error("the remote side refused the connection: {why}")]
    Refused {
        /// What it says, and what to do.
        why: String,
    },
    /// Nothing, or too slow.
    #[error("the TLS handshake timed out after {} s", within.as_secs())]
    TooSlow {
        /// What is waited for.
        within: Duration,
    },
    /// A connection that ended in the handshake: a port scan, a health check, or a refusal without a word.
    #[error(
        "the connection closed during the TLS handshake; if this persists, check the log on the remote side"
    )]
    HungUp,
    /// Something rarer.
    #[error("TLS: {0}")]
    Other(String),
}

/// A time as people read it.
pub(crate) fn clock(at: SystemTime) -> String {
    let at = OffsetDateTime::from(at);
    at.replace_nanosecond(0).unwrap_or(at).format(&Rfc3339).unwrap_or_else(|_| at.to_string())
}

fn system_time(at: UnixTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(at.as_secs())
}

impl TlsError {
    /// What an error of a connection means, where `holder` is the other side, and the known CAs stand in `known`.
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

    /// Whether it is this side's certificate that is of no use: without another one no other try ends differently.
    pub fn is_of_own_certificate(&self) -> bool {
        match self {
            Self::CertificateRefused { .. } => true,
            Self::Expired { holder, .. } | Self::NotYetValid { holder, .. } => {
                matches!(holder, Holder::Own(_))
            }
            _ => false,
        }
    }

    /// A refusal by a rule of this crate, as rustls passes it on.
    pub(crate) fn into_tls(self) -> rustls::Error {
        CertificateError::Other(rustls::OtherError(std::sync::Arc::new(self))).into()
    }
}

/// `DnsName("a.example")`, as the library prints it, without its kind.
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
