//! A stub of `ClusterService`, which the fake bus does not serve. Responses are fixed, or derived from the bus.

use futures::StreamExt as _;
use meridian_sdk::fake::FakeBus;
use meridian_types::{Cursor, Lane, Origin, StreamId};
use meridian_wire::v1::cluster_service_server::ClusterService;
use meridian_wire::v1::get_retention_request::WhatIf;
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use super::control::{Node, REGION, ResponseStream, SHARD_COUNT, stream_name};

#[tonic::async_trait]
impl ClusterService for Node {
    type DigestLanesStream = ResponseStream<v1::DigestLanesResponse>;

    async fn get_topology(
        &self,
        _: Request<v1::GetTopologyRequest>,
    ) -> Result<Response<v1::GetTopologyResponse>, Status> {
        let shards = SHARD_COUNT.into();
        let control = self.control.lock();
        let name = control.name.unwrap_or(REGION);
        let region = v1::Region { id: 1, name: name.into(), incarnation: 1, shards, ..Default::default() };
        let nodes = control.placement.endpoints.iter().map(|(id, endpoint)| v1::Node {
            id: *id,
            region: name.into(),
            endpoint: endpoint.clone(),
            live: Some(true),
            zone: control.placement.zones.get(id).cloned().unwrap_or_default(),
            draining: Some(false),
            ..v1::Node::default()
        });
        Ok(Response::new(v1::GetTopologyResponse {
            regions: vec![region],
            nodes: nodes.collect(),
            node: self.id,
            region: name.into(),
            ..v1::GetTopologyResponse::default()
        }))
    }

    async fn list_shards(
        &self,
        _: Request<v1::ListShardsRequest>,
    ) -> Result<Response<v1::ListShardsResponse>, Status> {
        use v1::shard::Role;
        let control = self.control.lock();
        if control.placement.is_old_version {
            return Err(Status::unimplemented(""));
        }
        let all_nodes = control.placement.endpoints.keys().copied().collect();
        let replicas_of = |shard: u16| control.placement.members.get(&shard).unwrap_or(&all_nodes);
        let shards = control.placement.leaders.iter().map(|(&number, &(epoch, leader))| v1::Shard {
            origin: Some(v1::Origin { region: 1, incarnation: 1 }),
            number: number.into(),
            epoch,
            leader,
            members: replicas_of(number).iter().copied().collect(),
            version: 1,
            role: if leader == Some(self.id) { Role::Leader } else { Role::Follower }.into(),
            appended: 7,
            committed: 6,
            applied: 5,
            ..v1::Shard::default()
        });
        let shards = shards.collect();
        Ok(Response::new(v1::ListShardsResponse { node: self.id, region: REGION.into(), shards }))
    }

