//! Decides how to handle each frame from a client.
//!
//! ApiVersions and SASL requests are answered here, because they precede authentication. All other requests go to a
//! handler.

use bytes::{Buf as _, BufMut as _, BytesMut, TryGetError};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ApiKey, RequestHeader, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
    SaslHandshakeResponse,
};
use kafka_protocol::protocol::{Decodable as _, StrBytes};
use meridian_wire::{ApiError, Reason};
use tokio::sync::OwnedSemaphorePermit;

use super::door::Door;
use super::frames::Frame;
use super::sasl::{Handshake, Heard, MECHANISMS};
use super::scram;
use super::trouble::Trouble;
use crate::bus::{Bus, Caller};
use crate::dispatch::Request;
use crate::session::Session;
use crate::versions;

/// The action to take for a frame.
pub(super) enum Step<C: Caller> {
    /// Send this response.
    Answer(BytesMut),
    /// Send this response, then stop reading from the client.
    Refuse(BytesMut),
    /// Pass the request to a handler.
    Ask {
        session: Session<C>,
        request: Request,
        /// The frame's memory permit.
        room: Option<OwnedSemaphorePermit>,
    },
}

impl<C: Caller> Step<C> {
    /// Whether later requests may start before this one is answered.
    ///
    /// Clients pipeline Produce requests, and a Fetch waits for events. Any other request may be a prerequisite of the
    /// next one, as with consecutive commits.
    pub fn lets_others_start(&self) -> bool {
        match self {
            Self::Answer(_) | Self::Refuse(_) => true,
            Self::Ask { request, .. } => matches!(request.key, ApiKey::Produce | ApiKey::Fetch),
        }
    }
}

/// Decides how to handle the next frame of a connection.
///
/// # Errors
/// If the frame is rejected and no response can carry the error.
pub(super) fn step<B: Bus>(
    frame: Frame,
    handshake: &mut Handshake,
    door: &Door<B>,
) -> Result<Step<B::Caller>, Trouble> {
    let Frame { mut bytes, room } = frame;
    if handshake.awaits_bare_token() {
        let token = authenticate(&bytes, handshake, door)?;
        let mut answer = BytesMut::new();
        // The cast is safe: the token is about as long as the client's, which fitted in a frame.
        answer.put_u32(token.len() as u32);
        answer.put_slice(token.as_bytes());
        return Ok(Step::Answer(answer));
    }
    let (key, version, correlation_id) = numbers(&bytes).map_err(|_| Trouble::NoRequest)?;
    let Some(key) = versions::find(key, version) else {
        if key != ApiKey::ApiVersions as i16 {
            return Err(Trouble::NotOffered { key, version });
        }
        // Every client can read version 0 of this response, and retries with a version listed in it (KIP-511).
        let request = Request { key: ApiKey::ApiVersions, version: 0, correlation_id, body: bytes };
        let refusal = versions::offered().with_error_code(ResponseError::UnsupportedVersion.code());
        return Ok(Step::Answer(request.framed(&refusal)?));
    };
    let header = RequestHeader::decode(&mut bytes, key.request_header_version(version));
    let client_id = header.map_err(|_| Trouble::NoRequest)?.client_id;
    let mut request = Request { key, version, correlation_id, body: bytes };
    match key {
        ApiKey::ApiVersions => Ok(Step::Answer(request.framed(&versions::offered())?)),
        ApiKey::SaslHandshake => {
            let asked: SaslHandshakeRequest = request.read()?;
            let mechanisms = MECHANISMS.map(StrBytes::from_static_str).to_vec();
            let response = SaslHandshakeResponse::default().with_mechanisms(mechanisms);
            if handshake.choose(&asked.mechanism, version) {
                return Ok(Step::Answer(request.framed(&response)?));
            }
            let response = response.with_error_code(ResponseError::UnsupportedSaslMechanism.code());
            Ok(Step::Refuse(request.framed(&response)?))
        }
        ApiKey::SaslAuthenticate => {
            let asked: SaslAuthenticateRequest = request.read()?;
            let response = SaslAuthenticateResponse::default();
            let why = match authenticate(&asked.auth_bytes, handshake, door) {
                Ok(token) => {
                    let response = response.with_error_message(None).with_auth_bytes(token.into());
                    return Ok(Step::Answer(request.framed(&response)?));
                }
                Err(refused) => refused.message,
            };
            let response = response.with_error_code(ResponseError::SaslAuthenticationFailed.code());
            let response = response.with_error_message(Some(StrBytes::from_string(why)));
            Ok(Step::Refuse(request.framed(&response)?))
        }
        _ => Ok(Step::Ask { session: door.session(client_id)?, request, room }),
    }
}

/// Processes a client's SASL token and returns the server's token, which may be empty. The client's last token
/// completes authentication.
fn authenticate<B: Bus>(token: &[u8], handshake: &mut Handshake, door: &Door<B>) -> Result<String, ApiError> {
    match handshake.hear(token).map_err(|why| ApiError::new(Reason::Unauthenticated, why))? {
        Heard::Key(key) => door.let_in(key).map(|()| String::new()),
        Heard::Challenge(challenge) => Ok(challenge),
        Heard::Proof(proof) => door.let_in_by(&proof).map(|signature| scram::last_word(&signature)),
    }
}

/// Reads the API key, version and correlation id at the start of every request.
fn numbers(mut bytes: &[u8]) -> Result<(i16, i16, i32), TryGetError> {
    Ok((bytes.try_get_i16()?, bytes.try_get_i16()?, bytes.try_get_i32()?))
}
