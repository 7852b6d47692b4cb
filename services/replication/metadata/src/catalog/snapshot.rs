//! Encodes and decodes catalog snapshots, each a single protobuf message.

use std::sync::Arc;

use bytes::Bytes;
use meridian_schema_store::SchemaStore;
use meridian_types::{ClusterUuid, DiskUuid, NodeId, Timestamp};
use meridian_wire::v1;
use prost::Message as _;
use uuid::Uuid;

use super::command::RequestId;
use super::compaction::CompactionHorizon;
use super::convert::{parse_request_id, reply_from_wire};
use super::error::CatalogError;
use super::fields::parse_cursor;
use super::quotas::update_tenant_partition_count;
use super::rows::{NodeRow, RegionRow, StreamDeletion, StreamRow, TenantRow};
use super::shard_set_wire::{shard_sets_from_wire, shard_sets_to_wire};
use super::state::{BootstrapInfo, Catalog, RecordedReply};
use super::stream_table::split_snapshot;
use super::{access_wire, billing};
use crate::machine::UnsupportedDataError;

/// Version of the [`v1::CatalogState`] layout. Adding a field keeps the version; changing a field's meaning increments
/// it.
const SNAPSHOT_LAYOUT_VERSION: u32 = 1;

impl Catalog {
    /// Encodes the catalog. Equal states produce equal bytes, because lists and maps are sorted by key.
    pub fn to_bytes(&self) -> Bytes {
        let mut wire_state = v1::CatalogState {
            version: SNAPSHOT_LAYOUT_VERSION,
            cluster_uuid: self.cluster().map_or_else(String::new, |cluster| cluster.to_string()),
            founded_at_ms: self.bootstrap_info.map_or(0, |bootstrap| bootstrap.bootstrapped_at.0),
            feature_level: self.feature_level,
            revision: self.revision,
            regions: self.regions.values().map(|row| row.as_ref().into()).collect(),
            nodes: self.nodes.values().map(|row| row.as_ref().into()).collect(),
            tenants: self.tenants.values().map(|row| row.as_ref().into()).collect(),
            next_stream_id: self.next_stream_id,
            zones: self.zones.to_wire(),
            next_tenant_id: self.next_tenant_id,
            answered: self
                .recent_replies
                .iter()
                .map(|recorded_reply| recorded_reply_to_wire(recorded_reply))
                .collect(),
            removed_nodes: self
                .removed_nodes
                .iter()
                .map(|(id, disk)| v1::CatalogRemovedNode { id: id.0, disk_uuid: disk.to_string() })
                .collect(),
            deletions: self.stream_deletions.values().map(|deletion| deletion.as_ref().into()).collect(),
            audit_waiting: self
                .pending_audit_events
                .iter()
                .map(|(number, event)| v1::CatalogAuditEvent { number: *number, event: event.clone() })
                .collect(),
            trimmed: self.trim_cursors.values().map(|trim_cursor| trim_cursor.to_bytes().into()).collect(),
            trim_times: self.trim_times.values().map(|trim_times| trim_times.as_ref().into()).collect(),
            compaction_horizons: self.compaction_horizons().map(CompactionHorizon::to_wire).collect(),
            first_stream_compacted_by_default: self.first_stream_compacted_by_default,
            tiers: self.tiers.to_wire(),
            share_groups: self.share_groups.to_wire(),
            links: self.link_settings.to_wire(),
            shard_sets: shard_sets_to_wire(&self.shard_sets),
            stream_moves: self.moves.to_wire(),
            billing: billing::billing_to_snapshot(&self.billing),
            schemas: self.schemas.to_snapshot(),
            ..v1::CatalogState::default()
        };
        access_wire::write_access_to_snapshot(&self.access, &mut wire_state);
        self.failovers.write_to_snapshot(&mut wire_state);
        self.homes.write_to_snapshot(&mut wire_state);
        self.restores.write_to_snapshot(&mut wire_state);
        self.streams.encode_snapshot(&wire_state).into()
    }

