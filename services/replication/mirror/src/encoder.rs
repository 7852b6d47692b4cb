//! Encodes the messages that carry log data between nodes, without copying large payloads.
//!
//! tonic's encoder copies every message into its own buffer. These messages bypass it: they are attached to a request
//! or response as [`EncodedMessages`], and the [`EncodedMessagesMiddleware`] middleware puts them into the HTTP body.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures::future::MapOk;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryFutureExt as _};
use http_body_util::{BodyStream, StreamBody};
use meridian_storage::Frame;
use meridian_wire::MAX_HTTP_FRAME_BYTES;
use parking_lot::Mutex;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

/// Smaller payloads are copied, because HTTP/2 writes each buffer with a system call of its own.
const MIN_ZERO_COPY_BYTES: usize = 64 * 1024;
/// A buffer of copied payloads ends at this size, so that it still fits in one HTTP/2 frame.
const COPY_BUFFER_FLUSH_BYTES: usize = MAX_HTTP_FRAME_BYTES as usize - MIN_ZERO_COPY_BYTES;
/// A sender stops adding ready messages to a write once the write has this many bytes.
pub(crate) const TARGET_BYTES_PER_WRITE: usize = 64 * 1024;

/// The protobuf field numbers that lead from a message to a nested `bytes` field.
#[derive(Clone, Copy, Debug)]
pub struct ProtobufFieldPath(&'static [u32]);

impl ProtobufFieldPath {
    /// `LinkResponse.frames.frames`
    pub const LINK_FRAMES: Self = Self(&[2, 4]);
    /// `Word.replica.frames.frames`
    pub const REPLICA_FRAMES: Self = Self(&[2, 6, 2]);
    /// `Word.publish.batch`
    pub const FORWARDED_BATCH: Self = Self(&[8, 5]);
}

/// Encodes consecutive gRPC messages as a list of buffers. Each large payload is a buffer of its own.
#[derive(Debug, Default)]
pub struct MessageEncoder {
    chunks: Vec<Bytes>,
    /// The bytes that follow `chunks`.
    last_chunk: Vec<u8>,
    encoded_bytes: usize,
}

impl MessageEncoder {
    /// Appends `message`, with `frames` as the value of `field`. The message must leave that field empty.
    pub fn push_frames(&mut self, message: &impl Message, field: ProtobufFieldPath, frames: &[Frame]) {
        self.push_message_prefix(message, field, frames.iter().map(Frame::encoded_len).sum());
        for frame in frames {
            self.last_chunk.put_slice(&frame.header.encode());
            self.push_payload(&frame.payload);
        }
    }

    /// Appends `message`, with `value` as the value of `field`. The message must leave that field empty.
    pub fn push_bytes(&mut self, message: &impl Message, field: ProtobufFieldPath, value: &Bytes) {
        self.push_message_prefix(message, field, value.len());
        self.push_payload(value);
    }

    /// Whether the encoded messages are enough for one write.
    pub fn is_full(&self) -> bool {
        self.encoded_bytes >= TARGET_BYTES_PER_WRITE
    }

    /// Returns the buffers, none of which is empty.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.end_chunk();
        self.chunks
    }

    /// Appends `message`, and then the tags and lengths that precede the value of `field`. The messages that enclose
    /// the field are therefore encoded twice; protobuf requires the receiver to merge the two.
    fn push_message_prefix(
        &mut self,
        message: &impl Message,
        ProtobufFieldPath(tags): ProtobufFieldPath,
        value_len: usize,
    ) {
        let tags: &[u32] = if value_len == 0 { &[] } else { tags };
        let nested_len = |tags: &[u32]| {
            tags.iter().rfold(value_len, |len, tag| key_len(*tag) + encoded_len_varint(len as u64) + len)
        };
        let message_len = message.encoded_len() + nested_len(tags);
        self.encoded_bytes += message_len;
        // The gRPC prefix: the compression flag and the length.
        self.last_chunk.put_u8(0);
        self.last_chunk.put_u32(u32::try_from(message_len).unwrap_or(u32::MAX));
        // Encoding cannot fail, because a `Vec` grows as needed.
        let _ = message.encode(&mut self.last_chunk);
        for (depth, tag) in tags.iter().enumerate() {
            encode_key(*tag, WireType::LengthDelimited, &mut self.last_chunk);
            encode_varint(nested_len(&tags[depth + 1..]) as u64, &mut self.last_chunk);
        }
    }

    fn push_payload(&mut self, payload: &Bytes) {
        if payload.len() >= MIN_ZERO_COPY_BYTES {
            self.end_chunk();
            self.chunks.push(payload.clone());
            return;
        }
        self.last_chunk.put_slice(payload);
        if self.last_chunk.len() >= COPY_BUFFER_FLUSH_BYTES {
            self.end_chunk();
            // More small payloads are likely to follow, so avoid growing the buffer step by step.
            self.last_chunk.reserve(COPY_BUFFER_FLUSH_BYTES + MIN_ZERO_COPY_BYTES);
        }
    }

    fn end_chunk(&mut self) {
        if !self.last_chunk.is_empty() {
            self.chunks.push(std::mem::take(&mut self.last_chunk).into());
        }
    }
}

