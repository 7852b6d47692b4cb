//! Converts catalog types to and from their protobuf form in the log, in replies and in snapshots.

use std::sync::Arc;

use bytes::Bytes;
use meridian_types::{
    ClusterUuid, Cursor, DiskUuid, Incarnation, NodeId, RegionId, RegionName, StreamId, StreamName, TenantId,
    TenantName, Timestamp,
};
use meridian_wire::v1;
use meridian_wire::v1::catalog_audit::Change as WireAudit;
use meridian_wire::v1::catalog_command::Change as WireChange;
use meridian_wire::v1::catalog_reply::Reply as WireReply;
use uuid::Uuid;

use super::command::{
    AuditChange, BootstrapCluster, CatalogChange, Command, CreateStream, RecordDeletionProgress, RequestId,
    UpdateStream,
};
use super::error::{CatalogError, CatalogErrorCode, malformed_error};
use super::fields::{
    field_to_u16, invalid_name_error, parse_cursor, parse_uuid, shard_range_from_wire, shard_range_to_wire,
};
use super::past_incarnation::{PastIncarnation, past_incarnation_from_legacy_seqs};
use super::region_state::RegionState;
use super::removal_step::{removal_from_wire, removal_to_wire};
use super::reply::{CommandOutcome, Reply};
use super::restore_command::{PendingRestore, RestoreRegion};
use super::rows::{
    NodeRow, RegionRetention, RegionRow, StreamDeletion, StreamRow, StreamSettings, TenantRow,
};
use super::shard_set_wire::{priority_from_wire, priority_to_wire, region_names_from_wire};

impl From<&Command> for v1::CatalogCommand {
    fn from(command: &Command) -> Self {
        let change = match &command.change {
            CatalogChange::BootstrapCluster(genesis) => WireChange::Genesis(v1::CatalogGenesis {
                cluster_uuid: genesis.cluster.to_string(),
                feature_level: genesis.feature_level,
                regions: genesis.regions.iter().map(Into::into).collect(),
                nodes: genesis.founders.iter().map(Into::into).collect(),
            }),
            CatalogChange::CreateStream(create) => WireChange::CreateStream(v1::CatalogCreateStream {
                tenant_id: create.tenant.0,
                name: create.name.to_string(),
                settings: Some((&create.settings).into()),
            }),
            CatalogChange::UpdateStream(update) => WireChange::UpdateStream(v1::CatalogUpdateStream {
                stream_id: update.id.0,
                settings: Some((&update.settings).into()),
                expected_version: update.expected_version.unwrap_or(0),
            }),
            CatalogChange::RestoreStream(change) => {
                WireChange::RestoreStream(v1::CatalogRestoreStream::clone(change))
            }
            CatalogChange::RecordTrimTimes(times) => WireChange::NoteTrimTimes(times.into()),
            CatalogChange::AdvanceHorizons(command) => WireChange::AdvanceHorizons(command.clone()),
            CatalogChange::Tiers(command) => WireChange::ChangeTiers(command.as_ref().clone()),
            CatalogChange::PutShareGroup(row) => WireChange::PutShareGroup(row.clone()),
            CatalogChange::UpdateLink(update) => WireChange::UpdateLink(update.into()),
            CatalogChange::ShardSets(change) => WireChange::ChangeShardSets(change.into()),
            CatalogChange::TrimStream(trim_cursor) => {
                WireChange::TrimStream(v1::CatalogTrimStream { before: trim_cursor.to_bytes().into() })
            }
            CatalogChange::DeleteStream(id) => {
                WireChange::DeleteStream(v1::CatalogDeleteStream { stream_id: id.0 })
            }
            CatalogChange::RegisterNode(node) => {
                WireChange::RegisterNode(v1::CatalogRegisterNode { node: Some(node.into()) })
            }
            CatalogChange::RaiseShardEra(shard) => WireChange::RaiseShardEra((*shard).into()),
            CatalogChange::SetNodeZone(zone) => WireChange::SetNodeZone(zone.into()),
            CatalogChange::MoveStream(command) => {
                WireChange::MoveStream(v1::CatalogMoveChange::clone(command))
            }
            CatalogChange::RemoveNode(id) => WireChange::RemoveNode(v1::CatalogRemoveNode { id: id.0 }),
            CatalogChange::BeginRegionRestore(pending) => WireChange::BeginRegionRestore(pending.into()),
            CatalogChange::RestoreRegion(restore) => WireChange::RestoreRegion(restore.into()),
            CatalogChange::RecordDeletionProgress(settle) => {
                WireChange::SettleDeletion(v1::CatalogSettleDeletion {
                    stream_id: settle.stream.0,
                    heard: settle.acked_nodes.iter().map(|node| node.0).collect(),
                    decided: settle
                        .stray_events_resolved_before
                        .as_ref()
                        .map(Cursor::to_bytes)
                        .unwrap_or_default()
                        .into(),
                })
            }
            CatalogChange::ChangeAccess(change) => WireChange::ChangeAccess(change.into()),
            CatalogChange::Region(change) => WireChange::ChangeRegion(change.into()),
            CatalogChange::RemoveRegion(region, step) => {
                WireChange::RemoveRegion(removal_to_wire(*region, step))
            }
            CatalogChange::Audit(change) => WireChange::Audit(change.into()),
            CatalogChange::Billing(change) => WireChange::Billing(v1::CatalogBilling::clone(change)),
            CatalogChange::Failovers(change) => {
                WireChange::ChangeFailovers(v1::CatalogFailoverChange::clone(change))
            }
            CatalogChange::Homes(change) => WireChange::ChangeHomes(v1::CatalogHomeChange::clone(change)),
            CatalogChange::Schemas(change) => WireChange::ChangeSchemas(v1::SchemaCommand::clone(change)),
            CatalogChange::RaiseFeatureLevel(level) => {
                WireChange::RaiseFeatureLevel(v1::CatalogRaiseFeatureLevel { level: *level })
            }
        };
        Self {
            request_id: Bytes::copy_from_slice(command.request_id.0.as_bytes()),
            at_ms: command.proposed_at.0,
            change: Some(change),
        }
    }
}

