//! Receives and dispatches messages from the region's other nodes.

use std::pin::Pin;
use std::time::Duration;

use futures::Stream;
use meridian_metadata::placement::PlacementChange;
use meridian_mirror::DurableMark;
use meridian_shard::{PublishError, PublishRejection, ShardHost, ShardPublishRequest, ShardTotals};
use meridian_storage::index::LaneDeletion;
use meridian_types::{Lane, LeaderEpoch, NodeId, Offset, RegionName, Seq, ShardId, ShardNo};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use v1::word::Word;

use crate::adopted_deletions::adopt_deletions;
use crate::convert::{self, DecodeError, forward_result_from_wire, forward_result_to_wire};
use crate::elections;
use crate::gaps;
use crate::inputs::AgentEvent;
use crate::load_sampler::load_report_from_wire;
use crate::log_copies::{ReadStart, describe_local_logs, read_local_log};
use crate::majority_starts::list_local_expiries;
use crate::mirror_rewind::{inspect_local_log, rewind_local_mirrors};
use crate::peer_connection::GRPC_STREAMS_PER_PEER;
use crate::planned_election::run_planned_election;
use crate::region::{PeerStatus, Region};
use crate::saved_tails::{list_local_tails, read_local_tail};
use crate::sealed_logs::seal_local_logs;

/// How often to recheck the volume's write queue while it exceeds `max_queued_replication_bytes`.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The gRPC service that this node provides to the other nodes of its region.
#[derive(Clone)]
pub struct RegionServer(Region);

impl RegionServer {
    pub fn new(region: Region) -> Self {
        Self(region)
    }

    /// Returns the tonic service, with a message size limit that fits a batch.
    pub fn into_service(self) -> v1::region_service_server::RegionServiceServer<Self> {
        v1::region_service_server::RegionServiceServer::new(self)
            .max_decoding_message_size(crate::peer_connection::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(crate::peer_connection::MAX_MESSAGE_BYTES)
    }
}

#[tonic::async_trait]
impl v1::region_service_server::RegionService for RegionServer {
    type SpeakStream = Pin<Box<dyn Stream<Item = Result<v1::Hello, Status>> + Send>>;

    async fn describe_logs(
        &self,
        request: Request<v1::DescribeLogsRequest>,
    ) -> Result<Response<v1::DescribeLogsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (region, hello) = (&self.0, request.hello.unwrap_or_default());
        region.validate_cluster_peer(&hello, &extensions)?;
        let host = region.0.shard_host.get().ok_or_else(|| Status::unavailable("this node is starting"))?;
        let mut shards = Vec::new();
        for fence in &request.shards {
            let shard = convert::shard_from_wire(fence.shard.as_ref())
                .map_err(|DecodeError(reason)| Status::invalid_argument(reason))?;
            shards.push((shard, LeaderEpoch(fence.epoch)));
        }
        if hello.region == region.0.identity.region.as_str() {
            region.validate_region_peer(&hello, &extensions)?;
            let mut fences = shards.clone();
            fences.retain(|(shard, epoch)| epoch.0 > 0 && host.get(*shard).is_some());
            // A rejection is enough, because it shows that the replica has promised at least this epoch.
            let fence_count = fences.len();
            if elections::fence_local_replicas(region, fences).await.len() < fence_count {
                return Err(Status::unavailable("a replica has not stored its promise yet"));
            }
        }
        describe_local_logs(region, shards, request.catalog_revision).await.map(Response::new)
    }

