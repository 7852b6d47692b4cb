//! Lists a region's active groups for the group statistics, with their members and positions. A group's state comes
//! from its coordinator's memory if the group is loaded, and otherwise from the shard's log.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use meridian_coordination::group::Group;
use meridian_coordination::kafka::stored::{
    PROXY_MEMBER_INSTANCE_ID, StreamMembershipSummary, decode_membership, domain_membership_row_key,
    membership_row_key, summarise_members_by_stream,
};
use meridian_coordination::queue_settings::QueueSettings;
use meridian_coordination::stored::{GroupId, decode_group};
use meridian_coordination::subscription::OriginFilter;
use meridian_metadata::catalog::Catalog;
use meridian_reads::residency::stores_stream;
use meridian_storage::StateRow;
use meridian_types::{Cursor, ShardId, StreamId, StreamName};
use meridian_wire::v1;

use super::rows::{ROWS_PER_PAGE, RowPageSource, RowReader, ShardUnreadable};
use crate::lag::lag_origins;
use crate::lookup::GroupRecord;
use crate::runtime::coordinator::GroupCell;

const MAX_CONCURRENT_SHARD_SCANS: usize = 8;
/// Pages of Kafka memberships are small, because one such row can take megabytes.
const MEMBERSHIP_ROWS_PER_PAGE: usize = 8;
/// Maximum size of the rows that a scan reads for one queue that is not in memory. An idle queue has few rows, but a
/// mirrored queue can have a million jobs.
const MAX_ROW_BYTES_PER_QUEUE: usize = 4 << 20;
/// Maximum total size of the rows that one scan reads for queues that are not in memory.
const MAX_QUEUE_ROW_BYTES_PER_SCAN: usize = 64 << 20;

/// A shard that this node leads.
pub(super) struct LocallyLedShard {
    /// A lower bound on how long this node has led the shard.
    pub leadership_duration: Duration,
    pub group_cells: HashMap<GroupId, Arc<GroupCell>>,
}

/// The source of a work queue's state.
pub(super) enum QueueStateSource {
    InCoordinator(Arc<GroupCell>),
    Stored {
        settings: QueueSettings,
        term: u64,
        rows: Vec<StateRow>,
    },
    /// The queue's rows exceed the memory limits of a pass.
    TooLarge,
}

/// A group or queue without its lag.
pub(super) struct ScannedGroup {
    pub id: GroupId,
    pub term: u64,
    pub is_global: bool,
    pub committed_at_ms: u64,
    /// Number of members of a consumer group. 0 for a queue.
    pub member_count: usize,
    pub is_rebalancing: bool,
    /// The committed position of a consumer group, or the start position of a queue.
    pub cursor: Cursor,
    pub lag_origins: OriginFilter,
    pub queue_state_source: Option<QueueStateSource>,
    /// Whether `member_count` includes a proxy member, which represents all members of a Kafka group.
    has_kafka_proxy_member: bool,
}

impl ScannedGroup {
    fn new(
        catalog: &Catalog,
        id: GroupId,
        group: &Group,
        queue_state_source: Option<QueueStateSource>,
    ) -> Self {
        Self {
            id,
            term: group.effective_term(),
            is_global: group.is_global,
            committed_at_ms: group.last_commit_time().0,
            member_count: group.members.len(),
            is_rebalancing: group.is_rebalancing(),
            cursor: group.resume_cursor(|_| true),
            lag_origins: lag_origins(catalog, group),
            queue_state_source,
            has_kafka_proxy_member: group
                .members
                .values()
                .any(|member| member.instance_name == PROXY_MEMBER_INSTANCE_ID),
        }
    }

    /// Describes a group that is in memory. Returns `None` if it was deleted or is active in another region.
    fn from_cell(catalog: &Catalog, id: GroupId, cell: &Arc<GroupCell>) -> Option<Self> {
        // `GroupCell::lock` would mark the group as used, and so keep it in memory.
        let state = cell.state.get()?.lock();
        let queue = state.queue_state.as_ref().map(|_| QueueStateSource::InCoordinator(cell.clone()));
        Some(Self::new(catalog, id, state.group.as_ref()?, queue))
    }
}

/// One pass over the rows of a region's groups.
pub(super) struct GroupScan<'a> {
    pub catalog: &'a Catalog,
    pub page_source: RowPageSource<'a>,
    /// The prefix of the keys of the groups to list.
    pub key_prefix: Vec<u8>,
    /// If set, only the groups that these shards coordinate are listed. Otherwise all groups are read from their rows.
    pub led_shards: Option<BTreeMap<ShardId, LocallyLedShard>>,
    pub queue_row_bytes_read: AtomicUsize,
}

