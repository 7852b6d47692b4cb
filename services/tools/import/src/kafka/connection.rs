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
use meridian_tls::{MaybeTlsStream, TlsError, Whom};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use uuid::Uuid;

use super::scram::{self, Scram};
use crate::ImportError;
use crate::settings::{Address, Login, Mechanism, Settings};

/// The timeout for each step up to the first response.
const GREETED_WITHIN: Duration = Duration::from_secs(5);
const ANSWERED_WITHIN: Duration = Duration::from_secs(30);
/// The size limit of the first response. Later ones are limited by `MAX_RESPONSE_BYTES`.
const GREETING_BYTES: usize = 64 * 1024;
const ANSWER_BYTES: usize = 1024 * 1024 * 1024;

pub(super) struct Connection {
    address: Address,
    stream: MaybeTlsStream<TcpStream>,
    client_id: StrBytes,
    /// The versions that the broker supports, by API key. Empty before its first response.
    offered: HashMap<i16, RangeInclusive<i16>>,
    asked: i32,
}

impl Connection {
    pub async fn open(address: &Address, settings: &Settings) -> Result<Self, ImportError> {
        let stream = dial(address, settings).await?;
        let client_id = settings.client_id.clone().into();
        let mut connection =
            Self { address: address.clone(), stream, client_id, offered: HashMap::new(), asked: 0 };
        connection.greet().await?;
        if let Some(login) = &settings.login {
            connection.sign_in(login).await?;
        }
        Ok(connection)
    }

    /// Returns the highest of `versions` that the broker supports.
    pub fn version<R: Request>(&self, spoken: RangeInclusive<i16>) -> Result<i16, ImportError> {
        let offered = self.offered.get(&R::KEY);
        spoken.rev().find(|version| offered.is_some_and(|all| all.contains(version))).ok_or_else(|| {
            let name = ApiKey::try_from(R::KEY).map(|key| format!("{key:?}")).unwrap_or_default();
            ImportError::Refused(format!(
                "{} does not support a compatible version of the {name} request: specify a broker (not a \
                 controller) that runs Kafka 1.1 or later",
                self.address
            ))
        })
    }

    pub async fn ask<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, ImportError> {
        let answer = timeout(ANSWERED_WITHIN, self.exchange(request, version)).await;
        let answer = answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        answer.map_err(|error| ImportError::Unreachable(format!("{}: {}", self.address, plainly(&error))))
    }

