//! A protobuf codec that bounds memory use.
//!
//! An empty event takes two bytes on the wire but a hundred in memory, so the events of a Publish request are counted
//! before it is decoded.

use std::any::TypeId;
use std::marker::PhantomData;

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

use crate::v1::{LinkResponse, PublishRequest, ValidateChangesRequest, Word};
use crate::{ApiError, Reason};

/// Maximum number of events in a Publish request.
pub const MAX_PUBLISH_EVENTS: usize = 10_000;
/// Maximum total number of event headers in a Publish request.
pub const MAX_PUBLISH_HEADERS: usize = 100_000;
/// Maximum number of changes in a ValidateChanges request.
const MAX_VALIDATED_CHANGES: usize = 20_000;

/// Size of a gRPC message prefix: a flag byte and a four-byte length.
pub const GRPC_PREFIX_BYTES: usize = 5;

/// The largest HTTP/2 frame that nodes and clients accept from a node. It exceeds the default of 16 KiB so that a batch
/// or log chunk can be written in one system call.
pub const MAX_HTTP_FRAME_BYTES: u32 = 256 * 1024;

/// The codec buffer size for gRPC streams that carry log data between nodes. A large buffer is affordable, because
/// there are few such streams.
const LOG_STREAM_BUFFER_BYTES: usize = 128 * 1024;

/// Field number of `PublishRequest.events`.
const EVENTS_FIELD_NUMBER: u32 = 2;
/// Field number of `Event.headers`.
const HEADERS_FIELD_NUMBER: u32 = 3;
/// The field number of `IdempotentEvent.event`.
const IDEMPOTENT_EVENT_FIELD_NUMBER: u32 = 2;
/// Field number of `ValidateChangesRequest.changes`.
const CHANGES_FIELD_NUMBER: u32 = 1;

/// The codec of streaming calls.
#[derive(Clone, Debug)]
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for BoundedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        ProstCodec::<T, U>::raw_encoder(buffer_settings::<T>())
    }

    fn decoder(&mut self) -> BoundedDecoder<U> {
        BoundedDecoder(ProstCodec::<T, U>::raw_decoder(buffer_settings::<U>()))
    }
}

fn buffer_settings<M: 'static>() -> BufferSettings {
    let carries_log_chunks =
        [TypeId::of::<LinkResponse>(), TypeId::of::<Word>()].contains(&TypeId::of::<M>());
    if carries_log_chunks {
        BufferSettings::new(LOG_STREAM_BUFFER_BYTES, LOG_STREAM_BUFFER_BYTES)
    } else {
        BufferSettings::default()
    }
}

/// A decoder that checks the limits of a Publish request before decoding it.
#[derive(Debug)]
pub struct BoundedDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default + 'static> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // The check needs the whole message in one slice, which tonic's contiguous buffer provides.
        if bytes.chunk().len() == bytes.remaining() {
            check_limits::<U>(bytes.chunk())?;
        }
        self.0.decode(bytes)
    }
}

/// Checks that an encoded `M` can be decoded in bounded memory.
pub(crate) fn check_limits<M: 'static>(message: &[u8]) -> Result<(), ApiError> {
    if TypeId::of::<M>() == TypeId::of::<PublishRequest>() {
        count_events_and_headers(message)?;
    }
    if TypeId::of::<M>() == TypeId::of::<ValidateChangesRequest>() {
        check_change_count(message)?;
    }
    Ok(())
}

fn check_change_count(message: &[u8]) -> Result<(), ApiError> {
    let mut count = 0;
    let is_within_limit = for_each_protobuf_field(message, CHANGES_FIELD_NUMBER, |_| {
        count += 1;
        count <= MAX_VALIDATED_CHANGES
    });
    if is_within_limit != Some(false) {
        return Ok(());
    }
    let message = format!("a dry run can have at most {MAX_VALIDATED_CHANGES} changes; send fewer at once");
    Err(ApiError::new(Reason::InvalidArgument, message).with("limit", MAX_VALIDATED_CHANGES))
}

/// Decodes a complete message.
///
/// # Errors
/// INVALID_ARGUMENT if the bytes are not a valid `T`.
pub fn decode_message<T: Message + Default>(message: Bytes) -> Result<T, ApiError> {
    T::decode(message).map_err(|error| {
        ApiError::new(Reason::InvalidArgument, format!("cannot decode the message: {error}"))
    })
}

