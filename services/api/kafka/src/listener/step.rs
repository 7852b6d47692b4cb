//! What is done about a frame. Flows in: a client's bytes. Flows out: a request for a handler, or an answer: who the client is and which versions
//! there are is answered here, for that comes before anybody is let in.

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

/// See the module.
pub(super) enum Step<C: Caller> {
    /// It is answered already.
    Answer(BytesMut),
    /// The same, and the client is heard no more.
    Refuse(BytesMut),
    /// A handler is to answer it.
    Ask {
        /// Its place.
        session: Session<C>,
        /// What is asked.
        request: Request,
        /// See [`Frame::room`].
        room: Option<OwnedSemaphorePermit>,
    },
}

impl<C: Caller> Step<C> {
    /// Whether requests that come later need not wait until this one is answered. Clients send events without waiting, and a fetch waits for
    /// events itself. Anything else may be what the next request builds on, as a commit on the one before it.
    pub fn lets_others_start(&self) -> bool {
        match self {
            Self::Answer(_) | Self::Refuse(_) => true,
            Self::Ask { request, .. } => matches!(request.key, ApiKey::Produce | ApiKey::Fetch),
        }
    }
}

/// Decides about the next frame of a connection.
///
/// # Errors
/// There is no way to tell the client what is wrong with it.
pub(super) fn step<B: Bus>(
    frame: Frame,
    handshake: &mut Handshake,
    door: &Door<B>,
) -> Result<Step<B::Caller>, Trouble> {
    let Frame { mut bytes, room } = frame;
    if handshake.awaits_bare_token() {
        let token = authenticate(&bytes, handshake, door)?;
        let mut answer = BytesMut::new();
        // About as long as the client's token, which came in a frame.
        answer.put_u32(token.len() as u32);
        answer.put_slice(token.as_bytes());
        return Ok(Step::Answer(answer));
    }
    let (key, version, correlation_id) = numbers(&bytes).map_err(|_| Trouble::NoRequest)?;
    let Some(key) = versions::find(key, version) else {
        if key != ApiKey::ApiVersions as i16 {
            return Err(Trouble::NotOffered { key, version });
        }
        // Every client reads version 0 of this answer, and asks again in a version that it finds there (KIP-511).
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

/// Takes a token of SASL, and gives the node's, which may be empty. The client is in after its last one.
fn authenticate<B: Bus>(token: &[u8], handshake: &mut Handshake, door: &Door<B>) -> Result<String, ApiError> {
    match handshake.hear(token).map_err(|why| ApiError::new(Reason::Unauthenticated, why))? {
        Heard::Key(key) => door.let_in(key).map(|()| String::new()),
        Heard::Challenge(challenge) => Ok(challenge),
        Heard::Proof(proof) => door.let_in_by(&proof).map(|signature| scram::last_word(&signature)),
    }
}

/// What every request begins with: its key, its version and the number that its answer repeats.
fn numbers(mut bytes: &[u8]) -> Result<(i16, i16, i32), TryGetError> {
    Ok((bytes.try_get_i16()?, bytes.try_get_i16()?, bytes.try_get_i32()?))
}