/// The output of [`MessageEncoder`]s, as an extension of a request or response. It is sent before any messages and
/// trailers that tonic encodes.
#[derive(Clone)]
pub struct EncodedMessages(Arc<Mutex<Option<BoxStream<'static, Bytes>>>>);

impl EncodedMessages {
    pub fn new(writes: impl Stream<Item = Vec<Bytes>> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(writes.flat_map(stream::iter).boxed()))))
    }
}

/// Middleware for a gRPC client or server that sends [`EncodedMessages`].
#[derive(Clone, Debug)]
pub struct EncodedMessagesMiddleware<S>(pub S);

type HttpResponse = http::Response<Body>;

impl<S: Service<http::Request<Body>, Response = HttpResponse>> Service<http::Request<Body>>
    for EncodedMessagesMiddleware<S>
{
    type Response = HttpResponse;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(HttpResponse) -> HttpResponse>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let complete_response: fn(HttpResponse) -> HttpResponse = |mut response| {
            let messages = response.extensions_mut().remove::<EncodedMessages>();
            response.map(|body| prepend_encoded_messages(messages, body))
        };
        let (mut head, body) = request.into_parts();
        let body = prepend_encoded_messages(head.extensions.remove::<EncodedMessages>(), body);
        self.0.call(http::Request::from_parts(head, body)).map_ok(complete_response)
    }
}

impl<S: NamedService> NamedService for EncodedMessagesMiddleware<S> {
    const NAME: &'static str = S::NAME;
}

fn prepend_encoded_messages(messages: Option<EncodedMessages>, body: Body) -> Body {
    let Some(chunks) = messages.and_then(|messages| messages.0.lock().take()) else { return body };
    let data_frames = chunks.map(|chunk| Ok(http_body::Frame::data(chunk)));
    Body::new(StreamBody::new(data_frames.chain(BodyStream::new(body))))
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use meridian_wire::v1;

    use super::*;
    use crate::frames::join_frames;
    use crate::tests_support::{build_log, test_shard_id};

    fn decode_all<M: Message + Default>(encoder: MessageEncoder) -> Vec<M> {
        let chunks = encoder.finish();
        assert!(chunks.iter().all(|chunk| !chunk.is_empty()));
        let (mut bytes, mut messages) = (Bytes::from(chunks.concat()), Vec::new());
        while !bytes.is_empty() {
            assert_eq!(bytes.get_u8(), 0);
            let len = bytes.get_u32() as usize;
            messages.push(M::decode(bytes.split_to(len)).unwrap());
        }
        messages
    }

    fn link_frames(frames: Bytes) -> v1::LinkResponse {
        let message = v1::Frames {
            shard: Some(test_shard_id(3).into()),
            first_seq: 7,
            count: 2,
            frames,
            ..Default::default()
        };
        v1::LinkResponse { response: Some(v1::link_response::Response::Frames(message)) }
    }

    fn replica_frames(frames: Bytes) -> v1::Word {
        let word = v1::replica_word::Word::Frames(v1::ReplicaFrames { count: 2, frames, committed: 9 });
        let message = v1::ReplicaWord { shard: Some(test_shard_id(3).into()), epoch: 4, word: Some(word) };
        v1::Word { word: Some(v1::word::Word::Replica(message)) }
    }

    fn forwarded(batch: Bytes) -> v1::Word {
        let message = v1::ForwardPublish { id: 5, batch, set_shard: Some(1), ..Default::default() };
        v1::Word { word: Some(v1::word::Word::Publish(message)) }
    }

    #[test]
    fn receivers_decode_the_complete_messages() {
        let log = |count, payload_bytes| build_log(test_shard_id(3), 1, count, payload_bytes);
        let mixed = [log(2, 10), log(2, MIN_ZERO_COPY_BYTES), log(1, 0)].concat();
        let (mut link, mut region) = (MessageEncoder::default(), MessageEncoder::default());
        let (mut link_messages, mut region_messages) = (Vec::new(), Vec::new());
        for frames in [log(1, 30), Vec::new(), mixed, log(9, MIN_ZERO_COPY_BYTES - 1)] {
            let joined = join_frames(&frames);
            link.push_frames(&link_frames(Bytes::new()), ProtobufFieldPath::LINK_FRAMES, &frames);
            region.push_frames(&replica_frames(Bytes::new()), ProtobufFieldPath::REPLICA_FRAMES, &frames);
            region.push_bytes(&forwarded(Bytes::new()), ProtobufFieldPath::FORWARDED_BATCH, &joined);
            link_messages.push(link_frames(joined.clone()));
            region_messages.extend([replica_frames(joined.clone()), forwarded(joined)]);
        }
        assert!(decode_all::<v1::LinkResponse>(link) == link_messages);
        assert!(decode_all::<v1::Word>(region) == region_messages);
    }

    #[test]
    fn small_messages_share_a_buffer_and_large_payloads_are_not_copied() {
        let mut encoder = MessageEncoder::default();
        let large = build_log(test_shard_id(3), 1, 1, MIN_ZERO_COPY_BYTES);
        for frames in [&build_log(test_shard_id(3), 1, 5, 100), &Vec::new(), &large] {
            assert!(!encoder.is_full());
            encoder.push_frames(&link_frames(Bytes::new()), ProtobufFieldPath::LINK_FRAMES, frames);
        }
        assert!(encoder.is_full());
        let chunks = encoder.finish();
        assert_eq!((chunks.len(), chunks[1].as_ptr()), (2, large[0].payload.as_ptr()));
    }
}
