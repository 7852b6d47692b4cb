//! Checks that clients could complete a TLS handshake with an address. The probe accepts any CA, because it does not
//! know which CAs the clients trust.

use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ALL_VERSIONS, ClientConfig, Error};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, TlsStream};

use crate::error::{CertificateOwner, TlsError};
use crate::names::CertificateInfo;
use crate::read_ahead::ReadAheadStream;
use crate::store::{CertificateStore, TlsRole};
use crate::stream::MaybeTlsStream;
use crate::trust::{crypto_provider, error_if_peer_port_dialled, impl_signature_checks};

static PROBE_CLIENT_CONFIG: LazyLock<Result<Arc<ClientConfig>, Error>> = LazyLock::new(|| {
    let builder =
        ClientConfig::builder_with_provider(crypto_provider()).with_protocol_versions(ALL_VERSIONS)?;
    let mut config =
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCaVerifier)).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
});

/// Performs a handshake with `host`. The certificate must be currently valid and match `host`, but may come from any
/// CA.
///
/// The connection is not authenticated: send nothing secret over it, and trust nothing received from it.
///
/// # Errors
/// Fails if the handshake fails. The error explains why clients would be unable to connect.
pub async fn probe_tls_handshake<IO>(io: IO, host: &str) -> Result<MaybeTlsStream<IO>, TlsError>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let config = PROBE_CLIENT_CONFIG.clone().map_err(|error| TlsError::Other(error.to_string()))?;
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| TlsError::Other(format!("{host:?} is neither a host name nor an IP address")))?;
    let handshake_result = TlsConnector::from(config).connect(name, ReadAheadStream::new(io)).await;
    let stream =
        handshake_result.map_err(|error| TlsError::from_io(&error, &CertificateOwner::Server, None))?;
    let empty_store = Arc::new(CertificateStore::empty(TlsRole::Client));
    Ok(MaybeTlsStream::tls(TlsStream::Client(stream), empty_store, CertificateOwner::Server, None))
}

#[derive(Debug)]
struct AnyCaVerifier;

impl ServerCertVerifier for AnyCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let name_check_result = verify_server_name(&ParsedCertificate::try_from(end_entity)?, host);
        name_check_result.map_err(|error| error_if_peer_port_dialled(end_entity, host).unwrap_or(error))?;
        let names =
            CertificateInfo::from_der(end_entity).map_err(|reason| TlsError::Other(reason).into_rustls())?;
        names
            .check_validity_period(CertificateOwner::Server, SystemTime::now())
            .map_err(TlsError::into_rustls)?;
        Ok(ServerCertVerified::assertion())
    }

    impl_signature_checks!();
}
