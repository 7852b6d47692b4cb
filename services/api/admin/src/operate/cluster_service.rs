//! The RPCs of ClusterService.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_groups::content_keys::count_unencrypted_rows;
use meridian_metadata::catalog::StreamRow;
use meridian_shard::LaneRange;
use meridian_types::{Lane, Offset};
use meridian_wire::v1::consequence::Kind;
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use crate::admin::Admin;
use crate::digest_stream::{DigestResponses, stream_digests};
use crate::operate::balance::{balance_status_with_stream_moves, update_balance};
use crate::operate::extra_listeners::{LISTENER_METADATA_KEY, replace_endpoints_for_listener};
use crate::operate::overview::get_node::describe_node;
use crate::operate::overview::get_world::cluster_overview;
use crate::operate::upgrade::finalize_upgrade;
use meridian_reads::digest_progress::DigestProgress;
use meridian_reads::digests::{parse_ranges, unknown_origin_error};
use meridian_reads::node_report::inbound_links;
use meridian_reads::residency::extents_on_this_node;

pub struct ClusterApi(pub Admin);

impl ClusterApi {
    async fn topology(&self) -> v1::GetTopologyResponse {
        let placement_voters = self.0.placement_voters().await;
        let supported_feature_level =
            self.0.catalog().state().nodes_and_witnesses().map(|node| node.max_feature_level).min();
        v1::GetTopologyResponse {
            cluster_uuid: self.0.local_node().cluster.to_string(),
            regions: self.0.regions_to_wire(),
            removed_regions: self.0.removed_regions_to_wire(),
            nodes: self.0.nodes_to_wire(),
            witnesses: self.0.witnesses_to_wire(),
            node: self.0.local_node().node.0,
            region: self.0.local_node().region.to_string(),
            catalog_leader: self.0.catalog().status().leader.map(|node| node.0),
            replication: u32::try_from(self.0.region().placement().replication_factor()).unwrap_or(u32::MAX),
            deciders: placement_voters,
            grown_shard_count: self.0.catalog().state().default_shards().map(|shards| shards.count.into()),
            supported_feature_level: supported_feature_level.unwrap_or_default(),
            active_feature_level: self.0.catalog().state().feature_level(),
        }
    }

    /// Returns the replication lag over all shards of this region. Shards that no reachable node serves count as
    /// unknown, without waiting, because the caller may be diagnosing an outage.
    async fn replication_lag(&self) -> Result<v1::GetLagResponse, ApiError> {
        self.0.check_serves_reads()?;
        let (outbound, at_risk) = self.0.report_data_at_risk().await?;
        Ok(v1::GetLagResponse { inbound: inbound_links(self.0.reads()), outbound, at_risk: Some(at_risk) })
    }

    async fn list_stream_lanes(
        &self,
        request: v1::ListLanesRequest,
    ) -> Result<v1::ListLanesResponse, ApiError> {
        let (_, stream_row) = self.0.gateway().resolve_stream(request.stream.as_ref()).await?;
        let unencrypted_state_rows =
            if request.this_node_only && self.0.check_stores_stream(&stream_row).is_err() {
                Some(count_unencrypted_rows(self.0.groups(), &stream_row).await?)
            } else {
                None
            };
        let lanes = if request.this_node_only {
            extents_on_this_node(self.0.reads(), &stream_row).await?
        } else {
            self.0.check_stores_stream(&stream_row)?;
            self.0
                .reads()
                .stored_lane_extents(stream_row.id, self.0.reads().shards_of_stream(&stream_row), None)
                .await?
        };
        let state = self.0.catalog().state();
        let mut lanes: Vec<v1::LaneEnds> = lanes
            .into_iter()
            .map(|extent| v1::LaneEnds {
                lane: Some(extent.lane.into()),
                origin_region: state
                    .region(extent.lane.origin.region)
                    .map(|region| region.name.to_string())
                    .unwrap_or_default(),
                start: extent.start_offset.0,
                end: extent.end_offset.0,
                bytes: extent.retained_bytes,
            })
            .collect();
        if request.this_node_only && self.0.check_stores_stream(&stream_row).is_err() {
            lanes.extend(super::move_cleanup::discarded_lanes(&self.0, stream_row.id).await?);
        }
        Ok(v1::ListLanesResponse {
            stream_id: stream_row.id.0,
            partitions: stream_row.settings.partitions,
            lanes,
            unencrypted_state_rows,
        })
    }

