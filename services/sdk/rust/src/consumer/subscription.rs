//! One `Subscribe` call of a consumer.

use std::pin::Pin;

use futures::{Stream, StreamExt as _, TryStreamExt as _};
use meridian_types::{StreamId, Timestamp};
use meridian_wire::fault::CallFailure;
use meridian_wire::v1::subscribe_request::Request;
use meridian_wire::{Reason, v1};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::codegen::http::HeaderValue;

use super::resume::ReadPosition;
use crate::StartFrom;
use crate::client::{Client, LivenessMonitor, MAX_MESSAGE_BYTES, NodeIndex, ZoneNode, event_client};

/// Maximum queued credit messages. Credit that does not fit is added to the next message.
const MAX_QUEUED_CREDIT_MESSAGES: usize = 16;

/// The node that serves a subscription.
pub(super) enum Source {
    InZone(ZoneNode),
    Any(NodeIndex),
}

impl Source {
    pub fn on_failure(&self, client: &Client, fault: &CallFailure) {
        match (self, fault) {
            (Self::Any(node), _) => client.on_call_failed(*node, Some(fault)),
            // The client has a newer key or token, so the node is not at fault.
            (Self::InZone(_), CallFailure::Retryable { reason: Some(Reason::Unauthenticated), .. }) => {}
            (Self::InZone(node), _) => {
                client.zone_locator.iter().for_each(|locator| locator.mark_failed(node))
            }
        }
    }
}

pub(super) struct Subscription {
    pub node: Source,
    pub responses: Pin<Box<dyn Stream<Item = Result<v1::SubscribeResponse, Status>> + Send>>,
    pub requests: mpsc::Sender<v1::SubscribeRequest>,
    pub liveness: LivenessMonitor,
    pub opened_at: Instant,
    /// The `Authorization` header that the subscription was opened with.
    pub authorization: Option<HeaderValue>,
    /// Whether any response has arrived.
    pub has_responded: bool,
    /// Bytes consumed and not yet refunded as credit.
    pub unreturned_credit_bytes: u64,
}

impl Subscription {
    pub fn open(
        client: &Client,
        (stream, deleted_stream): (&v1::StreamRef, Option<StreamId>),
        position: &ReadPosition,
        (not_before, latest_by_key, filter): (Option<Timestamp>, bool, &str),
        initial_purge_generation: u64,
        credit_bytes: u64,
    ) -> Self {
        let node = client.zone_node().map_or_else(|| Source::Any(client.current_node()), Source::InZone);
        let channel = match &node {
            Source::InZone(node) => node.channel(client, credit_bytes),
            Source::Any(node) => client.dedicated_channel_with_window(*node, credit_bytes),
        };
        let (liveness, authorization) = (LivenessMonitor::new(channel.clone()), channel.authorization());
        let (requests, outgoing) = mpsc::channel(MAX_QUEUED_CREDIT_MESSAGES);
        let subscribe_start = v1::SubscribeStart {
            stream: Some(stream.clone()),
            from: Some(start_position(position, not_before)),
            credit_bytes,
            not_before_ms: not_before.map(|time| time.0),
            stream_id: position.cursor().map(|cursor| cursor.stream).or(deleted_stream).map_or(0, |id| id.0),
            accepts_translated_cursor: true,
            deleted: deleted_stream.is_some(),
            latest_by_key,
            filter: filter.to_owned(),
            initial_purge_generation,
            // Accept the maximum message size, so that batches of any size arrive exactly as stored.
            max_message_bytes: MAX_MESSAGE_BYTES as u64,
            only_partitions: position.partitions().map(|partition| partition.0).collect(),
            assigned_stream_partitions: position.partition_count_at_assignment,
            ..v1::SubscribeStart::default()
        };
        let to_request = if filter.is_empty() { Request::Start } else { Request::FilteredStart };
        let start_request = v1::SubscribeRequest { request: Some(to_request(subscribe_start)) };
        let outgoing = futures::stream::once(async { start_request }).chain(ReceiverStream::new(outgoing));
        let responses = futures::stream::once(async move {
            event_client(channel).subscribe(outgoing).await.map(tonic::Response::into_inner)
        })
        .try_flatten();
        Self {
            node,
            responses: Box::pin(responses),
            requests,
            liveness,
            opened_at: Instant::now(),
            authorization,
            has_responded: false,
            unreturned_credit_bytes: 0,
        }
    }

    /// Returns the next response, or an error if the node is unresponsive. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<v1::SubscribeResponse, Status>> {
        tokio::select! {
            biased;
            response = self.responses.next() => {
                self.liveness.record_activity();
                response
            }
            status = self.liveness.wait_until_unresponsive() => Some(Err(status)),
        }
    }
}

fn start_position(position: &ReadPosition, not_before: Option<Timestamp>) -> v1::subscribe_start::From {
    use v1::subscribe_start::From;
    match (position.subscription_start(), not_before) {
        // Start at the filter's time, so that the server skips older events instead of sending them.
        (StartFrom::Start, Some(time)) => From::TimeMs(time.0),
        (StartFrom::Start, None) => From::Earliest(v1::Earliest {}),
        (StartFrom::End, _) => From::Latest(v1::Latest {}),
        (StartFrom::Time(time), _) => From::TimeMs(time.0),
        (StartFrom::Cursor(cursor), _) => From::Cursor(cursor.to_bytes().into()),
    }
}
