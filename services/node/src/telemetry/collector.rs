//! Connects to the OpenTelemetry collector with OTLP over gRPC or HTTP. An `https://` URL uses the node's own TLS
//! provider.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use meridian_tls::{ClientTls, HttpDialer, TlsFiles};
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{
    Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _,
};
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use crate::config::{OtlpProtocol, TelemetrySection};

/// Adds the headers that a request lacks, because the exporter silently drops values that are not ASCII.
#[derive(Debug)]
struct WithHeaders<C>(C, HeaderMap);

impl<C: HttpClient> HttpClient for WithHeaders<C> {
    fn send_bytes<'client: 'call, 'call>(
        &'client self,
        mut request: Request<Bytes>,
    ) -> BoxFuture<'call, Result<Response<Bytes>, HttpError>>
    where
        Self: 'call,
    {
        for (name, value) in &self.1 {
            request.headers_mut().entry(name).or_insert_with(|| value.clone());
        }
        self.0.send_bytes(request)
    }
}

/// Builds an exporter for `address`, which connects lazily.
///
/// # Errors
/// The certificates cannot be read, or the settings are invalid.
pub(super) fn build_exporter(
    section: &TelemetrySection,
    address: &Uri,
    ca: Option<PathBuf>,
) -> Result<SpanExporter, String> {
    let timeout = section.timeout.get();
    let dialer = build_dialer(address, ca, timeout)?;
    let headers = section.headers.iter().filter_map(|(name, value)| {
        Some((HeaderName::try_from(name).ok()?, HeaderValue::from_bytes(value.0.as_bytes()).ok()?))
    });
    let headers: HeaderMap = headers.collect();
    let build_result = match section.protocol {
        OtlpProtocol::Grpc => {
            let endpoint = Endpoint::from(address.clone()).timeout(timeout).connect_timeout(timeout);
            SpanExporter::builder()
                .with_tonic()
                .with_channel(endpoint.connect_with_connector_lazy(dialer))
                .with_metadata(MetadataMap::from_headers(headers))
                .with_timeout(timeout)
                .build()
        }
        OtlpProtocol::Http => SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_http_client(WithHeaders(HyperClient::new(dialer, timeout, None), headers))
            .with_endpoint(address.to_string())
            .with_headers(
                section.headers.iter().map(|(name, value)| (name.clone(), value.0.clone())).collect(),
            )
            .with_timeout(timeout)
            .build(),
    };
    build_result.map_err(|error| error.to_string())
}

/// Builds the dialer for the collector, with TLS if its URL is `https://`.
fn build_dialer(address: &Uri, ca: Option<PathBuf>, timeout: Duration) -> Result<HttpDialer, String> {
    let tls_files = TlsFiles { ca, ..TlsFiles::default() };
    let is_encrypted = address.scheme_str() == Some("https");
    let client_tls =
        is_encrypted.then(|| ClientTls::read(tls_files)).transpose().map_err(|error| error.to_string())?;
    Ok(HttpDialer::new(client_tls, timeout))
}

#[cfg(test)]
mod tests {
    use meridian_tls::{
        CertificateAuthority, CertificateSubject, ListenerAudience, ServerTls, ValidityPeriod,
    };
    use opentelemetry_sdk::trace::SpanExporter as _;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// The first bytes that a TLS collector receives, or `None` if the handshake fails.
    async fn first_bytes_received(protocol: OtlpProtocol, trusts_server_ca: bool) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let one_hour_validity = || ValidityPeriod::from_now_for(Duration::from_secs(3600));
        let [(server_files, ca_path), (_, other_ca)] = ["own", "other"].map(|name| {
            let authority = CertificateAuthority::new("test", one_hour_validity()).unwrap();
            let subject = CertificateSubject::Server(vec!["127.0.0.1".to_owned()]);
            let ca_path = dir.path().join(name).with_extension("ca");
            std::fs::write(&ca_path, authority.certificate_and_key().certificate_pem).unwrap();
            (
                authority.issue(&subject, one_hour_validity()).unwrap().write(dir.path(), name).unwrap(),
                ca_path,
            )
        });
        let ca_path = Some(if trusts_server_ca { ca_path } else { other_ca });
        let server = ServerTls::read(ListenerAudience::Clients, server_files, false).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Some(format!("https://{}", listener.local_addr().unwrap()));
        let section = TelemetrySection { endpoint, protocol, ..TelemetrySection::default() };
        let exporter = build_exporter(&section, &section.collector_url().unwrap(), ca_path).unwrap();
        tokio::spawn(async move { exporter.export(Vec::new()).await });
        let (stream, peer_address) = listener.accept().await.unwrap();
        let mut stream = server.accept(stream, peer_address).await.ok()?;
        let mut request_prefix = [0; 14];
        stream.read_exact(&mut request_prefix).await.ok()?;
        Some(String::from_utf8_lossy(&request_prefix).into_owned())
    }

    #[tokio::test]
    async fn exports_over_tls_only_to_trusted_collector() {
        for protocol in [OtlpProtocol::Grpc, OtlpProtocol::Http] {
            assert_eq!(first_bytes_received(protocol, true).await.as_deref(), Some("PRI * HTTP/2.0"));
            assert_eq!(first_bytes_received(protocol, false).await, None);
        }
    }
}