    async fn compute_lane_digest(
        &self,
        request: v1::DigestLaneRequest,
    ) -> Result<v1::DigestLaneResponse, ApiError> {
        let stream_row = self.0.gateway().resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
        let lane = request
            .lane
            .as_ref()
            .ok_or_else(|| ApiError::new(Reason::InvalidArgument, "the request does not specify a lane"))?;
        let lane = Lane::try_from(lane)?;
        check_lane_in_stream(&stream_row, lane)?;
        let range = LaneRange {
            lane,
            start_offset: Offset(request.start),
            end_offset: Offset(request.end),
            hashes_batches_only: false,
        };
        let shard = self.0.reads().shard_of(lane).ok_or_else(|| unknown_origin_error(lane))?;
        let digest_locally = |_| self.0.reads().local_digest(range);
        let digest_remotely = |node, _| async move {
            Ok((self.0.reads().peers().fetch_digest(node, range).await?, BTreeSet::new()))
        };
        let digest =
            self.0.reads().gather_from_all_shards([shard], digest_locally, digest_remotely).await?.pop();
        digest.ok_or_else(|| ApiError::new(Reason::Internal, "no node returned a digest"))
    }

    async fn stream_lane_digests(
        &self,
        request: v1::DigestLanesRequest,
    ) -> Result<DigestResponses, ApiError> {
        let stream_row = self.0.gateway().resolve_locally_stored_stream(request.stream.as_ref(), 0).await?;
        let ranges = parse_ranges(&request.ranges)?;
        ranges.iter().try_for_each(|range| check_lane_in_stream(&stream_row, range.lane))?;
        let (admin, progress) = (self.0.clone(), Arc::new(DigestProgress::default()));
        let task_progress = progress.clone();
        let compute_digests = async move { admin.reads().digest_ranges(&ranges, &task_progress).await };
        Ok(stream_digests(&self.0, progress, compute_digests))
    }
}

fn check_lane_in_stream(stream_row: &StreamRow, lane: Lane) -> Result<(), ApiError> {
    if lane.stream == stream_row.id {
        return Ok(());
    }
    let message = format!("lane {lane} does not belong to stream {} ({})", stream_row.name, stream_row.id);
    Err(ApiError::new(Reason::InvalidArgument, message))
}

#[tonic::async_trait]
impl v1::cluster_service_server::ClusterService for ClusterApi {
    type DigestLanesStream = DigestResponses;

    async fn get_topology(
        &self,
        request: Request<v1::GetTopologyRequest>,
    ) -> Result<Response<v1::GetTopologyResponse>, Status> {
        let mut topology = self.topology().await;
        if let Some(listener) =
            request.metadata().get(LISTENER_METADATA_KEY).and_then(|name| name.to_str().ok())
        {
            replace_endpoints_for_listener(&self.0, listener, &mut topology.nodes);
        }
        Ok(Response::new(topology))
    }

    async fn get_lag(
        &self,
        _request: Request<v1::GetLagRequest>,
    ) -> Result<Response<v1::GetLagResponse>, Status> {
        self.0.gateway().to_grpc_response(self.replication_lag().await)
    }

    async fn get_world(
        &self,
        request: Request<v1::GetWorldRequest>,
    ) -> Result<Response<v1::GetWorldResponse>, Status> {
        self.0.gateway().to_grpc_response(cluster_overview(&self.0, &request.into_inner()).await)
    }

    async fn get_node(
        &self,
        request: Request<v1::GetNodeRequest>,
    ) -> Result<Response<v1::GetNodeResponse>, Status> {
        self.0.gateway().to_grpc_response(describe_node(&self.0, &request.into_inner()).await)
    }

    async fn list_lanes(
        &self,
        request: Request<v1::ListLanesRequest>,
    ) -> Result<Response<v1::ListLanesResponse>, Status> {
        self.0.gateway().to_grpc_response(self.list_stream_lanes(request.into_inner()).await)
    }

    async fn get_retention(
        &self,
        request: Request<v1::GetRetentionRequest>,
    ) -> Result<Response<v1::GetRetentionResponse>, Status> {
        self.0.gateway().to_grpc_response(self.0.retention_report(request.into_inner()).await)
    }

