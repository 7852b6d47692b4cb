//! Builds the generated gRPC service clients, with the message size limit that the nodes need.

use meridian_types::limits::BATCH_BYTES;
use meridian_wire::v1::event_service_client::EventServiceClient;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::stream_service_client::StreamServiceClient;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::StdError;

use super::channel::Channel;

/// Maximum gRPC message size. It fits the largest batch plus the enclosing message.
pub(crate) const MAX_MESSAGE_BYTES: usize = BATCH_BYTES + 1024 * 1024;

pub(crate) fn event_client(channel: Channel) -> EventServiceClient<Channel> {
    event_client_with_service(channel)
}

/// Builds an event service client with the same message size limits as [`event_client`], on a service that wraps a channel.
pub(crate) fn event_client_with_service<S>(service: S) -> EventServiceClient<S>
where
    S: GrpcService<Body, ResponseBody = Body, Error: Into<StdError>>,
{
    EventServiceClient::new(service)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn group_client(channel: Channel) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn queue_client(channel: Channel) -> QueueServiceClient<Channel> {
    QueueServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn stream_client(channel: Channel) -> StreamServiceClient<Channel> {
    StreamServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}
