//! TLS for Meridian: loads, verifies and issues certificates, and reloads them when their files change.
//!
//! Connections expose the names in the peer's certificate, but authorization is left to other crates. No other crate
//! depends on rustls or X.509.

mod authority;
mod client;
mod error;
mod files;
mod http_dialer;
mod names;
mod node_name;
mod options;
mod probe;
mod read_ahead;
mod server;
mod store;
mod stream;
mod trust;
mod verification;

#[cfg(test)]
mod tests;

pub use authority::{CertificateAuthority, CertificateSubject, IssuedCertificate, ValidityPeriod};
pub use client::{ClientTls, ServerIdentity};
pub use error::{CertificateOwner, TlsError};
pub use files::TlsFiles;
pub use http_dialer::HttpDialer;
pub use names::CertificateInfo;
pub use node_name::NodeName;
pub use options::{CertificateError, TlsOptions};
pub use probe::probe_tls_handshake;
pub use server::ServerTls;
pub use store::{ListenerAudience, TlsStatus};
pub use stream::MaybeTlsStream;
pub use trust::PeerCertificate;
pub use verification::VerificationMode;
