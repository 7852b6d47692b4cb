//! Less strict checks of server certificates, as PostgreSQL's `sslmode` setting allows. Never used for connections to
//! Meridian itself.

use std::sync::Arc;

use rustls::Error;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use crate::trust::{TrustStore, impl_signature_checks};

/// How strictly a server's certificate is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerificationMode {
    /// The certificate must be signed by a trusted CA and match the host.
    Full,
    /// The certificate must be signed by a trusted CA, but may be for any host.
    CaOnly,
    /// Any certificate is accepted, so the connection can be intercepted.
    Disabled,
}

/// Accepts any certificate signed by the given CAs, or any certificate at all if there are none.
#[derive(Debug)]
pub(crate) struct AnyHostVerifier(pub Option<Arc<TrustStore>>);

impl ServerCertVerifier for AnyHostVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(trust) = &self.0 {
            trust.check_chain(end_entity, intermediates, now)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    impl_signature_checks!();
}