    async fn read_log_frames(
        &self,
        request: Request<v1::ReadLogFramesRequest>,
    ) -> Result<Response<v1::ReadLogFramesResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let hello = request.hello.unwrap_or_default();
        self.0.validate_cluster_peer(&hello, &extensions)?;
        let shard = convert::shard_from_wire(request.shard.as_ref())
            .map_err(|DecodeError(reason)| Status::invalid_argument(reason))?;
        let start = match request.lane.as_ref().map(Lane::try_from).transpose().map_err(ApiError::from)? {
            Some(lane) => ReadStart::Lane(lane, Offset(request.from_offset)),
            None => ReadStart::Log(Seq(request.from_seq.max(1))),
        };
        read_local_log(&self.0, &hello.region, shard, start).await.map(Response::new)
    }

    async fn list_saved_tails(
        &self,
        request: Request<v1::ListSavedTailsRequest>,
    ) -> Result<Response<v1::ListSavedTailsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.0.validate_region_peer(&request.hello.unwrap_or_default(), &extensions)?;
        list_local_tails(&self.0, request.settled_files).await.map(Response::new)
    }

    async fn read_saved_tail(
        &self,
        request: Request<v1::ReadSavedTailRequest>,
    ) -> Result<Response<v1::ReadLogFramesResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.0.validate_region_peer(&request.hello.unwrap_or_default(), &extensions)?;
        read_local_tail(&self.0, &request.file, request.position).await.map(Response::new)
    }

    async fn list_expiries(
        &self,
        request: Request<v1::ListExpiriesRequest>,
    ) -> Result<Response<v1::ListExpiriesResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let peer = self.0.validate_region_peer(&request.hello.unwrap_or_default(), &extensions)?;
        list_local_expiries(&self.0, peer)
            .await
            .map(Response::new)
            .ok_or_else(|| Status::unavailable("this node is starting"))
    }

    async fn seal_logs(
        &self,
        request: Request<v1::SealLogsRequest>,
    ) -> Result<Response<v1::SealLogsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let region = &self.0;
        region.validate_cluster_peer(&request.hello.unwrap_or_default(), &extensions)?;
        let logs =
            seal_local_logs(region, request.origin.unwrap_or_default(), request.catalog_revision).await?;
        Ok(Response::new(v1::SealLogsResponse { node: region.0.identity.node.0, logs }))
    }

    async fn inspect_log(
        &self,
        request: Request<v1::InspectLogRequest>,
    ) -> Result<Response<v1::InspectLogResponse>, Status> {
        let (_, extensions, mut request) = request.into_parts();
        let hello = request.hello.take().unwrap_or_default();
        self.0.validate_cluster_peer(&hello, &extensions)?;
        inspect_local_log(&self.0, &hello, request).await.map(Response::new)
    }

    async fn rewind_mirrors(
        &self,
        request: Request<v1::RewindMirrorsRequest>,
    ) -> Result<Response<v1::RewindMirrorsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let hello = request.hello.unwrap_or_default();
        self.0.validate_cluster_peer(&hello, &extensions)?;
        rewind_local_mirrors(&self.0, &hello, request.rewinds).await.map(Response::new)
    }

    async fn speak(
        &self,
        request: Request<Streaming<v1::Word>>,
    ) -> Result<Response<Self::SpeakStream>, Status> {
        let (_, extensions, mut messages) = request.into_parts();
        let Some(Word::Hello(hello)) = messages.message().await?.and_then(|payload| payload.word) else {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                "the first message on a connection between nodes must be a Hello message",
            )
            .into());
        };
        let node = self.0.validate_region_peer(&hello, &extensions)?;
        if self.0.0.shard_host.get().is_none() {
            let error = ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
            return Err(error.retry_after(Duration::from_millis(100)).into());
        }
        let (responses, stream) = mpsc::channel(1);
        let _ = responses.send(Ok(self.0.0.identity.to_hello())).await;
        let region = self.0.clone();
        region.0.inbound_grpc_stream_counts.increment(node);
        if let Some(connection) = region.0.connection(node) {
            connection.skip_backoff();
        }
        tokio::spawn(async move {
            region.0.resync_followers(node);
            let result = tokio::select! {
                result = receive_messages(&region, node, messages) => result,
                () = region.0.shutdown_token.cancelled() => Err("this node is shutting down".to_owned()),
            };
            let open_streams = region.0.inbound_grpc_stream_counts.decrement(node);
            if result.is_ok() && open_streams >= GRPC_STREAMS_PER_PEER {
                // The stream ended cleanly after the peer replaced it with a new one.
                return;
            }
            let reason = result.err().unwrap_or_else(|| "the connection was closed".to_owned());
            tracing::info!(%node, reason, "a node in this region closed its connection");
            region.0.pending_forwards.fail_forwards_to(node);
            let _ = region.0.agent_events.send(AgentEvent::NodeSuspected(node));
            drop(responses);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Handles a peer's messages until the stream ends or breaks.
async fn receive_messages(
    region: &Region,
    node: NodeId,
    mut messages: Streaming<v1::Word>,
) -> Result<(), String> {
    loop {
        let payload = match messages.message().await {
            Ok(Some(v1::Word { word: Some(payload) })) => payload,
            // Ignore a message type that only a newer build knows.
            Ok(Some(v1::Word { word: None })) => continue,
            Ok(None) => return Ok(()),
            Err(status) => return Err(status.message().to_owned()),
        };
        handle_message(region, node, payload).await.map_err(|DecodeError(reason)| reason)?;
    }
}

async fn handle_message(region: &Region, node: NodeId, payload: Word) -> Result<(), DecodeError> {
    let inner = &region.0;
    let Some(host) = inner.shard_host.get() else { return Ok(()) };
    match payload {
        Word::Hello(_) => return Err(DecodeError("received a second Hello".to_owned())),
        Word::Replica(payload) => {
            if matches!(payload.word, Some(v1::replica_word::Word::Frames(_))) {
                // The volume's queue is unbounded, so apply backpressure here.
                while host.queued_write_bytes() > inner.config.max_queued_replication_bytes {
                    tokio::time::sleep(BACKPRESSURE_POLL_INTERVAL).await;
                }
            }
            let (shard, message) = convert::replica_message_from_wire(payload)?;
            if let Some(handle) = host.get(shard) {
                handle.deliver_peer_message(node, message).await;
            }
        }
        Word::Deletions(records) => {
            // Store the deletions before the next message, which has the deleted frames. After a failure, the leader
            // reconnects and sends both again.
            let (host, catalog) = (host.clone(), inner.cluster.get().map(|cluster| cluster.catalog.state()));
            tokio::task::spawn_blocking(move || {
                adopt_deletions(&host, LaneDeletion::decode_all(&records), |lane| {
                    catalog.as_ref()?.shard_of(host.reader().logical_lane(lane)?)
                })
            })
            .await
            .map_err(|error| DecodeError(error.to_string()))?
            .map_err(|error| DecodeError(error.to_string()))?;
        }
        Word::Heartbeat(heartbeat) => {
            let catalog_revision = heartbeat.catalog;
            let up_to_date_regions =
                heartbeat.abreast.iter().filter_map(|region| RegionName::new(region.as_str()).ok()).collect();
            let kafka_address = Some(heartbeat.kafka.clone()).filter(|address| !address.is_empty());
            let extra_listeners = heartbeat.extra_listeners.clone();
            let link_demands = convert::link_demands_from_wire(&heartbeat);
            inner.stop_states.record_heartbeat(node, &heartbeat);
            inner.replica_lag.record_heartbeat(node, &heartbeat);
            inner.tiering_key_ids.lock().insert(node, heartbeat.tiering_key_id);
            region.record_balance_status(&heartbeat);
            if let Some(report) = &heartbeat.load {
                let _ = inner.agent_events.send(AgentEvent::Load(load_report_from_wire(node, report)));
            }
            let heartbeat = convert::heartbeat_from_wire(&heartbeat)?;
            if heartbeat.node == node {
                let (received_at, is_disk_full) = (Instant::now(), heartbeat.is_disk_full);
                inner.record_heartbeat(
                    node,
                    PeerStatus {
                        received_at,
                        is_disk_full,
                        catalog_revision,
                        up_to_date_regions,
                        link_demands,
                        kafka_address,
                        extra_listeners,
                    },
                );
                let _ = inner.agent_events.send(AgentEvent::Heartbeat(heartbeat));
            }
        }
        Word::PlannedElection(change) => {
            let change = PlacementChange::try_from(change).map_err(|error| DecodeError(error.to_string()))?;
            tokio::spawn(run_planned_election(region.clone(), change));
        }
        Word::Suspect(suspect) => drop(inner.agent_events.send(AgentEvent::NodeSuspected(NodeId(suspect)))),
        Word::Fence(fence) => {
            let epochs = fence
                .shards
                .iter()
                .map(|fence| Ok((convert::shard_from_wire(fence.shard.as_ref())?, LeaderEpoch(fence.epoch))));
            let epochs: Vec<_> = epochs.collect::<Result<_, DecodeError>>()?;
            let region = region.clone();
            tokio::spawn(async move {
                let responses = elections::fence_local_replicas(&region, epochs).await;
                let identity = &region.0.identity;
                region.0.send(
                    node,
                    Word::Fenced(convert::fence_responses_to_wire(
                        identity.node,
                        identity.boot_number,
                        &responses,
                    )),
                );
            });
        }
        Word::Fenced(fenced) => {
            let responses = convert::fence_responses_from_wire(&fenced)?;
            let boot = meridian_types::Boot(fenced.boot);
            let _ = inner.agent_events.send(AgentEvent::Fenced { node, boot, responses });
        }
        Word::Tell(peer_report) => {
            for (shard, election) in convert::elections_from_wire(&peer_report)? {
                elections::notify_leader_elected(region, shard, election).await;
            }
        }
        Word::Publish(publish) => handle_forwarded_publish(region, host, node, publish).await,
        Word::Published(outcome) => {
            let id = outcome.id;
            inner.pending_forwards.complete(node, id, forward_result_from_wire(outcome));
        }
        Word::Durable(durable) => record_durable_mark(region, durable)?,
        Word::Gaps(peer_report) => {
            let (region, peer_report) = (region.clone(), gaps::gaps_from_wire(&peer_report));
            tokio::task::spawn_blocking(move || region.gaps().add(peer_report));
        }
    }
    Ok(())
}

/// Enqueues a forwarded batch at its shard in message order, and sends the result asynchronously.
async fn handle_forwarded_publish(
    region: &Region,
    host: &ShardHost,
    forwarding_node: NodeId,
    publish: v1::ForwardPublish,
) {
    let (id, set_shard) = (publish.id, publish.set_shard);
    let find_shard = |publish: &ShardPublishRequest| match set_shard {
        Some(no) => host.get(ShardId { origin: host.local_origin(), no: ShardNo(no.try_into().ok()?) }),
        None => host.local_shard(publish.stream, publish.partition),
    };
    let pending_outcome = match convert::publish_from_wire(publish) {
        Some(publish) => match find_shard(&publish) {
            Some(shard) if region.has_recovered_past_incarnations(shard.id) => {
                shard.begin_publish(publish).await
            }
            _ => Err(PublishError::Rejected(PublishRejection::NotLeader)),
        },
        None => Err(PublishError::Rejected(PublishRejection::NotLeader)),
    };
    let region = region.clone();
    tokio::spawn(async move {
        let outcome = match pending_outcome {
            Ok(outcome) => outcome.await.ok(),
            Err(PublishError::Rejected(reject)) => Some(Err(reject)),
            Err(PublishError::NodeStopping) => None,
        };
        region.0.send(forwarding_node, Word::Published(forward_result_to_wire(id, outcome)));
    });
}

fn record_durable_mark(region: &Region, durable: v1::RegionDurable) -> Result<(), DecodeError> {
    let name = RegionName::new(durable.region).map_err(|error| DecodeError(error.to_string()))?;
    let mark = durable.mark.ok_or_else(|| {
        DecodeError("another node sent a replication progress report without a position".to_owned())
    })?;
    let shard = convert::shard_from_wire(mark.shard.as_ref())?;
    let incarnation_and_epoch = (mark.hosting_incarnation, LeaderEpoch(mark.leader_epoch));
    let totals = ShardTotals { event_count: mark.events, payload_bytes: mark.bytes };
    region.0.durable_marks.record_report(
        shard,
        &name,
        DurableMark { seq: Seq(mark.seq), totals, incarnation_and_epoch },
    );
    Ok(())
}