impl TryFrom<v1::CatalogCommand> for Command {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogCommand) -> Result<Self, CatalogError> {
        let change = match wire.change.ok_or_else(|| malformed_error("the command contains no change"))? {
            WireChange::Genesis(genesis) => CatalogChange::BootstrapCluster(BootstrapCluster {
                cluster: ClusterUuid(parse_uuid("cluster uuid", &genesis.cluster_uuid)?),
                feature_level: genesis.feature_level,
                regions: genesis.regions.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
                founders: genesis.nodes.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            }),
            WireChange::CreateStream(create) => CatalogChange::CreateStream(CreateStream {
                tenant: TenantId(create.tenant_id),
                name: StreamName::new(create.name).map_err(|e| invalid_name_error(&e))?,
                settings: settings_from_wire(create.settings)?,
            }),
            WireChange::UpdateStream(update) => CatalogChange::UpdateStream(UpdateStream {
                id: StreamId(update.stream_id),
                settings: settings_from_wire(update.settings)?,
                expected_version: (update.expected_version > 0).then_some(update.expected_version),
            }),
            WireChange::RestoreStream(change) => CatalogChange::RestoreStream(Box::new(change)),
            WireChange::TrimStream(trim) => CatalogChange::TrimStream(parse_cursor(&trim.before)?),
            WireChange::NoteTrimTimes(times) => CatalogChange::RecordTrimTimes(times.try_into()?),
            WireChange::AdvanceHorizons(command) => CatalogChange::AdvanceHorizons(command),
            WireChange::ChangeTiers(command) => CatalogChange::Tiers(Box::new(command)),
            WireChange::PutShareGroup(row) => CatalogChange::PutShareGroup(row),
            WireChange::UpdateLink(update) => CatalogChange::UpdateLink(update.try_into()?),
            WireChange::ChangeShardSets(change) => CatalogChange::ShardSets(change.try_into()?),
            WireChange::DeleteStream(delete) => CatalogChange::DeleteStream(StreamId(delete.stream_id)),
            WireChange::RegisterNode(register) => CatalogChange::RegisterNode(
                register
                    .node
                    .ok_or_else(|| malformed_error("the registration contains no node"))?
                    .try_into()?,
            ),
            WireChange::RaiseShardEra(shard) => CatalogChange::RaiseShardEra(
                meridian_types::ShardId::try_from(&shard)
                    .map_err(|error| malformed_error(error.to_string()))?,
            ),
            WireChange::SetNodeZone(zone) => CatalogChange::SetNodeZone(
                crate::zones::NodeZone::try_from(zone).map_err(|error| malformed_error(error.to_string()))?,
            ),
            WireChange::MoveStream(command) => CatalogChange::MoveStream(Box::new(command)),
            WireChange::RemoveNode(remove) => CatalogChange::RemoveNode(NodeId(remove.id)),
            WireChange::BeginRegionRestore(pending) => CatalogChange::BeginRegionRestore(pending.try_into()?),
            WireChange::RestoreRegion(restore) => CatalogChange::RestoreRegion(restore.try_into()?),
            WireChange::SettleDeletion(settle) => {
                CatalogChange::RecordDeletionProgress(RecordDeletionProgress {
                    stream: StreamId(settle.stream_id),
                    acked_nodes: settle.heard.into_iter().map(NodeId).collect(),
                    stray_events_resolved_before: Some(settle.decided)
                        .filter(|bytes| !bytes.is_empty())
                        .map(|b| parse_cursor(&b))
                        .transpose()?,
                })
            }
            WireChange::ChangeAccess(change) => CatalogChange::ChangeAccess(change.try_into()?),
            WireChange::ChangeRegion(change) => CatalogChange::Region(change.try_into()?),
            WireChange::RemoveRegion(removal) => {
                let (region, step) = removal_from_wire(removal)?;
                CatalogChange::RemoveRegion(region, step)
            }
            WireChange::Audit(change) => CatalogChange::Audit(change.try_into()?),
            WireChange::Billing(change) => CatalogChange::Billing(Box::new(change)),
            WireChange::ChangeFailovers(change) => CatalogChange::Failovers(Box::new(change)),
            WireChange::ChangeHomes(change) => CatalogChange::Homes(Box::new(change)),
            WireChange::ChangeSchemas(change) => CatalogChange::Schemas(Box::new(change)),
            WireChange::RaiseFeatureLevel(raise) => CatalogChange::RaiseFeatureLevel(raise.level),
        };
        Ok(Self {
            request_id: parse_request_id(&wire.request_id)?,
            proposed_at: Timestamp(wire.at_ms),
            change,
        })
    }
}