    /// The inverse of [`Catalog::to_bytes`].
    ///
    /// # Errors
    /// [`UnsupportedDataError`] if the bytes are damaged or have a newer layout.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, UnsupportedDataError> {
        let damaged_error =
            |reason: &str| UnsupportedDataError(format!("the catalog snapshot is damaged: {reason}"));
        let (mut state, streams) = split_snapshot(bytes).map_err(|e| damaged_error(&e.to_string()))?;
        if state.version != SNAPSHOT_LAYOUT_VERSION {
            return Err(UnsupportedDataError(format!(
                "the catalog snapshot has layout {}, but this release supports layout {SNAPSHOT_LAYOUT_VERSION}; run the \
                 newer release",
                state.version
            )));
        }
        let to_unsupported_error = |error: CatalogError| damaged_error(&error.message);
        let mut catalog = Self {
            feature_level: state.feature_level,
            revision: state.revision,
            next_stream_id: state.next_stream_id,
            zones: crate::zones::Zones::from_wire(&state.zones).map_err(|e| damaged_error(&e.to_string()))?,
            next_tenant_id: state.next_tenant_id,
            first_stream_compacted_by_default: state.first_stream_compacted_by_default,
            ..Self::default()
        };
        catalog.failovers =
            super::failovers::Failovers::from_snapshot(&state).map_err(to_unsupported_error)?;
        catalog.homes = super::homes::StreamHomes::from_snapshot(&state).map_err(to_unsupported_error)?;
        catalog.restores =
            super::restore_rows::Restores::from_snapshot(&state).map_err(to_unsupported_error)?;
        catalog.access = access_wire::read_access_from_snapshot(&mut state).map_err(to_unsupported_error)?;
        catalog.billing = billing::billing_from_snapshot(state.billing).map_err(to_unsupported_error)?;
        catalog.schemas = SchemaStore::from_snapshot(state.schemas).map_err(|e| damaged_error(&e.message))?;
        if !state.cluster_uuid.is_empty() {
            let cluster =
                Uuid::parse_str(&state.cluster_uuid).map_err(|_| damaged_error("invalid cluster UUID"))?;
            catalog.bootstrap_info = Some(BootstrapInfo {
                cluster: ClusterUuid(cluster),
                bootstrapped_at: Timestamp(state.founded_at_ms),
            });
        }
        for region in state.regions {
            let region = RegionRow::try_from(region).map_err(to_unsupported_error)?;
            catalog.regions.insert_mut(region.id, Arc::new(region));
        }
        for node in state.nodes {
            let node = NodeRow::try_from(node).map_err(to_unsupported_error)?;
            catalog.nodes.insert_mut(node.id, Arc::new(node));
        }
        for removed_node in state.removed_nodes {
            let disk = Uuid::parse_str(&removed_node.disk_uuid)
                .map_err(|_| damaged_error("invalid UUID of a removed disk"))?;
            catalog.removed_nodes.insert_mut(NodeId(removed_node.id), DiskUuid(disk));
        }
        for tenant in state.tenants {
            let tenant = TenantRow::try_from(tenant).map_err(to_unsupported_error)?;
            catalog.insert_tenant(tenant);
        }
        for stream in streams {
            let stream = v1::CatalogStream::decode_length_delimited(stream)
                .map_err(|e| damaged_error(&e.to_string()))?;
            let stream = StreamRow::try_from(stream).map_err(to_unsupported_error)?;
            if !catalog.stream_ids_by_name.contains_key(&stream.tenant) {
                catalog.stream_ids_by_name.insert_mut(stream.tenant, Default::default());
            }
            // Insert in place, because an insertion into a clone copies a whole path of the tree.
            if let Some(ids_by_name) = catalog.stream_ids_by_name.get_mut(&stream.tenant) {
                ids_by_name.insert_mut(stream.name.clone(), stream.id);
            }
            update_tenant_partition_count(&mut catalog, stream.tenant, 0, stream.settings.partitions);
            catalog.streams.insert_mut(stream.id, Arc::new(stream));
        }
        for deletion in state.deletions {
            let deletion = StreamDeletion::try_from(deletion).map_err(to_unsupported_error)?;
            catalog.stream_deletions.insert_mut(deletion.stream.id, Arc::new(deletion));
        }
        for trim_cursor in state.trimmed {
            let trim_cursor = parse_cursor(&trim_cursor).map_err(to_unsupported_error)?;
            catalog.trim_cursors.insert_mut(trim_cursor.stream, Arc::new(trim_cursor));
        }
        for trim_times in state.trim_times {
            let trim_times =
                super::trim_times::TrimTimes::try_from(trim_times).map_err(to_unsupported_error)?;
            catalog.trim_times.insert_mut(trim_times.stream, Arc::new(trim_times));
        }
        for horizon in state.compaction_horizons {
            let horizon = CompactionHorizon::from_wire(horizon).map_err(to_unsupported_error)?;
            catalog.compaction_horizons.insert_mut(horizon.compact_before.stream, horizon);
        }
        catalog.tiers = super::tiers::Tiers::from_wire(state.tiers).map_err(to_unsupported_error)?;
        catalog.link_settings =
            super::links::LinkSettingsTable::from_wire(state.links).map_err(to_unsupported_error)?;
        catalog.shard_sets = shard_sets_from_wire(state.shard_sets).map_err(to_unsupported_error)?;
        catalog.moves = super::move_rows::StreamMoves::from_wire(state.stream_moves.unwrap_or_default())
            .map_err(to_unsupported_error)?;
        for row in state.share_groups {
            catalog.share_groups.put(row).map_err(to_unsupported_error)?;
        }
        for audit_event in state.audit_waiting {
            catalog.pending_audit_events.insert_mut(audit_event.number, audit_event.event);
        }
        for recorded_reply in state.answered {
            let request_id: RequestId =
                parse_request_id(&recorded_reply.request_id).map_err(to_unsupported_error)?;
            let reply = recorded_reply
                .reply
                .ok_or_else(|| damaged_error("the stored result of a recent request is missing"))?;
            let outcome =
                reply_from_wire(reply).map_err(to_unsupported_error)?.map_err(to_unsupported_error)?;
            catalog.recent_replies.push_back(Arc::new(RecordedReply { request_id, outcome }));
        }
        Ok(catalog)
    }
}

fn recorded_reply_to_wire(recorded_reply: &RecordedReply) -> v1::CatalogAnswered {
    v1::CatalogAnswered {
        request_id: Bytes::copy_from_slice(recorded_reply.request_id.0.as_bytes()),
        reply: Some((&recorded_reply.outcome).into()),
    }
}