impl GroupScan<'_> {
    /// Returns the groups in `shards`, by stream. Omits the shards that cannot be read.
    pub async fn run(self, shards: Vec<ShardId>) -> HashMap<StreamId, Vec<ScannedGroup>> {
        let scans: Vec<_> = shards.into_iter().map(|shard| self.scan_shard(shard)).collect();
        let results: Vec<_> =
            futures::stream::iter(scans).buffered(MAX_CONCURRENT_SHARD_SCANS).collect().await;
        // While a group is being loaded after a restore, the shards of two incarnations can both list it. Keep the
        // entry from the later shard.
        let groups: BTreeMap<GroupId, ScannedGroup> =
            results.into_iter().flatten().flatten().map(|group| (group.id.clone(), group)).collect();
        let mut groups_by_stream: HashMap<StreamId, Vec<ScannedGroup>> = HashMap::new();
        for (id, group) in groups {
            groups_by_stream.entry(id.stream).or_default().push(group);
        }
        groups_by_stream
    }

    async fn scan_shard(&self, shard: ShardId) -> Result<Vec<ScannedGroup>, ShardUnreadable> {
        let mut reader = RowReader::new(&self.page_source, self.key_prefix.len());
        let mut groups = Vec::new();
        // Each page is read on another thread, so the task yields at least once per page.
        while let Some(row) = reader.next_row(shard, &self.key_prefix, ROWS_PER_PAGE).await? {
            let (Some(id), Some(stored_group)) =
                (GroupId::from_group_key(&row.key), decode_group(&row.value))
            else {
                continue;
            };
            groups.extend(self.scan_group(&mut reader, id, GroupRecord { shard, stored_group }).await?);
        }
        count_kafka_members(&mut reader, shard, &mut groups).await;
        Ok(groups)
    }

    async fn scan_group(
        &self,
        reader: &mut RowReader<'_>,
        id: GroupId,
        record: GroupRecord,
    ) -> Result<Option<ScannedGroup>, ShardUnreadable> {
        if !self.is_valid_record(&id, &record) {
            return Ok(None);
        }
        let led_shard = match &self.led_shards {
            None => None,
            Some(led_shards) => {
                let coordinator_shard = self.coordinator_shard(&id, &record);
                let Some(led_shard) = coordinator_shard.and_then(|shard| led_shards.get(&shard)) else {
                    return Ok(None);
                };
                Some(led_shard)
            }
        };
        // Check this for a loaded group too, because an idle coordinator does not notice a takeover.
        if self.is_record_superseded(reader, &id, &record).await {
            return Ok(None);
        }
        let cell = led_shard.and_then(|led_shard| led_shard.group_cells.get(&id));
        if let Some(cell) = cell.filter(|cell| cell.state.initialized()) {
            return Ok(ScannedGroup::from_cell(self.catalog, id, cell));
        }
        let (prefix, mut positions) = (id.positions_key_prefix(), Vec::new());
        while let Some(row) = reader.next_row(record.shard, &prefix, ROWS_PER_PAGE).await? {
            positions.push(row);
        }
        let Some(mut group) = Group::from_rows(&record.stored_group, &positions, Instant::now()) else {
            return Ok(None);
        };
        if let Some(led_shard) = led_shard {
            // Drop the members whose sessions must have expired. The group is not in memory, so no heartbeat has
            // arrived since this node became the leader.
            group.members.retain(|_, member| member.session_timeout > led_shard.leadership_duration);
        }
        let queue = match group.queue_settings.clone() {
            Some(settings) => Some(match self.read_queue_rows(reader, &id, record.shard).await? {
                Some(rows) => QueueStateSource::Stored { settings, term: group.term, rows },
                None => QueueStateSource::TooLarge,
            }),
            None => None,
        };
        Ok(Some(ScannedGroup::new(self.catalog, id, &group, queue)))
    }

    /// Whether `record` describes an existing group of an existing stream, and was read from the shard that should
    /// store it.
    fn is_valid_record(&self, id: &GroupId, record: &GroupRecord) -> bool {
        let origin = record.shard.origin;
        !record.stored_group.deleted
            && self
                .catalog
                .stream(id.stream)
                .is_some_and(|row| stores_stream(self.catalog, origin.region, row))
            && self.catalog.shard_of_group(origin, id.tenant, &id.name) == Some(record.shard)
            && StreamName::new(id.name.as_str()).is_ok()
    }

    /// Returns the shard whose leader coordinates the group. It is not the record's shard if the region was restored
    /// and the group has not been loaded since.
    fn coordinator_shard(&self, id: &GroupId, record: &GroupRecord) -> Option<ShardId> {
        let origin = self.catalog.region(record.shard.origin.region)?.origin();
        self.catalog.shard_of_group(origin, id.tenant, &id.name)
    }

    /// Whether another incarnation, or for a global group another region, has replaced the record. Shards that cannot
    /// be read are ignored.
    async fn is_record_superseded(
        &self,
        reader: &mut RowReader<'_>,
        id: &GroupId,
        record: &GroupRecord,
    ) -> bool {
        let key = id.group_key();
        for shard in self.other_shards_of_group(id, record) {
            if let Ok(Some(row)) = reader.next_row(shard, &key, ROWS_PER_PAGE).await
                && let Some(stored_group) = decode_group(&row.value)
                && record.is_superseded_by(&GroupRecord { shard, stored_group })
            {
                return true;
            }
        }
        false
    }

    /// Returns the other shards that may have a record of the same group.
    fn other_shards_of_group(&self, id: &GroupId, record: &GroupRecord) -> Vec<ShardId> {
        let (own_origin, group) = (record.shard.origin, &record.stored_group);
        let may_move = group.scope() == v1::GroupScope::Global || group.provisional;
        // A failover domain, even one that has since been deleted, may have adopted a regional group in another region.
        let homes = self.catalog.homes();
        let may_be_adopted = homes.domain_revision() > 0 && homes.home_of_any_stream(id.stream).is_some();
        self.catalog
            .regions()
            .filter(|region| may_move || may_be_adopted || region.id == own_origin.region)
            .flat_map(|region| region.origins())
            .filter(|origin| *origin != own_origin)
            .filter_map(|origin| self.catalog.shard_of_group(origin, id.tenant, &id.name))
            .collect()
    }

    /// Returns a queue's rows in key order, or `None` if they exceed the memory limits.
    async fn read_queue_rows(
        &self,
        reader: &mut RowReader<'_>,
        id: &GroupId,
        shard: ShardId,
    ) -> Result<Option<Vec<StateRow>>, ShardUnreadable> {
        let used_bytes = self.queue_row_bytes_read.load(Ordering::Relaxed);
        let max_bytes = MAX_ROW_BYTES_PER_QUEUE.min(MAX_QUEUE_ROW_BYTES_PER_SCAN.saturating_sub(used_bytes));
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for prefix in [id.settled_rows_key_prefix(), id.jobs_key_prefix(), id.dead_letters_key()] {
            while let Some(row) = reader.next_row(shard, &prefix, ROWS_PER_PAGE).await? {
                bytes += row.encoded_len();
                if bytes > max_bytes {
                    return Ok(None);
                }
                rows.push(row);
            }
        }
        self.queue_row_bytes_read.fetch_add(bytes, Ordering::Relaxed);
        Ok(Some(rows))
    }
}