/// Encodes a message with its gRPC prefix into an exactly sized buffer.
pub fn encode_grpc_frame(message: &impl Message) -> Bytes {
    let mut bytes = Vec::with_capacity(GRPC_PREFIX_BYTES + message.encoded_len());
    append_grpc_frame(message, &mut bytes);
    bytes.into()
}

/// Appends a message with its gRPC prefix to `bytes`.
pub fn append_grpc_frame(message: &impl Message, bytes: &mut Vec<u8>) {
    let prefix_start = bytes.len();
    bytes.put_bytes(0, GRPC_PREFIX_BYTES);
    // Encoding cannot fail, because a `Vec` grows as needed.
    let _ = message.encode(bytes);
    let message_len = bytes.len() - prefix_start - GRPC_PREFIX_BYTES;
    bytes[prefix_start + 1..prefix_start + GRPC_PREFIX_BYTES]
        .copy_from_slice(&u32::try_from(message_len).unwrap_or(u32::MAX).to_be_bytes());
}

/// Encodes the start of a gRPC frame: `message`, then the header of a final `bytes` field with this `tag` and `len`.
/// The caller sends that field's payload separately, to avoid copying it. `message` must leave the field empty.
pub fn encode_grpc_frame_head(message: &impl Message, tag: u32, len: usize) -> Bytes {
    // A tag takes at most 5 bytes, and a length at most 10.
    let max_field_header_bytes = 5 + 10;
    let mut bytes = Vec::with_capacity(GRPC_PREFIX_BYTES + message.encoded_len() + max_field_header_bytes);
    bytes.put_bytes(0, GRPC_PREFIX_BYTES);
    let _ = message.encode(&mut bytes);
    encode_key(tag, WireType::LengthDelimited, &mut bytes);
    encode_varint(len as u64, &mut bytes);
    let total_len = u32::try_from(bytes.len() - GRPC_PREFIX_BYTES + len).unwrap_or(u32::MAX);
    bytes[1..GRPC_PREFIX_BYTES].copy_from_slice(&total_len.to_be_bytes());
    bytes.into()
}

/// The numbers of events and headers in a Publish request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublishCounts {
    pub event_count: usize,
    /// The total number of headers across all events.
    pub header_count: usize,
}

/// Counts the events and headers of an encoded Publish request. Invalid protobuf is left for the decoder to reject.
///
/// # Errors
/// INVALID_ARGUMENT if either count exceeds its limit.
pub fn count_events_and_headers(message: &[u8]) -> Result<PublishCounts, ApiError> {
    count_wrapped_events_and_headers(message, None)
}

/// Like [`count_events_and_headers`], for a PublishOnce request.
///
/// # Errors
/// INVALID_ARGUMENT if either count exceeds its limit.
pub fn count_idempotent_events_and_headers(message: &[u8]) -> Result<PublishCounts, ApiError> {
    count_wrapped_events_and_headers(message, Some(IDEMPOTENT_EVENT_FIELD_NUMBER))
}

/// `event_field` is the field that holds the event, if each is wrapped in another message.
fn count_wrapped_events_and_headers(
    message: &[u8],
    event_field: Option<u32>,
) -> Result<PublishCounts, ApiError> {
    let (mut event_count, mut header_count) = (0, 0);
    let events_scan_result = for_each_protobuf_field(message, EVENTS_FIELD_NUMBER, |event| {
        event_count += 1;
        let mut count_headers = |event: &[u8]| {
            for_each_protobuf_field(event, HEADERS_FIELD_NUMBER, |_| {
                header_count += 1;
                header_count <= MAX_PUBLISH_HEADERS
            })
        };
        let headers_scan_result = match event_field {
            Some(field) => for_each_protobuf_field(event, field, |event| count_headers(event) != Some(false)),
            None => count_headers(event),
        };
        headers_scan_result.is_none_or(|completed| completed) && event_count <= MAX_PUBLISH_EVENTS
    });
    if events_scan_result != Some(false) {
        return Ok(PublishCounts { event_count, header_count });
    }
    let (kind, limit) = if event_count > MAX_PUBLISH_EVENTS {
        ("events", MAX_PUBLISH_EVENTS)
    } else {
        ("headers in total", MAX_PUBLISH_HEADERS)
    };
    let message = format!(
        "a publish request can contain at most {limit} {kind}; send several smaller requests, or send the \
     events as encoded record batches"
    );
    Err(ApiError::new(Reason::InvalidArgument, message).with("limit", limit))
}

