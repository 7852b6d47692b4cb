//! Decides how the Kafka listener handles each request frame from a client.
//!
//! ApiVersions and SASL requests are answered here, because they precede authentication. All other requests go to a
//! handler.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut, TryGetError};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ApiKey, ApiVersionsRequest, RequestHeader, SaslAuthenticateRequest, SaslAuthenticateResponse,
    SaslHandshakeRequest, SaslHandshakeResponse,
};
use kafka_protocol::protocol::{Decodable as _, StrBytes};
use meridian_wire::{ApiError, Reason};
use tokio::sync::OwnedSemaphorePermit;

use super::auth::ConnectionAuth;
use super::error::ConnectionError;
use super::frames::RequestFrame;
use super::sasl::{SASL_MECHANISMS, SaslHandshake, SaslTokenOutcome};
use super::scram;
use crate::backend::{Backend, Caller};
use crate::dispatch::Request;
use crate::produce_request::MAX_WASTED_BUFFER_BYTES;
use crate::session::Session;
use crate::versions;

/// The action to take for a Kafka request frame.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every frame is dispatched, so a box would only add an allocation"
)]
pub(super) enum FrameAction<C: Caller> {
    /// Send this response.
    Respond(BytesMut),
    /// Send this response, then stop reading from the client.
    Reject(BytesMut),
    /// Pass the request to a handler.
    Dispatch {
        session: Session<C>,
        request: Request,
        /// The frame's memory permit.
        memory_permit: Option<OwnedSemaphorePermit>,
    },
}

impl<C: Caller> FrameAction<C> {
    /// Whether later requests may start before this one is answered.
    ///
    /// Produce allows this because clients pipeline such requests, and Fetch because it may wait a long time for
    /// events. Any other request may be a prerequisite of the next one, as with consecutive commits.
    pub fn allows_pipelining(&self) -> bool {
        match self {
            Self::Respond(_) | Self::Reject(_) => true,
            Self::Dispatch { request, .. } => matches!(request.api_key, ApiKey::Produce | ApiKey::Fetch),
        }
    }
}

/// Decides how to handle the next frame of a connection.
///
/// # Errors
/// If the frame is rejected and no response can carry the error.
pub(super) fn decide_frame_action<B: Backend>(
    frame: RequestFrame,
    handshake: &mut SaslHandshake,
    auth: &ConnectionAuth<B>,
) -> Result<FrameAction<B::Caller>, ConnectionError> {
    let RequestFrame { mut bytes, memory_permit } = frame;
    if handshake.awaits_headerless_token() {
        let server_token = authenticate(&bytes, handshake, auth)?;
        let mut token_frame = BytesMut::new();
        // The cast is safe: the token is about as long as the client's, which fitted in a frame.
        token_frame.put_u32(server_token.len() as u32);
        token_frame.put_slice(server_token.as_bytes());
        return Ok(FrameAction::Respond(token_frame));
    }
    let (key, version, correlation_id) =
        read_request_header_prefix(&bytes).map_err(|_| ConnectionError::MalformedRequest)?;
    let Some(key) = versions::find_supported_api(key, version) else {
        if key != ApiKey::ApiVersions as i16 {
            return Err(ConnectionError::UnsupportedApi { api_key: key, version });
        }
        // Reply with version 0 of ApiVersions, which every client can read. The client then retries with one of the
        // versions that the reply lists (KIP-511).
        let request = Request { api_key: ApiKey::ApiVersions, version: 0, correlation_id, body: bytes };
        let rejection = versions::api_versions().with_error_code(ResponseError::UnsupportedVersion.code());
        return Ok(FrameAction::Respond(request.encode_response(&rejection)?));
    };
    let frame_len = bytes.len();
    let header = RequestHeader::decode(&mut bytes, key.request_header_version(version));
    let client_id = header.map_err(|_| ConnectionError::MalformedRequest)?.client_id;
    // Copy the client id out of the frame, because a produced batch can take over the frame's buffer only if nothing
    // else refers to it.
    let client_id = client_id.map(|client_id| StrBytes::from_string(client_id.to_string()));
    if frame_len - bytes.len() > MAX_WASTED_BUFFER_BYTES {
        bytes = Bytes::copy_from_slice(&bytes);
    }
    let mut request = Request { api_key: key, version, correlation_id, body: bytes };
    match key {
        ApiKey::ApiVersions => {
            // The response does not depend on the body, so an invalid one is accepted.
            if let Ok(body) = request.decode::<ApiVersionsRequest>() {
                auth.set_software_name(&body.client_software_name);
            }
            Ok(FrameAction::Respond(request.encode_response(&versions::api_versions())?))
        }
        ApiKey::SaslHandshake => {
            let sasl_request: SaslHandshakeRequest = request.decode()?;
            let mechanisms = SASL_MECHANISMS.map(StrBytes::from_static_str).to_vec();
            let response = SaslHandshakeResponse::default().with_mechanisms(mechanisms);
            if handshake.select_mechanism(&sasl_request.mechanism, version) {
                return Ok(FrameAction::Respond(request.encode_response(&response)?));
            }
            let response = response.with_error_code(ResponseError::UnsupportedSaslMechanism.code());
            Ok(FrameAction::Reject(request.encode_response(&response)?))
        }
        ApiKey::SaslAuthenticate => {
            let sasl_request: SaslAuthenticateRequest = request.decode()?;
            let response = SaslAuthenticateResponse::default();
            let message = match authenticate(&sasl_request.auth_bytes, handshake, auth) {
                Ok(server_token) => {
                    let lifetime_ms = auth
                        .session_lifetime()?
                        .map_or(0, |time| time.as_millis().min(i32::MAX as u128) as i64);
                    let response = response.with_error_message(None).with_auth_bytes(server_token.into());
                    let response =
                        response.with_session_lifetime_ms(if version > 0 { lifetime_ms } else { 0 });
                    return Ok(FrameAction::Respond(request.encode_response(&response)?));
                }
                // Disconnect instead of returning a SASL error, because clients give up after a SASL error but retry
                // after a disconnect.
                Err(error) if error.reason == Reason::NotReady => return Err(error.into()),
                Err(error) => error.message,
            };
            let response = response.with_error_code(ResponseError::SaslAuthenticationFailed.code());
            let response = response.with_error_message(Some(StrBytes::from_string(message)));
            Ok(FrameAction::Reject(request.encode_response(&response)?))
        }
        _ => Ok(FrameAction::Dispatch { session: auth.session(client_id)?, request, memory_permit }),
    }
}

/// Processes a client's SASL token and returns the server's token, which may be empty. The client's last token
/// completes authentication.
fn authenticate<B: Backend>(
    token: &[u8],
    handshake: &mut SaslHandshake,
    auth: &ConnectionAuth<B>,
) -> Result<String, ApiError> {
    match handshake.handle_token(token).map_err(|reason| ApiError::new(Reason::Unauthenticated, reason))? {
        SaslTokenOutcome::ApiKey(key) => auth.authenticate_key(key).map(|()| String::new()),
        SaslTokenOutcome::Challenge(challenge) => Ok(challenge),
        SaslTokenOutcome::ScramProof(proof) => {
            auth.authenticate_scram(&proof).map(|signature| scram::server_final_message(&signature))
        }
    }
}

/// Reads the API key, version and correlation id at the start of every request.
fn read_request_header_prefix(mut bytes: &[u8]) -> Result<(i16, i16, i32), TryGetError> {
    Ok((bytes.try_get_i16()?, bytes.try_get_i16()?, bytes.try_get_i32()?))
}
