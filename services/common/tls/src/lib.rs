//! Certificates: read, checked, made, and read again when their files change.
//!
//! Flows in: PEM files, and connections. Flows out: encrypted connections, each with the names that the certificate at the other
//! end carries, or an error that says what to do. Must never decide what a name may do. No other crate knows rustls or X.509.

mod authority;
mod client;
mod error;
mod files;
mod http_dialer;
mod names;
mod node_name;
mod reach;
mod read_ahead;
mod scrutiny;
mod server;
mod store;
mod stream;
mod trust;

#[cfg(test)]
mod tests;

pub use authority::{Authority, Issued, Subject, Validity};
pub use client::{ClientTls, Whom};
pub use error::{Holder, TlsError};
pub use files::TlsFiles;
pub use http_dialer::HttpDialer;
pub use names::CertificateNames;
pub use node_name::NodeName;
pub use reach::reach;
pub use scrutiny::Scrutiny;
pub use server::ServerTls;
pub use store::{Audience, TlsStatus};
pub use stream::MaybeTlsStream;
pub use trust::PeerCertificate;
