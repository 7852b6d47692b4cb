//! Probes whether clients could connect to an address, without knowing which CAs they trust.

use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ALL_VERSIONS, ClientConfig, Error};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, TlsStream};

use crate::error::{Holder, TlsError};
use crate::names::CertificateNames;
use crate::read_ahead::ReadAhead;
use crate::store::{Role, Store};
use crate::stream::MaybeTlsStream;
use crate::trust::{checks_signatures, port_for_nodes, provider};

static CONFIG: LazyLock<Result<Arc<ClientConfig>, Error>> = LazyLock::new(|| {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(ALL_VERSIONS)?;
    let mut config =
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyAuthority)).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
});

/// Performs a handshake with `host`. The certificate must be currently valid and match the name, but may come from any
/// CA.
///
/// The connection is not authenticated: send nothing secret over it, and trust nothing received from it.
///
/// # Errors
/// The reason that clients would fail to connect.
pub async fn reach<IO>(io: IO, host: &str) -> Result<MaybeTlsStream<IO>, TlsError>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let config = CONFIG.clone().map_err(|error| TlsError::Other(error.to_string()))?;
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| TlsError::Other(format!("{host:?} is neither a host name nor an IP address")))?;
    let connected = TlsConnector::from(config).connect(name, ReadAhead::new(io)).await;
    let stream = connected.map_err(|error| TlsError::of_connection(&error, &Holder::Server, None))?;
    let nothing = Arc::new(Store::empty(Role::Client));
    Ok(MaybeTlsStream::tls(TlsStream::Client(stream), nothing, Holder::Server, None))
}

#[derive(Debug)]
struct AnyAuthority;

impl ServerCertVerifier for AnyAuthority {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        _between: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_for_host = verify_server_name(&ParsedCertificate::try_from(own)?, host);
        is_for_host.map_err(|error| port_for_nodes(own, host).unwrap_or(error))?;
        let names = CertificateNames::read(own).map_err(|why| TlsError::Other(why).into_tls())?;
        names.check_time(Holder::Server, SystemTime::now()).map_err(TlsError::into_tls)?;
        Ok(ServerCertVerified::assertion())
    }

    checks_signatures!();
}
