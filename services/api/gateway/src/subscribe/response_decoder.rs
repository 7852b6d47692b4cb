//! Decodes subscription responses for readers inside the node, such as work queues and searches.

use bytes::{Buf as _, Bytes};
use meridian_wire::{ApiError, GRPC_PREFIX_BYTES, Reason, decode_message, v1};

/// Decodes gRPC-framed messages without copying.
///
/// # Errors
/// Fails if a message is truncated or invalid.
pub fn decode_messages(mut framed: Bytes) -> Result<Vec<v1::SubscribeResponse>, ApiError> {
    let mut messages = Vec::new();
    while framed.len() >= GRPC_PREFIX_BYTES {
        // Skip the compression flag. Messages within a node are never compressed.
        framed.advance(1);
        let len = framed.get_u32() as usize;
        if len > framed.len() {
            return Err(ApiError::new(
                Reason::Internal,
                "internal error: a subscription within the node returned a truncated response",
            ));
        }
        messages.push(decode_message(framed.split_to(len))?);
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use v1::subscribe_response::Response as ResponseKind;

    use super::*;

    #[test]
    fn framed_messages_round_trip() {
        let mark_response = |cursor: &'static [u8]| v1::SubscribeResponse {
            response: Some(ResponseKind::Mark(v1::Mark { cursor: cursor.into(), ..v1::Mark::default() })),
        };
        let mut grpc_frames = Vec::new();
        for cursor in [&b"one"[..], b"", b"three"] {
            meridian_wire::append_grpc_frame(&mark_response(cursor), &mut grpc_frames);
        }
        let grpc_frames = Bytes::from(grpc_frames);
        assert_eq!(
            decode_messages(grpc_frames.clone()).unwrap(),
            [mark_response(b"one"), mark_response(b""), mark_response(b"three")]
        );
        assert!(decode_messages(grpc_frames.slice(..grpc_frames.len() - 1)).is_err());
        assert_eq!(decode_messages(Bytes::new()).unwrap(), []);
    }
}
