//! Less than the whole check of a server's certificate, for PostgreSQL's `sslmode`. Nothing of Meridian's own is dialled so.

use std::sync::Arc;

use rustls::Error;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use crate::trust::{Trust, checks_signatures};

/// What a server's certificate is checked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scrutiny {
    /// It is of a CA that is trusted, and for the host.
    Whole,
    /// It is of such a CA, for whichever host.
    Authority,
    /// Nothing: anybody in between could answer.
    Nothing,
}

/// Believes whom these CAs have signed, or without any, everybody.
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