impl From<&AuditChange> for v1::CatalogAudit {
    fn from(change: &AuditChange) -> Self {
        let change = match change {
            AuditChange::CreateStream => WireAudit::Open(v1::CatalogOpenAudit {}),
            AuditChange::CreateRestoredStream => WireAudit::OpenRestored(v1::CatalogOpenAudit {}),
            AuditChange::BufferEvent(event) => WireAudit::Keep(event.clone()),
            AuditChange::RemovePublishedEvents(numbers) => {
                WireAudit::Published(v1::CatalogAuditPublished { numbers: numbers.clone() })
            }
        };
        Self { change: Some(change) }
    }
}

impl TryFrom<v1::CatalogAudit> for AuditChange {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogAudit) -> Result<Self, CatalogError> {
        Ok(
            match wire.change.ok_or_else(|| {
                malformed_error("internal error: a request to change the audit stream specifies no operation")
            })? {
                WireAudit::Open(_) => Self::CreateStream,
                WireAudit::OpenRestored(_) => Self::CreateRestoredStream,
                WireAudit::Keep(event) => Self::BufferEvent(event),
                WireAudit::Published(published) => Self::RemovePublishedEvents(published.numbers),
            },
        )
    }
}

impl From<&RestoreRegion> for v1::CatalogRestoreRegion {
    fn from(restore: &RestoreRegion) -> Self {
        Self {
            region: u32::from(restore.region.0),
            incarnation: u32::from(restore.expected_incarnation.0),
            voters: restore.voters_without_quorum.iter().map(|node| node.0).collect(),
            lost: restore.lost_nodes.iter().map(|node| node.0).collect(),
            recovered: Vec::new(),
            past: restore.past_incarnations.iter().map(Into::into).collect(),
            continue_offsets: restore.continues_offsets,
        }
    }
}

