//! Relaxed verification of server certificates for PostgreSQL's `sslmode`. Never used for connections to Meridian
//! itself.

use std::sync::Arc;

use rustls::Error;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use crate::trust::{Trust, checks_signatures};

/// How strictly a server's certificate is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scrutiny {
    /// The certificate must be signed by a trusted CA and match the host.
    Whole,
    /// The certificate must be signed by a trusted CA, but may be for any host.
    Authority,
    /// Any certificate is accepted, so the connection can be intercepted.
    Nothing,
}

/// Accepts any certificate signed by the given CAs, or any certificate at all if there are none.
#[derive(Debug)]
pub(crate) struct AnyHost(pub Option<Arc<Trust>>);

impl ServerCertVerifier for AnyHost {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(trust) = &self.0 {
            trust.check_chain(own, between, now)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    checks_signatures!();
}