    async fn list_gaps(
        &self,
        request: Request<v1::ListGapsRequest>,
    ) -> Result<Response<v1::ListGapsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.0.list_gaps(request.get_ref()))
    }

    async fn skip_transactions(
        &self,
        request: Request<v1::SkipTransactionsRequest>,
    ) -> Result<Response<v1::SkipTransactionsResponse>, Status> {
        let mut request = request.into_inner();
        let admin = self.0.with_own_dry_run(&mut request.dry_run);
        let result = admin.skip_transactions(request).await;
        if let Ok(response) = &result
            && !response.transactions.is_empty()
        {
            let effect =
                "let its readers skip the stalled transactions, even if they turn out to be committed";
            self.0.report_consequence(
                Kind::GuaranteeWeakened,
                &format!("region {}", response.region),
                effect,
            );
        }
        self.0.gateway().to_grpc_response(result)
    }

    async fn digest_lane(
        &self,
        request: Request<v1::DigestLaneRequest>,
    ) -> Result<Response<v1::DigestLaneResponse>, Status> {
        self.0.gateway().to_grpc_response(self.compute_lane_digest(request.into_inner()).await)
    }

    async fn digest_lanes(
        &self,
        request: Request<v1::DigestLanesRequest>,
    ) -> Result<Response<DigestResponses>, Status> {
        self.0.gateway().to_grpc_response(self.stream_lane_digests(request.into_inner()).await)
    }

    async fn list_shards(
        &self,
        request: Request<v1::ListShardsRequest>,
    ) -> Result<Response<v1::ListShardsResponse>, Status> {
        let durable = request.into_inner().durable;
        let shards = self.0.list_region_shards(durable);
        if durable {
            self.0.shard_host().flush_index().await;
        }
        Ok(Response::new(shards))
    }

    async fn add_node(
        &self,
        request: Request<v1::AddNodeRequest>,
    ) -> Result<Response<v1::AddNodeResponse>, Status> {
        let request = request.into_inner();
        self.0.gateway().to_grpc_response(self.0.add_node(&request).await)
    }

    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        let request = request.into_inner();
        self.0.gateway().to_grpc_response(self.0.drain_node(&request).await)
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        let request = request.into_inner();
        self.0.gateway().to_grpc_response(self.0.remove_node(&request).await)
    }

    async fn move_shard(
        &self,
        request: Request<v1::MoveShardRequest>,
    ) -> Result<Response<v1::MoveShardResponse>, Status> {
        let request = request.into_inner();
        self.0.gateway().to_grpc_response(self.0.move_replica(&request).await)
    }

    async fn set_replication(
        &self,
        request: Request<v1::SetReplicationRequest>,
    ) -> Result<Response<v1::SetReplicationResponse>, Status> {
        let request = request.into_inner();
        self.0.gateway().to_grpc_response(self.0.set_replication_factor(&request).await)
    }

    async fn get_balance(
        &self,
        _request: Request<v1::GetBalanceRequest>,
    ) -> Result<Response<v1::GetBalanceResponse>, Status> {
        Ok(Response::new(balance_status_with_stream_moves(&self.0)))
    }

    async fn update_balance(
        &self,
        request: Request<v1::UpdateBalanceRequest>,
    ) -> Result<Response<v1::UpdateBalanceResponse>, Status> {
        self.0.gateway().to_grpc_response(update_balance(&self.0, request.into_inner()).await)
    }

    async fn finalize_upgrade(
        &self,
        request: Request<v1::FinalizeUpgradeRequest>,
    ) -> Result<Response<v1::FinalizeUpgradeResponse>, Status> {
        self.0.gateway().to_grpc_response(finalize_upgrade(&self.0, request.into_inner().dry_run).await)
    }

    async fn repair_mirrors(
        &self,
        request: Request<v1::RepairMirrorsRequest>,
    ) -> Result<Response<v1::RepairMirrorsResponse>, Status> {
        let (gateway, request) = (self.0.gateway().clone(), request.into_inner());
        let publisher: Box<meridian_region::HomePublisher> = Box::new(move |batches| {
            Box::pin(meridian_gateway::publish::repaired::publish_at_homes(gateway.clone(), batches))
        });
        let sequencer = self.0.gateway().sequencer().clone();
        let cuts: Box<meridian_region::PrecedingCutLookup> =
            Box::new(move |lane, offset| Box::pin(sequencer.clone().cut_before_record(lane, offset)));
        let lanes = super::repair_reads::remote_lane_reader(self.0.clone());
        let step = Box::pin(async {
            super::repair_reads::prepare_rewind(&self.0, &request).await?;
            Box::pin(meridian_region::repair_mirrors(self.0.region(), request, &*publisher, &*cuts, &*lanes))
                .await
        });
        self.0.gateway().to_grpc_response(step.await)
    }

    async fn restore_shards(
        &self,
        request: Request<v1::RestoreShardsRequest>,
    ) -> Result<Response<v1::RestoreShardsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.0.restore_shards(request.into_inner()).await)
    }

    async fn restore_region(
        &self,
        request: Request<v1::RestoreRegionRequest>,
    ) -> Result<Response<v1::RestoreRegionResponse>, Status> {
        let request = request.into_inner();
        self.0.gateway().to_grpc_response(self.0.restore_region(request).await)
    }
}