    async fn exchange<R: Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        self.asked = self.asked.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.asked)
            .with_client_id(Some(self.client_id.clone()));
        let mut frame = BytesMut::zeroed(4);
        header.encode(&mut frame, R::header_version(version)).map_err(garbled)?;
        request.encode(&mut frame, version).map_err(garbled)?;
        let length = u32::try_from(frame.len() - 4).map_err(garbled)?;
        (&mut frame[..]).put_u32(length);
        self.stream.write_all(&frame).await?;
        self.stream.flush().await?;

        let is_first = self.offered.is_empty();
        let length = self.stream.read_u32().await?;
        if length as usize > if is_first { GREETING_BYTES } else { ANSWER_BYTES } {
            let is_alert = length >> 16 == 0x1503;
            return Err(if is_alert {
                io::ErrorKind::Unsupported.into()
            } else {
                garbled("invalid response length")
            });
        }
        let mut answer = vec![0; length as usize];
        self.stream.read_exact(&mut answer).await?;
        // The decoder preallocates as many entries as a list claims, and the peer may not be Kafka.
        if is_first && answer.get(6..8) != Some(&[0, 0]) {
            return Err(garbled("invalid ApiVersions response"));
        }
        let mut answer = Bytes::from(answer);
        let header = ResponseHeader::decode(&mut answer, R::Response::header_version(version));
        if header.map_err(garbled)?.correlation_id != self.asked {
            return Err(garbled("unexpected correlation ID"));
        }
        R::Response::decode(&mut answer, version).map_err(garbled)
    }

    async fn greet(&mut self) -> Result<(), ImportError> {
        let answer = timeout(GREETED_WITHIN, self.exchange(&ApiVersionsRequest::default(), 0)).await;
        let address = &self.address;
        match answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(answer) => {
                let offered = answer.api_keys.iter().map(|of| (of.api_key, of.min_version..=of.max_version));
                self.offered = offered.collect();
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(ImportError::Input(format!(
                "{address} requires TLS: set security.protocol=SSL or SASL_SSL in the --command-config file"
            ))),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Err(ImportError::Input(format!(
                "{address} is not a Kafka broker; specify a broker's listener, usually on port 9092"
            ))),
            Err(error) => Err(ImportError::Unreachable(format!(
                "connected to {address}, but {}. Check that the server is a Kafka broker, and whether it \
                 requires {}",
                plainly(&error),
                if self.stream.is_encrypted() { "a client certificate" } else { "TLS (security.protocol)" }
            ))),
        }
    }

    async fn sign_in(&mut self, login: &Login) -> Result<(), ImportError> {
        let name = login.mechanism.name();
        let request = SaslHandshakeRequest::default().with_mechanism(name.into());
        let answer = self.ask(&request, self.version::<SaslHandshakeRequest>(1..=1)?).await?;
        let address = self.address.clone();
        if answer.error_code != 0 {
            let taken: Vec<&str> = answer.mechanisms.iter().map(StrBytes::as_str).collect();
            return Err(ImportError::Input(match ResponseError::try_from_code(answer.error_code) {
                Some(ResponseError::UnsupportedSaslMechanism) if !taken.is_empty() => {
                    format!("{address} does not support {name}: set sasl.mechanism to {}", taken.join(" or "))
                }
                _ => format!("{address} does not use SASL: set security.protocol to PLAINTEXT or SSL"),
            }));
        }
        if login.mechanism == Mechanism::Plain {
            return self.say(login, format!("\0{}\0{}", login.user, login.password)).await.map(drop);
        }
        let unproven = || {
            ImportError::Refused(format!(
                "{address} failed {name} server verification: the broker did not prove that it knows the password"
            ))
        };
        let nonce = Uuid::new_v4().simple().to_string();
        let scram = Scram::new(login, &nonce);
        let (second, expected) = scram.second(&self.say(login, scram.first()).await?).ok_or_else(unproven)?;
        if scram::is_proven(&self.say(login, second).await?, &expected) { Ok(()) } else { Err(unproven()) }
    }

    /// Sends one SASL message and returns the broker's reply.
    async fn say(&mut self, login: &Login, message: String) -> Result<String, ImportError> {
        let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
        let answer = self.ask(&request, self.version::<SaslAuthenticateRequest>(0..=2)?).await?;
        if answer.error_code == 0 {
            return Ok(String::from_utf8_lossy(&answer.auth_bytes).into_owned());
        }
        // Omit the broker's message, because some brokers echo the credentials.
        Err(ImportError::Refused(format!(
            "{} rejected the credentials of user {} ({}): correct the username or password in the \
             --command-config file",
            self.address,
            login.user,
            login.mechanism.name()
        )))
    }
}

async fn dial(address: &Address, settings: &Settings) -> Result<MaybeTlsStream<TcpStream>, ImportError> {
    let dialed = timeout(GREETED_WITHIN, TcpStream::connect((address.host.as_str(), address.port))).await;
    let stream = dialed.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let stream = stream.and_then(|stream| stream.set_nodelay(true).map(|()| stream)).map_err(|error| {
        ImportError::Unreachable(match error.kind() {
            io::ErrorKind::ConnectionRefused => format!("cannot connect to {address}: connection refused"),
            _ => format!("cannot reach {address}: {}", plainly(&error)),
        })
    })?;
    let Some(tls) = &settings.tls else { return Ok(MaybeTlsStream::plain(stream)) };
    let whom = Whom::Host(address.host.clone());
    let plain = "set security.protocol to PLAINTEXT or SASL_PLAINTEXT";
    match timeout(GREETED_WITHIN, Box::pin(tls.connect(stream, &whom))).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(TlsError::AnsweredPlain)) => {
            Err(ImportError::Input(format!("{address} does not use TLS: {plain}")))
        }
        // This also happens if a plaintext broker reads the handshake as a request, or if the broker is stopping.
        Err(_) | Ok(Err(TlsError::HungUp | TlsError::Other(_))) => Err(ImportError::Unreachable(format!(
            "the TLS handshake with {address} failed; if the broker does not use TLS, {plain}"
        ))),
        Ok(Err(error @ TlsError::UnknownAuthority { .. })) => Err(ImportError::Refused(format!(
            "{address}: {error}. Set ssl.truststore.location to a PEM file with the CA certificates"
        ))),
        Ok(Err(error)) => Err(ImportError::Refused(format!("{address}: {error}"))),
    }
}

fn garbled(why: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("invalid Kafka response ({why})"))
}

fn plainly(error: &io::Error) -> String {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof};
    match error.kind() {
        TimedOut => "the connection timed out".to_owned(),
        UnexpectedEof | ConnectionReset | BrokenPipe => "the server closed the connection".to_owned(),
        _ => error.to_string(),
    }
}