impl TryFrom<v1::CatalogRestoreRegion> for RestoreRegion {
    type Error = CatalogError;

    fn try_from(restore: v1::CatalogRestoreRegion) -> Result<Self, CatalogError> {
        let region = RegionId(field_to_u16("region", restore.region)?);
        let expected_incarnation = Incarnation(field_to_u16("incarnation", restore.incarnation)?);
        Ok(Self {
            region,
            expected_incarnation,
            voters_without_quorum: restore.voters.into_iter().map(NodeId).collect(),
            lost_nodes: restore.lost.into_iter().map(NodeId).collect(),
            continues_offsets: restore.continue_offsets,
            past_incarnations: past_incarnations_from_wire(
                region,
                expected_incarnation.0,
                restore.recovered,
                restore.past,
            )?,
        })
    }
}

impl From<&PendingRestore> for v1::CatalogPendingRestore {
    fn from(pending: &PendingRestore) -> Self {
        Self {
            restore: Some((&pending.restore).into()),
            unreachable: pending.unreachable_nodes.iter().map(|node| node.0).collect(),
        }
    }
}

impl TryFrom<v1::CatalogPendingRestore> for PendingRestore {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogPendingRestore) -> Result<Self, CatalogError> {
        let restore = wire.restore.ok_or_else(|| malformed_error("the pending restore names no region"))?;
        Ok(Self {
            restore: restore.try_into()?,
            unreachable_nodes: wire.unreachable.into_iter().map(NodeId).collect(),
        })
    }
}

/// Decodes how much data survives from a restored region's earlier incarnations. `legacy_recovered_seqs` is the legacy
/// field, which describes only `ended_incarnation`.
fn past_incarnations_from_wire(
    region: RegionId,
    ended_incarnation: u16,
    legacy_recovered_seqs: Vec<u64>,
    wire: Vec<v1::PastShards>,
) -> Result<Vec<PastIncarnation>, CatalogError> {
    let past_incarnations = wire.into_iter().map(PastIncarnation::try_from);
    past_incarnation_from_legacy_seqs(region, ended_incarnation, legacy_recovered_seqs)
        .map(Ok)
        .into_iter()
        .chain(past_incarnations)
        .collect()
}

pub(super) fn parse_request_id(bytes: &[u8]) -> Result<RequestId, CatalogError> {
    Uuid::from_slice(bytes).map(RequestId).map_err(|_| malformed_error("a request id must have 16 bytes"))
}

pub(super) fn settings_from_wire(wire: Option<v1::StreamSettings>) -> Result<StreamSettings, CatalogError> {
    wire.ok_or_else(|| malformed_error("the stream has no settings"))?.try_into()
}

