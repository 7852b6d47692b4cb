//! A connection to one broker, with optional TLS and SASL, that sends one request at a time. Its errors name the likely
//! misconfiguration.

use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, RequestHeader, ResponseHeader, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use kafka_protocol::protocol::{Decodable as _, Encodable as _, HeaderVersion as _, Request, StrBytes};
use meridian_tls::{MaybeTlsStream, ServerIdentity, TlsError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use uuid::Uuid;

use super::scram::{self, ScramExchange};
use crate::ImportError;
use crate::settings::{BrokerAddress, KafkaSettings, SaslCredentials, SaslMechanism};

/// Timeout for each of the TCP connect, the TLS handshake and the first request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Size limit of a connection's first response, which may come from a server that is not Kafka.
const MAX_FIRST_RESPONSE_BYTES: usize = 64 * 1024;
const MAX_RESPONSE_BYTES: usize = 1024 * 1024 * 1024;

pub(super) struct Connection {
    address: BrokerAddress,
    stream: MaybeTlsStream<TcpStream>,
    client_id: StrBytes,
    /// The versions that the broker supports, by API key. Empty before its first response.
    api_versions: HashMap<i16, RangeInclusive<i16>>,
    correlation_id: i32,
}

impl Connection {
    pub async fn open(address: &BrokerAddress, settings: &KafkaSettings) -> Result<Self, ImportError> {
        let stream = dial(address, settings).await?;
        let client_id = settings.client_id.clone().into();
        let mut connection = Self {
            address: address.clone(),
            stream,
            client_id,
            api_versions: HashMap::new(),
            correlation_id: 0,
        };
        connection.fetch_api_versions().await?;
        if let Some(credentials) = &settings.credentials {
            connection.authenticate(credentials).await?;
        }
        Ok(connection)
    }

    /// Returns the highest of `versions` that the broker supports.
    pub fn negotiate_version<R: Request>(&self, versions: RangeInclusive<i16>) -> Result<i16, ImportError> {
        let supported_versions = self.api_versions.get(&R::KEY);
        versions
            .rev()
            .find(|version| supported_versions.is_some_and(|range| range.contains(version)))
            .ok_or_else(|| {
                let name = ApiKey::try_from(R::KEY).map(|key| format!("{key:?}")).unwrap_or_default();
                ImportError::Rejected(format!(
                    "{} does not support a compatible version of the {name} request: specify a broker (not a \
                 controller) that runs Kafka 1.1 or later",
                    self.address
                ))
            })
    }

    pub async fn call<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, ImportError> {
        let response = timeout(REQUEST_TIMEOUT, self.send_and_receive(request, version)).await;
        let response = response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        response.map_err(|error| {
            ImportError::Unreachable(format!("{}: {}", self.address, describe_io_error(&error)))
        })
    }

    async fn send_and_receive<R: Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some(self.client_id.clone()));
        let mut frame = BytesMut::zeroed(4);
        header.encode(&mut frame, R::header_version(version)).map_err(invalid_response_error)?;
        request.encode(&mut frame, version).map_err(invalid_response_error)?;
        let frame_len = u32::try_from(frame.len() - 4).map_err(invalid_response_error)?;
        (&mut frame[..]).put_u32(frame_len);
        self.stream.write_all(&frame).await?;
        self.stream.flush().await?;

        let is_first_response = self.api_versions.is_empty();
        let frame_len = self.stream.read_u32().await?;
        if frame_len as usize > if is_first_response { MAX_FIRST_RESPONSE_BYTES } else { MAX_RESPONSE_BYTES }
        {
            let is_tls_alert = frame_len >> 16 == 0x1503;
            return Err(if is_tls_alert {
                io::ErrorKind::Unsupported.into()
            } else {
                invalid_response_error("invalid response length")
            });
        }
        let mut response = vec![0; frame_len as usize];
        self.stream.read_exact(&mut response).await?;
        // Reject an implausible list length before decoding, because the decoder preallocates that many entries and
        // the peer may not be Kafka.
        if is_first_response && response.get(6..8) != Some(&[0, 0]) {
            return Err(invalid_response_error("invalid ApiVersions response"));
        }
        let mut response = Bytes::from(response);
        let header = ResponseHeader::decode(&mut response, R::Response::header_version(version));
        if header.map_err(invalid_response_error)?.correlation_id != self.correlation_id {
            return Err(invalid_response_error("unexpected correlation ID"));
        }
        R::Response::decode(&mut response, version).map_err(invalid_response_error)
    }

    async fn fetch_api_versions(&mut self) -> Result<(), ImportError> {
        let response =
            timeout(HANDSHAKE_TIMEOUT, self.send_and_receive(&ApiVersionsRequest::default(), 0)).await;
        let address = &self.address;
        match response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(response) => {
                let supported_versions =
                    response.api_keys.iter().map(|api| (api.api_key, api.min_version..=api.max_version));
                self.api_versions = supported_versions.collect();
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                Err(ImportError::InvalidInput(format!(
                    "{address} requires TLS: set security.protocol=SSL or SASL_SSL in the --command-config file"
                )))
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Err(ImportError::InvalidInput(
                format!("{address} is not a Kafka broker; specify a broker's listener, usually on port 9092"),
            )),
            Err(error) => Err(ImportError::Unreachable(format!(
                "connected to {address}, but {}. Check that the server is a Kafka broker, and whether it \
                 requires {}",
                describe_io_error(&error),
                if self.stream.is_encrypted() { "a client certificate" } else { "TLS (security.protocol)" }
            ))),
        }
    }

    async fn authenticate(&mut self, credentials: &SaslCredentials) -> Result<(), ImportError> {
        let name = credentials.mechanism.name();
        let request = SaslHandshakeRequest::default().with_mechanism(name.into());
        let response = self.call(&request, self.negotiate_version::<SaslHandshakeRequest>(1..=1)?).await?;
        let address = self.address.clone();
        if response.error_code != 0 {
            let mechanisms: Vec<&str> = response.mechanisms.iter().map(StrBytes::as_str).collect();
            return Err(ImportError::InvalidInput(match ResponseError::try_from_code(response.error_code) {
                Some(ResponseError::UnsupportedSaslMechanism) if !mechanisms.is_empty() => {
                    format!(
                        "{address} does not support {name}: set sasl.mechanism to {}",
                        mechanisms.join(" or ")
                    )
                }
                _ => format!("{address} does not use SASL: set security.protocol to PLAINTEXT or SSL"),
            }));
        }
        if credentials.mechanism == SaslMechanism::Plain {
            return self
                .sasl_step(credentials, format!("\0{}\0{}", credentials.user, credentials.password))
                .await
                .map(drop);
        }
        let verification_error = || {
            ImportError::Rejected(format!(
                "cannot trust broker {address}: during {name} authentication, it did not prove that it \
                 knows the password"
            ))
        };
        let nonce = Uuid::new_v4().simple().to_string();
        let scram = ScramExchange::new(credentials, &nonce);
        let (client_final, expected_signature) = scram
            .client_final_message(&self.sasl_step(credentials, scram.client_first_message()).await?)
            .ok_or_else(verification_error)?;
        if scram::verify_server_signature(
            &self.sasl_step(credentials, client_final).await?,
            &expected_signature,
        ) {
            Ok(())
        } else {
            Err(verification_error())
        }
    }

    /// Sends one SASL message and returns the broker's reply.
    async fn sasl_step(
        &mut self,
        credentials: &SaslCredentials,
        message: String,
    ) -> Result<String, ImportError> {
        let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
        let response = self.call(&request, self.negotiate_version::<SaslAuthenticateRequest>(0..=2)?).await?;
        if response.error_code == 0 {
            return Ok(String::from_utf8_lossy(&response.auth_bytes).into_owned());
        }
        // Omit the broker's message, because some brokers echo the credentials.
        Err(ImportError::Rejected(format!(
            "{} rejected the credentials of user {} ({}): correct the username or password in the \
             --command-config file",
            self.address,
            credentials.user,
            credentials.mechanism.name()
        )))
    }
}