/// Replaces the proxy member of each Kafka group with the Kafka members that read the group's stream. The proxy counts
/// as one member if the membership is not stored or cannot be read. `groups` must be in key order.
async fn count_kafka_members(reader: &mut RowReader<'_>, shard: ShardId, groups: &mut [ScannedGroup]) {
    let mut current_key = Vec::new();
    let mut current_members: BTreeMap<StreamId, StreamMembershipSummary> = BTreeMap::new();
    for group in groups {
        if !group.has_kafka_proxy_member {
            continue;
        }
        // Groups with the same name on different streams share one Kafka membership row, so read that row only once.
        let key = membership_row_key(group.id.tenant, &group.id.name);
        if key != current_key {
            let mut row = reader.next_row(shard, &key, MEMBERSHIP_ROWS_PER_PAGE).await.ok().flatten();
            if row.as_ref().is_none_or(|row| row.value.is_empty()) {
                let domain_key = domain_membership_row_key(group.id.tenant, &group.id.name);
                row = reader.next_row(shard, &domain_key, MEMBERSHIP_ROWS_PER_PAGE).await.ok().flatten();
            }
            current_members = summarise_members_by_stream(decode_membership(row.as_ref()), Instant::now());
            current_key = key;
        }
        if let Some(kafka_members) = current_members.get(&group.id.stream) {
            group.member_count = group.member_count - 1 + kafka_members.member_count;
            group.is_rebalancing |= kafka_members.is_rebalancing;
        }
    }
}