    async fn add_node(
        &self,
        request: Request<v1::AddNodeRequest>,
    ) -> Result<Response<v1::AddNodeResponse>, Status> {
        let v1::AddNodeRequest { node, region, disk_uuid, peer, client, .. } = request.into_inner();
        let mut control = self.control.lock();
        let is_new_node = !control.placement.endpoints.contains_key(&node);
        control
            .placement
            .admin_requests
            .push(format!("add {node} in {region} with {disk_uuid} at {peer} {client}"));
        Ok(Response::new(v1::AddNodeResponse { added: is_new_node }))
    }

    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        let v1::DrainNodeRequest { node, undo } = request.into_inner();
        let mut control = self.control.lock();
        control.placement.admin_requests.push(format!("drain {node} undo {undo}"));
        for members in control.placement.members.values_mut() {
            members.remove(&node);
        }
        Ok(Response::new(v1::DrainNodeResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        let node = request.into_inner().node;
        let mut control = self.control.lock();
        if !control.placement.endpoints.contains_key(&node) {
            return Err(ApiError::new(Reason::InvalidArgument, format!("there is no node {node}")).into());
        }
        control.placement.admin_requests.push(format!("remove {node}"));
        Ok(Response::new(v1::RemoveNodeResponse {}))
    }

    async fn move_shard(
        &self,
        request: Request<v1::MoveShardRequest>,
    ) -> Result<Response<v1::MoveShardResponse>, Status> {
        let v1::MoveShardRequest { origin, number, from, to } = request.into_inner();
        let origin = origin.map(|origin| (origin.region, origin.incarnation));
        let log_entry = format!("move {origin:?}/{number} {from} to {to}");
        let placement = &mut self.control.lock().placement;
        if let Some(members) = u16::try_from(number).ok().and_then(|shard| placement.members.get_mut(&shard))
        {
            if !members.remove(&from) {
                let message = format!("node {from} has no replica of shard {number}");
                return Err(ApiError::new(Reason::PlacementRefused, message).into());
            }
            members.insert(to);
        }
        placement.admin_requests.push(log_entry);
        Ok(Response::new(v1::MoveShardResponse {}))
    }

    async fn set_replication(
        &self,
        request: Request<v1::SetReplicationRequest>,
    ) -> Result<Response<v1::SetReplicationResponse>, Status> {
        let replicas = request.into_inner().replicas;
        self.control.lock().placement.admin_requests.push(format!("replicas {replicas}"));
        Ok(Response::new(v1::SetReplicationResponse {}))
    }

    async fn get_balance(
        &self,
        _request: Request<v1::GetBalanceRequest>,
    ) -> Result<Response<v1::GetBalanceResponse>, Status> {
        Err(Status::unimplemented("GetBalance"))
    }

    async fn update_balance(
        &self,
        _request: Request<v1::UpdateBalanceRequest>,
    ) -> Result<Response<v1::UpdateBalanceResponse>, Status> {
        Err(Status::unimplemented("UpdateBalance"))
    }

    async fn finalize_upgrade(
        &self,
        _request: Request<v1::FinalizeUpgradeRequest>,
    ) -> Result<Response<v1::FinalizeUpgradeResponse>, Status> {
        Err(Status::unimplemented("FinalizeUpgrade"))
    }

    async fn repair_mirrors(
        &self,
        _request: Request<v1::RepairMirrorsRequest>,
    ) -> Result<Response<v1::RepairMirrorsResponse>, Status> {
        Err(Status::unimplemented("RepairMirrors"))
    }

    async fn restore_shards(
        &self,
        _request: Request<v1::RestoreShardsRequest>,
    ) -> Result<Response<v1::RestoreShardsResponse>, Status> {
        Err(Status::unimplemented("RestoreShards"))
    }

    async fn restore_region(
        &self,
        request: Request<v1::RestoreRegionRequest>,
    ) -> Result<Response<v1::RestoreRegionResponse>, Status> {
        let v1::RestoreRegionRequest { region, incarnation, lost, .. } = request.into_inner();
        self.control
            .lock()
            .placement
            .admin_requests
            .push(format!("restore {region} {incarnation} without {lost:?}"));
        Ok(Response::new(v1::RestoreRegionResponse { incarnation: incarnation + 1 }))
    }

    async fn get_lag(&self, _: Request<v1::GetLagRequest>) -> Result<Response<v1::GetLagResponse>, Status> {
        Ok(Response::new(v1::GetLagResponse {
            at_risk: sample_data_at_risk(),
            ..v1::GetLagResponse::default()
        }))
    }

    async fn get_world(
        &self,
        _: Request<v1::GetWorldRequest>,
    ) -> Result<Response<v1::GetWorldResponse>, Status> {
        let nodes = self.get_topology(Request::new(v1::GetTopologyRequest {})).await?.into_inner().nodes;
        let control = self.control.lock();
        if control.placement.is_old_version {
            return Err(Status::unimplemented(""));
        }
        let nodes =
            nodes.into_iter().map(|node| v1::WorldNode { node: Some(node), usage: Some(fixed_node_usage()) });
        let region = v1::WorldRegion {
            id: 1,
            name: REGION.into(),
            age_ms: Some(0),
            at_risk: sample_data_at_risk(),
            nodes: nodes.collect(),
            ..v1::WorldRegion::default()
        };
        Ok(Response::new(v1::GetWorldResponse {
            node: self.id,
            region: REGION.into(),
            regions: vec![region],
            ..v1::GetWorldResponse::default()
        }))
    }

    async fn get_node(
        &self,
        _: Request<v1::GetNodeRequest>,
    ) -> Result<Response<v1::GetNodeResponse>, Status> {
        let nodes = self.get_topology(Request::new(v1::GetTopologyRequest {})).await?.into_inner().nodes;
        if self.control.lock().placement.is_old_version {
            return Err(Status::unimplemented(""));
        }
        Ok(Response::new(v1::GetNodeResponse {
            node: nodes.into_iter().find(|node| node.id == self.id),
            usage: Some(fixed_node_usage()),
            configuration: format!("[node]\nid = {}\n", self.id),
            metrics: "# EOF\n".into(),
            ..v1::GetNodeResponse::default()
        }))
    }

    async fn list_lanes(
        &self,
        request: Request<v1::ListLanesRequest>,
    ) -> Result<Response<v1::ListLanesResponse>, Status> {
        let (row, lanes) = self.bus.snapshot(stream_name(request.get_ref().stream.as_ref()))?;
        let stream_id = row.id;
        let name = |origin: Origin| match origin.region.0 {
            1 => REGION.to_owned(),
            region_id => format!("r{region_id}"),
        };
        let lanes = lanes.iter().map(|(&(partition, origin), batches)| v1::LaneEnds {
            lane: Some(Lane { stream: StreamId(stream_id), partition, origin }.into()),
            origin_region: name(origin),
            start: 0,
            end: end_offset(batches),
            bytes: total_bytes(batches),
        });
        let lanes = lanes.collect();
        let partitions = row.settings.as_ref().map_or(0, |settings| settings.partitions);
        Ok(Response::new(v1::ListLanesResponse {
            stream_id,
            partitions,
            lanes,
            unencrypted_state_rows: None,
        }))
    }

    /// Reports that all events arrived an hour ago, and that the disk will be full in 30 days.
    async fn get_retention(
        &self,
        request: Request<v1::GetRetentionRequest>,
    ) -> Result<Response<v1::GetRetentionResponse>, Status> {
        const HOUR_MS: u64 = 3_600_000;
        let v1::GetRetentionRequest { stream, what_if } = request.into_inner();
        let (row, lanes) = self.bus.snapshot(stream_name(stream.as_ref()))?;
        let trim = self.bus.hooks(|hooks| hooks.trims.iter().rfind(|trim| trim.stream == stream).cloned());
        let trim_cursor = trim.map(|trim| Cursor::from_bytes(&trim.before).unwrap());
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        let settings = row.settings.clone().unwrap_or_default();
        let has_expired =
            |settings: &v1::StreamSettings| settings.retention_ms.is_some_and(|ms| ms <= HOUR_MS);
        let lanes = lanes.iter().filter(|(_, batches)| !batches.is_empty());
        let lanes = lanes.map(|(&(partition, origin), batches)| {
            let lane_end = end_offset(batches);
            let first_retained_if = |drops_all: bool| if drops_all { lane_end } else { 0 };
            let first_retained_offset = match &what_if {
                None => first_retained_if(has_expired(&settings)),
                Some(WhatIf::Settings(settings)) => first_retained_if(has_expired(settings)),
                Some(WhatIf::ReceivedBeforeMs(time)) => first_retained_if(*time > now - HOUR_MS),
                Some(WhatIf::TrimmedBefore(before)) => {
                    Cursor::from_bytes(before).unwrap().next(origin, partition).0
                }
            };
            let first_untrimmed_offset =
                trim_cursor.as_ref().map_or(0, |trim_cursor| trim_cursor.next(origin, partition).0);
            v1::KeptLane {
                lane: Some(Lane { stream: StreamId(row.id), partition, origin }.into()),
                origin_region: REGION.to_owned(),
                first: first_untrimmed_offset,
                next: lane_end,
                bytes: total_bytes(batches),
                oldest_ms: (first_untrimmed_offset < lane_end).then_some(now - HOUR_MS),
                kept_from: first_retained_offset.max(first_untrimmed_offset),
                unread_by: vec![],
                is_held: false,
                tiered: None,
            }
        });
        let retention = match &what_if {
            Some(WhatIf::Settings(proposed_settings)) => proposed_settings.retention_ms,
            _ => settings.retention_ms,
        };
        Ok(Response::new(v1::GetRetentionResponse {
            stream_id: row.id,
            region: REGION.to_owned(),
            retention_ms: settings.retention_ms,
            retention_bytes: settings.retention_bytes,
            lanes: lanes.collect(),
            now_ms: now,
            disk_full_at_ms: retention.filter(|ms| *ms > 720 * HOUR_MS).map(|_| now + 720 * HOUR_MS),
            ..v1::GetRetentionResponse::default()
        }))
    }

    async fn skip_transactions(
        &self,
        _: Request<v1::SkipTransactionsRequest>,
    ) -> Result<Response<v1::SkipTransactionsResponse>, Status> {
        Err(Status::unimplemented("this server has no transactions"))
    }

    async fn list_gaps(
        &self,
        _: Request<v1::ListGapsRequest>,
    ) -> Result<Response<v1::ListGapsResponse>, Status> {
        Ok(Response::new(v1::ListGapsResponse { region: REGION.to_owned(), ..Default::default() }))
    }

    async fn digest_lane(
        &self,
        request: Request<v1::DigestLaneRequest>,
    ) -> Result<Response<v1::DigestLaneResponse>, Status> {
        let v1::DigestLaneRequest { stream, lane, start, end } = request.into_inner();
        let range = v1::LaneRange { lane, start, end, of_batches: false };
        Ok(Response::new(digest_range(&self.bus, stream.as_ref(), &range)?))
    }

    async fn digest_lanes(
        &self,
        request: Request<v1::DigestLanesRequest>,
    ) -> Result<Response<Self::DigestLanesStream>, Status> {
        let v1::DigestLanesRequest { stream, ranges } = request.into_inner();
        if self.control.lock().placement.is_old_version {
            return Err(Status::unimplemented(""));
        }
        let (mut responses, mut digests) = (Vec::new(), Vec::new());
        let (mut events, mut bytes) = (0, 0);
        for (range, number) in ranges.iter().zip(0..) {
            let digest = digest_range(&self.bus, stream.as_ref(), range)?;
            events += digest.events;
            bytes += digest.bytes;
            responses.push(Ok(v1::DigestLanesResponse { events, bytes, digests: vec![] }));
            let outcome = Some(v1::range_digest::Outcome::Digest(digest));
            digests.push(v1::RangeDigest { range: number, outcome });
        }
        responses.push(Ok(v1::DigestLanesResponse { events, bytes, digests }));
        Ok(Response::new(futures::stream::iter(responses).boxed()))
    }
}

fn end_offset(batches: &[v1::Batch]) -> u64 {
    batches.last().map_or(0, |batch| batch.base_offset + u64::from(batch.events))
}

fn total_bytes(batches: &[v1::Batch]) -> u64 {
    batches.iter().map(|batch| batch.batch.len() as u64).sum()
}

fn sample_data_at_risk() -> Option<v1::AtRisk> {
    Some(v1::AtRisk { events: 7, bytes: 70, oldest_ms: 700, ..v1::AtRisk::default() })
}

fn fixed_node_usage() -> v1::NodeUsage {
    v1::NodeUsage {
        version: "9.9.9".into(),
        started_at_ms: 1_709_553_600_000,
        disk_bytes: 100 << 30,
        disk_free_bytes: 60 << 30,
        stored_bytes: 3 << 30,
        full_in_ms: Some(3 * 24 * 3_600_000),
        ..v1::NodeUsage::default()
    }
}

fn digest_range(
    bus: &FakeBus,
    stream: Option<&v1::StreamRef>,
    range: &v1::LaneRange,
) -> Result<v1::DigestLaneResponse, Status> {
    let (_, lanes) = bus.snapshot(stream_name(stream))?;
    let lane = range.lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
    let lane = lane.ok_or_else(|| ApiError::new(Reason::InvalidArgument, "no lane"))?;
    let mut response = v1::DigestLaneResponse::default();
    let mut hasher = blake3::Hasher::new();
    for batch in lanes.get(&(lane.partition, lane.origin)).into_iter().flatten() {
        if (range.start..range.end).contains(&batch.base_offset) {
            hasher.update(&batch.batch);
            response.events += u64::from(batch.events);
            response.frames += 1;
            response.bytes += batch.batch.len() as u64;
        }
    }
    response.blake3 = hasher.finalize().as_bytes().to_vec().into();
    Ok(response)
}