impl From<&StreamSettings> for v1::StreamSettings {
    fn from(settings: &StreamSettings) -> Self {
        Self {
            partitions: settings.partitions,
            retention_ms: settings.retention_ms,
            retention_bytes: settings.retention_bytes,
            labels: settings.labels.clone(),
            region_retention: settings
                .region_retention
                .iter()
                .map(|(region, retention)| {
                    let RegionRetention { retention_ms, retention_bytes } = *retention;
                    (region.to_string(), v1::RegionRetention { retention_ms, retention_bytes })
                })
                .collect(),
            min_regions: settings.min_regions,
            deletion_protection: settings.deletion_protection.then_some(true),
            regions: (!settings.regions.is_empty()).then(|| v1::StreamRegions {
                names: settings.regions.iter().map(ToString::to_string).collect(),
            }),
            priority: priority_to_wire(settings.priority),
            // The remaining protobuf fields are used only in requests. The catalog stores their values as stream
            // labels.
            ..Self::default()
        }
    }
}

impl TryFrom<v1::StreamSettings> for StreamSettings {
    type Error = CatalogError;

    fn try_from(wire: v1::StreamSettings) -> Result<Self, CatalogError> {
        let region = |(name, retention): (String, v1::RegionRetention)| {
            let v1::RegionRetention { retention_ms, retention_bytes } = retention;
            let name = RegionName::new(name).map_err(|e| invalid_name_error(&e))?;
            Ok((name, RegionRetention { retention_ms, retention_bytes }))
        };
        Ok(Self {
            partitions: wire.partitions,
            retention_ms: wire.retention_ms,
            retention_bytes: wire.retention_bytes,
            labels: wire.labels,
            region_retention: wire
                .region_retention
                .into_iter()
                .map(region)
                .collect::<Result<_, CatalogError>>()?,
            min_regions: wire.min_regions,
            deletion_protection: wire.deletion_protection.unwrap_or_default(),
            regions: region_names_from_wire(wire.regions.unwrap_or_default().names)?,
            priority: priority_from_wire(wire.priority)?,
        })
    }
}

impl From<&RegionRow> for v1::CatalogRegion {
    fn from(region: &RegionRow) -> Self {
        Self {
            id: u32::from(region.id.0),
            name: region.name.to_string(),
            incarnation: u32::from(region.incarnation.0),
            shards: u32::from(region.shard_count),
            founders: region.founders.iter().map(|node| node.0).collect(),
            recovered: Vec::new(),
            past: region.past_incarnations.iter().map(Into::into).collect(),
            state: match region.state {
                RegionState::Active => v1::RegionState::Unspecified.into(),
                state => v1::RegionState::from(state).into(),
            },
            added_at_ms: region.added_at.map(|time| time.0),
            activated_at_ms: region.activated_at.map(|time| time.0),
            history_from_ms: region.copy_history_from.map(|time| time.0),
            removal: region.removal.map(Into::into),
            pending_restore: region.pending_restore.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<v1::CatalogRegion> for RegionRow {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogRegion) -> Result<Self, CatalogError> {
        let (id, incarnation) =
            (field_to_u16("region", wire.id)?, field_to_u16("incarnation", wire.incarnation)?);
        Ok(Self {
            id: RegionId(id),
            state: wire.state().into(),
            added_at: wire.added_at_ms.map(Timestamp),
            activated_at: wire.activated_at_ms.map(Timestamp),
            copy_history_from: wire.history_from_ms.map(Timestamp),
            removal: wire.removal.map(Into::into),
            pending_restore: wire.pending_restore.map(PendingRestore::try_from).transpose()?,
            name: RegionName::new(wire.name).map_err(|e| invalid_name_error(&e))?,
            incarnation: Incarnation(incarnation),
            shard_count: field_to_u16("shards", wire.shards)?,
            founders: wire.founders.into_iter().map(NodeId).collect(),
            past_incarnations: past_incarnations_from_wire(
                RegionId(id),
                incarnation.saturating_sub(1),
                wire.recovered,
                wire.past,
            )?,
        })
    }
}

impl From<&NodeRow> for v1::CatalogNode {
    fn from(node: &NodeRow) -> Self {
        Self {
            id: node.id.0,
            region: u32::from(node.region.0),
            disk_uuid: node.disk.to_string(),
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
            max_feature_level: node.max_feature_level,
            added: node.added_after_bootstrap,
            replaces: node.replaced_node.map_or(0, |replaced_node| replaced_node.0),
        }
    }
}

impl TryFrom<v1::CatalogNode> for NodeRow {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogNode) -> Result<Self, CatalogError> {
        Ok(Self {
            id: NodeId(wire.id),
            region: RegionId(field_to_u16("region", wire.region)?),
            disk: DiskUuid(parse_uuid("disk uuid", &wire.disk_uuid)?),
            peer_address: wire.peer_address,
            client_address: wire.client_address,
            max_feature_level: wire.max_feature_level,
            added_after_bootstrap: wire.added,
            replaced_node: (wire.replaces > 0).then_some(NodeId(wire.replaces)),
        })
    }
}

impl From<&TenantRow> for v1::CatalogTenant {
    fn from(tenant: &TenantRow) -> Self {
        Self {
            id: tenant.id.0,
            name: tenant.name.to_string(),
            shards: tenant.shard_set_shards.map(shard_range_to_wire),
            regions_locked: tenant.regions_locked,
        }
    }
}

impl TryFrom<v1::CatalogTenant> for TenantRow {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogTenant) -> Result<Self, CatalogError> {
        Ok(Self {
            id: TenantId(wire.id),
            name: TenantName::new(wire.name).map_err(|e| invalid_name_error(&e))?,
            regions_locked: wire.regions_locked,
            shard_set_shards: wire.shards.map(shard_range_from_wire).transpose()?,
        })
    }
}