async fn dial(
    address: &BrokerAddress,
    settings: &KafkaSettings,
) -> Result<MaybeTlsStream<TcpStream>, ImportError> {
    let connect_result =
        timeout(HANDSHAKE_TIMEOUT, TcpStream::connect((address.host.as_str(), address.port))).await;
    let stream = connect_result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let stream = stream.and_then(|stream| stream.set_nodelay(true).map(|()| stream)).map_err(|error| {
        ImportError::Unreachable(match error.kind() {
            io::ErrorKind::ConnectionRefused => format!("cannot connect to {address}: connection refused"),
            _ => format!("cannot reach {address}: {}", describe_io_error(&error)),
        })
    })?;
    let Some(tls) = &settings.tls else { return Ok(MaybeTlsStream::plain(stream)) };
    let broker_identity = ServerIdentity::Host(address.host.clone());
    let plaintext_hint = "set security.protocol to PLAINTEXT or SASL_PLAINTEXT";
    match timeout(HANDSHAKE_TIMEOUT, Box::pin(tls.connect(stream, &broker_identity))).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(TlsError::PlaintextResponse)) => {
            Err(ImportError::InvalidInput(format!("{address} does not use TLS: {plaintext_hint}")))
        }
        // Treat these errors as transient, because a broker that is stopping causes them. A plaintext broker causes
        // the same errors, so the message mentions that possibility.
        Err(_) | Ok(Err(TlsError::ConnectionClosed | TlsError::Other(_))) => {
            Err(ImportError::Unreachable(format!(
                "the TLS handshake with {address} failed; if the broker does not use TLS, {plaintext_hint}"
            )))
        }
        Ok(Err(error @ TlsError::UnknownAuthority { .. })) => Err(ImportError::Rejected(format!(
            "{address}: {error}. Set ssl.truststore.location to a PEM file with the CA certificates"
        ))),
        Ok(Err(error)) => Err(ImportError::Rejected(format!("{address}: {error}"))),
    }
}

fn invalid_response_error(reason: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("invalid Kafka response ({reason})"))
}

fn describe_io_error(error: &io::Error) -> String {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof};
    match error.kind() {
        TimedOut => "the connection timed out".to_owned(),
        UnexpectedEof | ConnectionReset | BrokenPipe => "the server closed the connection".to_owned(),
        _ => error.to_string(),
    }
}
