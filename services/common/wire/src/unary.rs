//! Hides the message types of unary calls from tonic. The generated clients and servers use this module.
//!
//! tonic's framing, bodies and streams are generic over the message type, and would otherwise be compiled for every
//! method. Hiding the type costs a few small allocations per call, and copies no payload. Streaming calls keep their types.

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::{EncodeError, Message};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::BoxFuture;
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::codec::check_limits;

/// The part of `Message` that sending needs. `Message::encode` cannot be called on a trait object.
trait Encode: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), EncodeError>;
}

impl<M: Message> Encode for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), EncodeError> {
        self.encode(buffer)
    }
}

pub struct OutgoingMessage(Box<dyn Encode>);

impl OutgoingMessage {
    pub(crate) fn new(message: impl Message + 'static) -> Self {
        Self(Box::new(message))
    }
}

/// Encodes a message of any type, and leaves received messages encoded.
pub struct UnaryCodec;

impl Codec for UnaryCodec {
    type Encode = OutgoingMessage;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UnaryCodec {
    type Item = OutgoingMessage;
    type Error = Status;

    fn encode(&mut self, message: OutgoingMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.encode_into(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for UnaryCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// The codec of a call whose request is already encoded. It leaves the response encoded too.
pub struct EncodedCodec;

impl Codec for EncodedCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = UnaryCodec;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> UnaryCodec {
        UnaryCodec
    }
}

impl Encoder for EncodedCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

fn decode<M: Message + Default + 'static>(bytes: Bytes) -> Result<M, Status> {
    check_limits::<M>(&bytes)?;
    // gRPC specifies INTERNAL for a message that cannot be parsed.
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

pub(crate) fn decode_response<M: Message + Default + 'static>(
    response: Response<Bytes>,
) -> Result<Response<M>, Status> {
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

type ResponseFuture = BoxFuture<Response<OutgoingMessage>, Status>;

/// The server's handler of any unary method.
pub(crate) struct UnaryHandler(Box<dyn FnMut(Request<Bytes>) -> Result<ResponseFuture, Status> + Send>);

impl UnaryHandler {
    pub(crate) fn new<M, S>(mut method: S) -> Self
    where
        M: Message + Default + 'static,
        S: UnaryService<M, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            let response = method.call(Request::from_parts(metadata, extensions, decode(bytes)?));
            Ok(Box::pin(async move { Ok(response.await?.map(OutgoingMessage::new)) }))
        }))
    }
}

impl UnaryService<Bytes> for UnaryHandler {
    type Response = OutgoingMessage;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture {
        (self.0)(request).unwrap_or_else(|status| Box::pin(std::future::ready(Err(status))))
    }
}
