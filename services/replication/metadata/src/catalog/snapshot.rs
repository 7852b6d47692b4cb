//! Encodes and decodes catalog snapshots, each a single protobuf message.

use std::sync::Arc;

use bytes::Bytes;
use meridian_types::{ClusterUuid, DiskUuid, NodeId, Timestamp};
use meridian_wire::v1;
use prost::Message as _;
use uuid::Uuid;

use super::command::RequestId;
use super::convert::{reply_from_wire, request_id};
use super::fields::cursor;
use super::quotas::count_partitions;
use super::refusal::Refusal;
use super::rows::{Deletion, NodeRow, RegionRow, StreamRow, TenantRow};
use super::state::{Answered, Catalog, Founded};
use super::{access_wire, billing};
use crate::machine::Unsupported;

/// Version of the [`v1::CatalogState`] layout. Adding a field keeps the version; changing a field's meaning increments
/// it.
const VERSION: u32 = 1;

impl Catalog {
    /// Encodes the catalog. Equal states produce equal bytes, because lists and maps are sorted by key.
    pub fn to_bytes(&self) -> Bytes {
        let mut state = v1::CatalogState {
            version: VERSION,
            cluster_uuid: self.cluster().map_or_else(String::new, |cluster| cluster.to_string()),
            founded_at_ms: self.founded.map_or(0, |founded| founded.at.0),
            feature_level: self.feature_level,
            revision: self.revision,
            regions: self.regions.values().map(|row| row.as_ref().into()).collect(),
            nodes: self.nodes.values().map(|row| row.as_ref().into()).collect(),
            tenants: self.tenants.values().map(|row| row.as_ref().into()).collect(),
            streams: self.streams.values().map(|row| row.as_ref().into()).collect(),
            next_stream_id: self.next_stream,
            next_tenant_id: self.next_tenant,
            answered: self.answered.iter().map(|answered| answered_to_wire(answered)).collect(),
            removed_nodes: self
                .removed
                .iter()
                .map(|(id, disk)| v1::CatalogRemovedNode { id: id.0, disk_uuid: disk.to_string() })
                .collect(),
            deletions: self.deletions.values().map(|deletion| deletion.as_ref().into()).collect(),
            audit_waiting: self
                .audit_waiting
                .iter()
                .map(|(number, event)| v1::CatalogAuditEvent { number: *number, event: event.clone() })
                .collect(),
            trimmed: self.trimmed.values().map(|before| before.to_bytes().into()).collect(),
            trim_times: self.trim_times.values().map(|times| times.as_ref().into()).collect(),
            share_groups: self.share_groups.to_wire(),
            billing: billing::store(&self.billing),
            ..v1::CatalogState::default()
        };
        access_wire::store(&self.access, &mut state);
        state.encode_to_vec().into()
    }

    /// The inverse of [`Catalog::to_bytes`].
    ///
    /// # Errors
    /// [`UnsupportedError`] if the bytes are damaged or have a newer layout.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Unsupported> {
        let bad = |what: &str| Unsupported(format!("the catalog snapshot is damaged: {what}"));
        let mut state = v1::CatalogState::decode(bytes).map_err(|e| bad(&e.to_string()))?;
        if state.version != VERSION {
            return Err(Unsupported(format!(
                "the catalog snapshot has layout {}, but this release supports layout {VERSION}; run the \
                 newer release",
                state.version
            )));
        }
        let refused = |refusal: Refusal| bad(&refusal.message);
        let mut catalog = Self {
            feature_level: state.feature_level,
            revision: state.revision,
            next_stream: state.next_stream_id,
            next_tenant: state.next_tenant_id,
            ..Self::default()
        };
        catalog.access = access_wire::restore(&mut state).map_err(refused)?;
        catalog.billing = billing::restore(state.billing).map_err(refused)?;
        if !state.cluster_uuid.is_empty() {
            let cluster = Uuid::parse_str(&state.cluster_uuid).map_err(|_| bad("invalid cluster UUID"))?;
            catalog.founded =
                Some(Founded { cluster: ClusterUuid(cluster), at: Timestamp(state.founded_at_ms) });
        }
        for region in state.regions {
            let region = RegionRow::try_from(region).map_err(refused)?;
            catalog.regions.insert_mut(region.id, Arc::new(region));
        }
        for node in state.nodes {
            let node = NodeRow::try_from(node).map_err(refused)?;
            catalog.nodes.insert_mut(node.id, Arc::new(node));
        }
        for removed in state.removed_nodes {
            let disk =
                Uuid::parse_str(&removed.disk_uuid).map_err(|_| bad("invalid UUID of a removed disk"))?;
            catalog.removed.insert_mut(NodeId(removed.id), DiskUuid(disk));
        }
        for tenant in state.tenants {
            let tenant = TenantRow::try_from(tenant).map_err(refused)?;
            catalog.insert_tenant(tenant);
        }
        for stream in state.streams {
            let stream = StreamRow::try_from(stream).map_err(refused)?;
            let mut names = catalog.names.get(&stream.tenant).cloned().unwrap_or_default();
            names.insert_mut(stream.name.clone(), stream.id);
            catalog.names.insert_mut(stream.tenant, names);
            count_partitions(&mut catalog, stream.tenant, 0, stream.settings.partitions);
            catalog.streams.insert_mut(stream.id, Arc::new(stream));
        }
        for deletion in state.deletions {
            let deletion = Deletion::try_from(deletion).map_err(refused)?;
            catalog.deletions.insert_mut(deletion.stream.id, Arc::new(deletion));
        }
        for before in state.trimmed {
            let before = cursor(&before).map_err(refused)?;
            catalog.trimmed.insert_mut(before.stream, Arc::new(before));
        }
        for times in state.trim_times {
            let times = super::trim_times::TrimTimes::try_from(times).map_err(refused)?;
            catalog.trim_times.insert_mut(times.stream, Arc::new(times));
        }
        for row in state.share_groups {
            catalog.share_groups.put(row).map_err(refused)?;
        }
        for waiting in state.audit_waiting {
            catalog.audit_waiting.insert_mut(waiting.number, waiting.event);
        }
        for answered in state.answered {
            let request: RequestId = request_id(&answered.request_id).map_err(refused)?;
            let reply = answered.reply.ok_or_else(|| bad("a recorded request has no reply"))?;
            let outcome = reply_from_wire(reply).map_err(refused)?.map_err(refused)?;
            catalog.answered.push_back(Arc::new(Answered { request, outcome }));
        }
        Ok(catalog)
    }
}

fn answered_to_wire(answered: &Answered) -> v1::CatalogAnswered {
    v1::CatalogAnswered {
        request_id: Bytes::copy_from_slice(answered.request.0.as_bytes()),
        reply: Some((&answered.outcome).into()),
    }
}