impl From<&StreamRow> for v1::CatalogStream {
    fn from(stream: &StreamRow) -> Self {
        Self {
            id: stream.id.0,
            tenant_id: stream.tenant.0,
            name: stream.name.to_string(),
            settings: Some((&stream.settings).into()),
            created_at_ms: stream.created_at.0,
            version: stream.version,
            grown_from: stream.past_partition_counts.clone(),
            shards: stream.shard_set_shards.map(shard_range_to_wire),
            placement: stream.placement.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<v1::CatalogStream> for StreamRow {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogStream) -> Result<Self, CatalogError> {
        Ok(Self {
            id: StreamId(wire.id),
            tenant: TenantId(wire.tenant_id),
            name: StreamName::new(wire.name).map_err(|e| invalid_name_error(&e))?,
            settings: settings_from_wire(wire.settings)?,
            created_at: Timestamp(wire.created_at_ms),
            version: wire.version,
            past_partition_counts: wire.grown_from,
            placement: wire.placement.map(|placement| Arc::new(placement.into())),
            shard_set_shards: wire.shards.map(shard_range_from_wire).transpose()?,
        })
    }
}

impl From<&StreamDeletion> for v1::CatalogDeletion {
    fn from(deletion: &StreamDeletion) -> Self {
        let pending_nodes = deletion.unconfirmed_nodes.iter();
        Self {
            stream: Some(deletion.stream.as_ref().into()),
            at_ms: deletion.deleted_at.0,
            unheard: pending_nodes
                .map(|(node, region)| v1::CatalogUnheard { node: node.0, region: u32::from(region.0) })
                .collect(),
            decided: deletion.stray_events_resolved_before.to_bytes().into(),
        }
    }
}

impl TryFrom<v1::CatalogDeletion> for StreamDeletion {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogDeletion) -> Result<Self, CatalogError> {
        let stream = wire.stream.ok_or_else(|| {
            malformed_error(
                "the catalog's record of a deleted stream is invalid: it does not specify the stream",
            )
        })?;
        let pending_nodes = wire.unheard.into_iter();
        Ok(Self {
            stream: Arc::new(stream.try_into()?),
            deleted_at: Timestamp(wire.at_ms),
            unconfirmed_nodes: pending_nodes
                .map(|row| Ok((NodeId(row.node), RegionId(field_to_u16("region", row.region)?))))
                .collect::<Result<_, CatalogError>>()?,
            stray_events_resolved_before: parse_cursor(&wire.decided)?,
        })
    }
}

impl From<&CommandOutcome> for v1::CatalogReply {
    fn from(outcome: &CommandOutcome) -> Self {
        let reply = match outcome {
            CommandOutcome::Bootstrapped(cluster) => {
                WireReply::Founded(v1::CatalogFounded { cluster_uuid: cluster.to_string() })
            }
            CommandOutcome::StreamCreated { stream, is_new } => {
                WireReply::StreamCreated(v1::CatalogStreamCreated {
                    stream: Some(stream.as_ref().into()),
                    created: *is_new,
                })
            }
            CommandOutcome::StreamUpdated(stream) => {
                WireReply::StreamUpdated(v1::CatalogStreamUpdated { stream: Some(stream.as_ref().into()) })
            }
            CommandOutcome::StreamDeleted(stream) => {
                WireReply::StreamDeleted(v1::CatalogStreamDeleted { stream: Some(stream.as_ref().into()) })
            }
            CommandOutcome::StreamTrimmed(stream) => {
                WireReply::StreamTrimmed(v1::CatalogStreamTrimmed { stream_id: stream.0 })
            }
            CommandOutcome::NodeRegistered(node) => {
                WireReply::NodeRegistered(v1::CatalogNodeRegistered { node: Some(node.as_ref().into()) })
            }
            CommandOutcome::NodeRemoved(id) => WireReply::NodeRemoved(v1::CatalogNodeRemoved { id: id.0 }),
            CommandOutcome::RegionRestored(region) => {
                WireReply::RegionRestored(v1::CatalogRegionRestored { region: Some(region.as_ref().into()) })
            }
            CommandOutcome::RegionChanged(region) => WireReply::RegionChanged(region.as_ref().into()),
            CommandOutcome::DeletionProgressRecorded(stream) => {
                WireReply::DeletionSettled(v1::CatalogDeletionSettled { stream_id: stream.0 })
            }
            CommandOutcome::AccessChanged(changed) => {
                WireReply::AccessChanged(v1::CatalogAccessChanged { changed: *changed })
            }
            CommandOutcome::HorizonsAdvanced => WireReply::HorizonsAdvanced(v1::CatalogHorizonsAdvanced {}),
            &CommandOutcome::TiersChanged(changed) => WireReply::TiersChanged(changed),
            CommandOutcome::AuditUpdated => WireReply::AuditNoted(v1::CatalogAuditNoted {}),
            &CommandOutcome::LinkUpdated(changed) => {
                WireReply::LinkUpdated(v1::CatalogLinkUpdated { changed })
            }
            &CommandOutcome::ShardSetsChanged(changed) => {
                WireReply::ShardSetsChanged(v1::CatalogShardSetChanged { changed })
            }
            CommandOutcome::ShareGroupStored(changed) => {
                WireReply::ShareGroupStored(v1::CatalogShareGroupStored { changed: *changed })
            }
            &CommandOutcome::BillingChanged { has_changed: changed, revision, first_invoice_number } => {
                WireReply::BillingChanged(v1::CatalogBillingChanged {
                    changed,
                    revision,
                    first_number: first_invoice_number,
                })
            }
            &CommandOutcome::HomesChanged(changed) => {
                WireReply::HomesChanged(v1::CatalogHomeChanged { changed })
            }
            CommandOutcome::SchemasChanged(reply) => WireReply::SchemasChanged(*reply),
            CommandOutcome::FeatureLevelRaised(level) => {
                WireReply::FeatureLevelRaised(v1::CatalogFeatureLevelRaised { level: *level })
            }
        };
        Self { reply: Some(reply) }
    }
}

pub(super) fn reply_to_wire(reply: &Reply) -> v1::CatalogReply {
    match reply {
        Ok(outcome) => outcome.into(),
        Err(error) => v1::CatalogReply {
            reply: Some(WireReply::Refused(v1::CatalogRefused {
                code: error.code.into(),
                message: error.message.clone(),
                details: error.details.clone(),
            })),
        },
    }
}

/// Decodes a reply. The outer error means that the reply is malformed, the inner error that the command was rejected.
pub(super) fn reply_from_wire(wire: v1::CatalogReply) -> Result<Reply, CatalogError> {
    let decode_stream = |stream: Option<v1::CatalogStream>| -> Result<Arc<StreamRow>, CatalogError> {
        Ok(Arc::new(stream.ok_or_else(|| malformed_error("the reply contains no stream"))?.try_into()?))
    };
    Ok(Ok(match wire.reply.ok_or_else(|| malformed_error("the reply is empty"))? {
        WireReply::Refused(refused) => {
            let code = CatalogErrorCode::try_from(refused.code).unwrap_or(CatalogErrorCode::Unspecified);
            return Ok(Err(CatalogError { code, message: refused.message, details: refused.details }));
        }
        WireReply::Founded(founded) => {
            CommandOutcome::Bootstrapped(ClusterUuid(parse_uuid("cluster uuid", &founded.cluster_uuid)?))
        }
        WireReply::StreamCreated(created) => {
            CommandOutcome::StreamCreated { stream: decode_stream(created.stream)?, is_new: created.created }
        }
        WireReply::StreamUpdated(updated) => CommandOutcome::StreamUpdated(decode_stream(updated.stream)?),
        WireReply::StreamDeleted(deleted) => CommandOutcome::StreamDeleted(decode_stream(deleted.stream)?),
        WireReply::StreamTrimmed(trimmed) => CommandOutcome::StreamTrimmed(StreamId(trimmed.stream_id)),
        WireReply::NodeRegistered(registered) => CommandOutcome::NodeRegistered(Arc::new(
            registered.node.ok_or_else(|| malformed_error("the reply contains no node"))?.try_into()?,
        )),
        WireReply::NodeRemoved(removed) => CommandOutcome::NodeRemoved(NodeId(removed.id)),
        WireReply::RegionRestored(restored) => CommandOutcome::RegionRestored(Arc::new(
            restored.region.ok_or_else(|| malformed_error("the reply contains no region"))?.try_into()?,
        )),
        WireReply::RegionChanged(region) => CommandOutcome::RegionChanged(Arc::new(region.try_into()?)),
        WireReply::DeletionSettled(settled) => {
            CommandOutcome::DeletionProgressRecorded(StreamId(settled.stream_id))
        }
        WireReply::AccessChanged(access) => CommandOutcome::AccessChanged(access.changed),
        WireReply::HorizonsAdvanced(_) => CommandOutcome::HorizonsAdvanced,
        WireReply::TiersChanged(changed) => CommandOutcome::TiersChanged(changed),
        WireReply::AuditNoted(_) => CommandOutcome::AuditUpdated,
        WireReply::ShareGroupStored(reply) => CommandOutcome::ShareGroupStored(reply.changed),
        WireReply::LinkUpdated(reply) => CommandOutcome::LinkUpdated(reply.changed),
        WireReply::ShardSetsChanged(reply) => CommandOutcome::ShardSetsChanged(reply.changed),
        WireReply::BillingChanged(v1::CatalogBillingChanged {
            changed,
            revision,
            first_number: first_invoice_number,
        }) => CommandOutcome::BillingChanged { has_changed: changed, revision, first_invoice_number },
        WireReply::HomesChanged(reply) => CommandOutcome::HomesChanged(reply.changed),
        WireReply::SchemasChanged(reply) => CommandOutcome::SchemasChanged(reply),
        WireReply::FeatureLevelRaised(raised) => CommandOutcome::FeatureLevelRaised(raised.level),
    }))
}