/// Calls `visit` for each length-delimited field with `target_tag`. Returns `Some(false)` if `visit` stopped the
/// iteration, or `None` if the protobuf is invalid.
fn for_each_protobuf_field(
    mut message: &[u8],
    target_tag: u32,
    mut visit: impl FnMut(&[u8]) -> bool,
) -> Option<bool> {
    while message.has_remaining() {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        if tag == target_tag && wire_type == WireType::LengthDelimited {
            let len = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            let field_bytes = message.get(..len)?;
            if !visit(field_bytes) {
                return Some(false);
            }
            message.advance(len);
        } else {
            skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        }
    }
    Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    fn encode_publish_request(events: usize, headers: usize) -> Vec<u8> {
        let event = v1::Event { headers: vec![v1::Header::default(); headers], ..v1::Event::default() };
        let stream = Some(v1::StreamRef { tenant: "default".into(), stream: "s".into() });
        PublishRequest { stream, events: vec![event; events], deadline_ms: 7, ..PublishRequest::default() }
            .encode_to_vec()
    }

    #[test]
    fn counts_events_and_headers_in_publish_request_and_enforces_limits() {
        for (events, headers) in [(0, 0), (1, 1), (MAX_PUBLISH_EVENTS, 10), (100, MAX_PUBLISH_HEADERS / 100)]
        {
            let counts = PublishCounts { event_count: events, header_count: events * headers };
            assert_eq!(
                count_events_and_headers(&encode_publish_request(events, headers)),
                Ok(counts),
                "{events} × {headers}"
            );
        }
        for (events, headers) in
            [(MAX_PUBLISH_EVENTS + 1, 0), (1, MAX_PUBLISH_HEADERS + 1), (101, MAX_PUBLISH_HEADERS / 100)]
        {
            let error = count_events_and_headers(&encode_publish_request(events, headers)).unwrap_err();
            assert_eq!(error.reason, Reason::InvalidArgument, "{events} × {headers}");
        }
    }

    #[test]
    fn leaves_invalid_protobuf_to_decoder() {
        let valid_request = encode_publish_request(3, 2);
        for len in 0..valid_request.len() {
            assert!(count_events_and_headers(&valid_request[..len]).is_ok());
        }
        assert!(count_events_and_headers(&[0xff; 64]).is_ok());
        assert!(decode_message::<PublishRequest>(vec![0xff; 64].into()).is_err());
        // Test a field length that exceeds the buffer, and one that exceeds the address space.
        assert!(count_events_and_headers(&[0x12, 0x7f, 0]).is_ok());
        let huge_length_field = [0x12, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
        assert!(count_events_and_headers(&huge_length_field).is_ok());
    }

    #[test]
    fn framed_message_round_trips() {
        for message in [PublishRequest::default(), PublishRequest { deadline_ms: 7, ..Default::default() }] {
            let frame_bytes = encode_grpc_frame(&message);
            let len = u32::try_from(frame_bytes.len() - GRPC_PREFIX_BYTES).unwrap();
            assert_eq!((frame_bytes[0], &frame_bytes[1..GRPC_PREFIX_BYTES]), (0, &len.to_be_bytes()[..]));
            assert_eq!(decode_message::<PublishRequest>(frame_bytes.slice(GRPC_PREFIX_BYTES..)), Ok(message));
        }
    }

    #[test]
    fn frame_head_plus_payload_decodes() {
        let mut request = v1::PublishBatchesRequest {
            request_id: 7,
            stream: Some(v1::StreamRef { tenant: "default".into(), stream: "s".into() }),
            partition: 3,
            durability: Some(v1::Durability::default()),
            ..Default::default()
        };
        for len in [0, 1, 127, 128, 70_000] {
            let batch = Bytes::from(vec![len as u8; len]);
            request.batch = Bytes::new();
            let frame_bytes = [encode_grpc_frame_head(&request, 4, len), batch.clone()].concat();
            let total_len = u32::try_from(frame_bytes.len() - GRPC_PREFIX_BYTES).unwrap();
            assert_eq!(
                (frame_bytes[0], &frame_bytes[1..GRPC_PREFIX_BYTES]),
                (0, &total_len.to_be_bytes()[..])
            );
            request.batch = batch;
            let decoded_request = decode_message::<v1::PublishBatchesRequest>(
                Bytes::from(frame_bytes).slice(GRPC_PREFIX_BYTES..),
            );
            assert_eq!(decoded_request.as_ref(), Ok(&request), "{len}");
        }
    }
}
