//! Tracks a region's usage per stream: lane end offsets and sizes, stream lifetimes, and monthly totals per principal.
//! A stream's usage is also added to its tenant's totals.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use meridian_rating::{Meter, Month, UsageQuantity};
use meridian_types::{
    Boot, NodeId, Offset, Origin, Partition, RegionId, ShardId, StreamId, TenantId, Timestamp,
};
use meridian_wire::v1;

use crate::archive::LedgerArchive;
use crate::archived::Archived;
use crate::codec::persist_struct;
use crate::differences::RecentDiscrepancies;
use crate::events::UsageSource;
use crate::gateway_check::{IngressComparisonPass, StreamIngressComparison};
use crate::id_map::IdMap;
use crate::lane::{LaneReadingState, UsageScanVersion};
use crate::posting::FrameUsageCollector;
use crate::sums::{CounterMeter, GaugeChanges, GaugeMeter, sorted_list_entry_or_default};
use crate::time::SECOND_MS;

/// Identifies a stream of a tenant. Stream id 0 stands for the tenant's usage that belongs to no stream.
type StreamKey = (TenantId, StreamId);

fn tenant_and_optional_stream((tenant, stream): StreamKey) -> (TenantId, Option<StreamId>) {
    (tenant, (stream.0 != 0).then_some(stream))
}

/// The gateways' counts for one principal.
#[derive(Clone, Debug, Default, PartialEq)]
struct PrincipalUsage {
    ingress_bytes: UsageQuantity,
    egress_bytes: UsageQuantity,
    request_count: UsageQuantity,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct StreamMonthUsage {
    ingress_bytes: UsageQuantity,
    transfer_bytes: UsageQuantity,
    /// In the order of [`GaugeMeter::STORED_BYTES`].
    storage_changes: [GaugeChanges; 2],
    usage_by_principal: Vec<(Option<Arc<str>>, PrincipalUsage)>,
}

impl StreamMonthUsage {
    fn add(&mut self, other: &Self) {
        self.ingress_bytes += other.ingress_bytes;
        self.transfer_bytes += other.transfer_bytes;
        self.storage_changes
            .iter_mut()
            .zip(other.storage_changes)
            .for_each(|(sum, changes)| sum.add(changes));
        for (name, usage) in &other.usage_by_principal {
            let sum = sorted_list_entry_or_default(&mut self.usage_by_principal, name.clone());
            sum.ingress_bytes += usage.ingress_bytes;
            sum.egress_bytes += usage.egress_bytes;
            sum.request_count += usage.request_count;
        }
    }
}

/// One month's usage of a tenant's streams.
type ArchivedMonth = (Month, Archived<Vec<(StreamId, StreamMonthUsage)>>);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StreamUsage {
    pub lanes: Vec<((Origin, Partition), LaneReadingState)>,
    created_at: Option<Timestamp>,
    pub deleted_at: Option<Timestamp>,
    /// The start and end of each period that the stream spent in this region before it left and returned.
    earlier_lifetimes: Vec<(Timestamp, Timestamp)>,
    /// The highest `returns` of the applied creations and deletions.
    return_count: u32,
    /// The stream's usage by month. For an archived month, holds only the usage that arrived after archiving.
    usage_by_month: Vec<(Month, StreamMonthUsage)>,
    ingress_comparison: StreamIngressComparison,
}

impl StreamUsage {
    /// Sets a lane's stored bytes. The change takes effect at `change_time`, but never before the lane's previous
    /// change.
    fn set_stored_bytes(
        &mut self,
        tenant: TenantId,
        lane: (Origin, Partition),
        stored_bytes: [u64; 2],
        change_time: Timestamp,
        posting: &mut FrameUsageCollector<'_, '_>,
    ) {
        let lane_marks = sorted_list_entry_or_default(&mut self.lanes, lane);
        for (index, gauge) in GaugeMeter::STORED_BYTES.into_iter().enumerate() {
            let change_bytes = i128::from(stored_bytes[index]) - i128::from(lane_marks.stored_bytes[index]);
            if change_bytes == 0 {
                continue;
            }
            let change_time = posting
                .effective_time(change_time)
                .max(lane_marks.stored_bytes_changed_at)
                .max(self.created_at.unwrap_or_default());
            (lane_marks.stored_bytes[index], lane_marks.stored_bytes_changed_at) =
                (stored_bytes[index], change_time);
            sorted_list_entry_or_default(&mut self.usage_by_month, Month::of(change_time)).storage_changes
                [index]
                .add(GaugeChanges::new(change_bytes, change_time));
            posting.add_gauge_change(tenant, gauge, change_bytes, change_time);
        }
    }

    fn enqueue_ingress_check(&mut self, key: StreamKey, check_queue: &mut Vec<StreamKey>) {
        if !std::mem::replace(&mut self.ingress_comparison.needs_comparison, true) {
            check_queue.push(key);
        }
    }
}

/// Streams with fast lookup by key and iteration in key order.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StreamUsageTable {
    rows: Vec<StreamUsage>,
    index_by_key: IdMap<StreamKey, usize>,
    keys: BTreeSet<StreamKey>,
}

impl StreamUsageTable {
    fn entry(&mut self, key: StreamKey) -> &mut StreamUsage {
        let index = *self.index_by_key.entry(key).or_insert(self.rows.len());
        if index == self.rows.len() {
            self.keys.insert(key);
            self.rows.push(StreamUsage::default());
        }
        &mut self.rows[index]
    }

    pub fn get(&self, key: &StreamKey) -> Option<&StreamUsage> {
        self.rows.get(*self.index_by_key.get(key)?)
    }

    pub fn range(
        &self,
        keys: impl RangeBounds<StreamKey>,
    ) -> impl Iterator<Item = (&StreamKey, &StreamUsage)> {
        self.keys.range(keys).filter_map(|key| Some((key, self.get(key)?)))
    }
}

/// The details of one usage scan of a shard, which are the same for all of the shard's lanes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardUsageScan {
    pub shard: ShardId,
    pub scan_version: UsageScanVersion,
    /// Whether this is the region's first full scan of the shard.
    pub is_first_scan: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct UsageByStream {
    pub usage_table: StreamUsageTable,
    /// The streams whose gateway and log ingress totals must be compared in the next check.
    pending_ingress_checks: Vec<StreamKey>,
    /// Interned principal names, shared between rows.
    interned_principal_names: BTreeSet<Arc<str>>,
    oldest_retained_month: Option<Month>,
    /// Each tenant's archived months. A month is listed again if its late usage is archived.
    archived_months: IdMap<TenantId, Vec<ArchivedMonth>>,
}

impl UsageByStream {
    /// Applies a report that has not been counted yet. Returns its ingress bytes.
    pub fn apply_report(
        &mut self,
        report: &v1::NodeCounts,
        posting: &mut FrameUsageCollector<'_, '_>,
    ) -> UsageQuantity {
        let source = UsageSource::GatewayReport {
            node: NodeId(report.node),
            boot: Boot(report.boot),
            report_number: report.number,
        };
        let principal_names: Vec<Arc<str>> =
            report.principals.iter().map(|name| self.intern_principal(name)).collect();
        let mut total_ingress_bytes = 0;
        for row in report.rows.iter().filter(|row| row.tenant != TenantId::SYSTEM.0) {
            let key = (TenantId(row.tenant), StreamId(row.stream));
            let stream = self.usage_table.entry(key);
            let name =
                (row.principal as usize).checked_sub(1).and_then(|index| principal_names.get(index)).cloned();
            let principal_usage = sorted_list_entry_or_default(
                &mut sorted_list_entry_or_default(&mut stream.usage_by_month, posting.day.month())
                    .usage_by_principal,
                name,
            );
            principal_usage.ingress_bytes += UsageQuantity::from(row.ingress_bytes);
            principal_usage.egress_bytes += UsageQuantity::from(row.egress_bytes);
            principal_usage.request_count += UsageQuantity::from(row.requests);
            posting.add_counter_usage(
                tenant_and_optional_stream(key),
                CounterMeter::Egress,
                row.egress_bytes,
                source,
            );
            posting.add_counter_usage(
                tenant_and_optional_stream(key),
                CounterMeter::Requests,
                row.requests,
                source,
            );

            stream.ingress_comparison.current_totals.gateway_bytes += UsageQuantity::from(row.ingress_bytes);
            stream.ingress_comparison.current_totals.allowed_log_excess_bytes +=
                UsageQuantity::from(row.doubtful_bytes);
            if row.ingress_bytes > 0 {
                stream.enqueue_ingress_check(key, &mut self.pending_ingress_checks);
            }
            total_ingress_bytes += UsageQuantity::from(row.ingress_bytes);
        }
        total_ingress_bytes
    }

    fn intern_principal(&mut self, name: &str) -> Arc<str> {
        self.interned_principal_names.get(name).cloned().unwrap_or_else(|| {
            let name: Arc<str> = name.into();
            self.interned_principal_names.insert(name.clone());
            name
        })
    }

    /// Applies a lane reading. Returns the bytes that it adds to the log, which are ingress or transfer.
    pub fn apply_reading(
        &mut self,
        scan: ShardUsageScan,
        reading: &v1::LaneReading,
        posting: &mut FrameUsageCollector<'_, '_>,
    ) -> u64 {
        let key = (TenantId(reading.tenant), StreamId(reading.stream));
        let (origin, partition) =
            (crate::lane::origin_of_reading(reading, scan.shard), Partition(reading.partition));
        let stream = self.usage_table.entry(key);
        let is_new_lane = stream.lanes.binary_search_by_key(&(origin, partition), |(lane, _)| *lane).is_err();
        let lane_marks = sorted_list_entry_or_default(&mut stream.lanes, (origin, partition));
        lane_marks.shard = scan.shard.no;
        let source = UsageSource::LaneAppend {
            origin,
            partition,
            first_offset: lane_marks.end_offset,
            end_offset: Offset(reading.end),
        };
        if stream.deleted_at.is_some() || stream.return_count > 0 {
            lane_marks.restart_filled_bytes_if_erased(reading);
        }
        let stored_bytes = lane_marks.stored_bytes_after_reading(reading, scan.scan_version);
        lane_marks.unbilled_bytes = stream.deleted_at.map(|_| stored_bytes);
        let (new_bytes, unfetched_bytes) =
            lane_marks.advance_to_reading(reading, posting.recording_times.gauge_change_at);
        let filled_bytes = lane_marks.advance_filled_bytes(reading);
        if stream.deleted_at.is_none() {
            stream.set_stored_bytes(
                key.0,
                (origin, partition),
                stored_bytes,
                posting.recording_times.gauge_change_at,
                posting,
            );
        }
        stream.ingress_comparison.predates_metering |= reading.predates;
        if is_new_lane && scan.is_first_scan && reading.predates && reading.generation == 0 {
            return 0;
        }
        if filled_bytes > 0 {
            sorted_list_entry_or_default(&mut stream.usage_by_month, posting.day.month()).transfer_bytes +=
                UsageQuantity::from(filled_bytes);
            posting.add_counter_usage(
                tenant_and_optional_stream(key),
                CounterMeter::Transfer,
                filled_bytes,
                UsageSource::GapFill { origin, partition },
            );
        }
        if new_bytes == 0 {
            return 0;
        }

        let month = sorted_list_entry_or_default(&mut stream.usage_by_month, posting.day.month());
        if origin.region != posting.frame.origin.region {
            let fetched_bytes = new_bytes - unfetched_bytes;
            month.transfer_bytes += UsageQuantity::from(fetched_bytes);
            posting.add_counter_usage(
                tenant_and_optional_stream(key),
                CounterMeter::Transfer,
                fetched_bytes,
                source,
            );
            return fetched_bytes;
        }
        month.ingress_bytes += UsageQuantity::from(new_bytes);
        posting.add_counter_usage(tenant_and_optional_stream(key), CounterMeter::Ingress, new_bytes, source);
        stream.ingress_comparison.current_totals.bytes_in_log += UsageQuantity::from(new_bytes);
        // Bytes recovered from an earlier incarnation may be missing from the gateways' count, because the node that
        // counted them may no longer exist. Allow the log's total to exceed the gateways' count by those bytes.
        if origin != posting.frame.origin {
            stream.ingress_comparison.current_totals.allowed_log_excess_bytes +=
                UsageQuantity::from(new_bytes);
        }
        stream.enqueue_ingress_check(key, &mut self.pending_ingress_checks);
        new_bytes
    }

    /// Applies a stream's creation or deletion. Creations and deletions may arrive in any order, and more than once.
    pub fn apply_stream_lifecycle(
        &mut self,
        event: &v1::StreamLife,
        at: Timestamp,
        posting: &mut FrameUsageCollector<'_, '_>,
    ) {
        let tenant = TenantId(event.tenant);
        let stream = self.usage_table.entry((tenant, StreamId(event.stream)));
        let effective_at = posting.effective_time(at);
        if event.returns < stream.return_count {
            return;
        }
        let is_return = std::mem::replace(&mut stream.return_count, event.returns) < event.returns;
        match (event.deleted, stream.created_at, stream.deleted_at) {
            (false, created_at, Some(left_at)) if is_return => {
                let returned_at = effective_at.max(left_at);
                stream.earlier_lifetimes.extend(created_at.map(|created_at| (created_at, left_at)));
                (stream.created_at, stream.deleted_at) = (Some(returned_at), None);
                posting.add_gauge_change(tenant, GaugeMeter::Streams, 1, returned_at);
                for (lane, state) in stream.lanes.clone() {
                    stream.set_stored_bytes(tenant, lane, state.reported_bytes(), returned_at, posting);
                }
            }
            (false, None, None) => {
                stream.created_at = Some(effective_at);
                posting.add_gauge_change(tenant, GaugeMeter::Streams, 1, effective_at);
            }
            (false, None, Some(deleted_at)) if effective_at < deleted_at => {
                stream.created_at = Some(effective_at);
                posting.add_gauge_change(tenant, GaugeMeter::Streams, 1, effective_at);
                posting.add_gauge_change(tenant, GaugeMeter::Streams, -1, deleted_at);
            }
            (true, created_at, None) => {
                let effective_at = effective_at.max(created_at.unwrap_or_default());
                stream.deleted_at = Some(effective_at);
                if created_at.is_some() {
                    posting.add_gauge_change(tenant, GaugeMeter::Streams, -1, effective_at);
                }
                // Set the deleted stream's stored bytes to zero now. A new shard leader may not know the stream, and
                // would then never report that its storage was freed.
                for lane in stream.lanes.iter().map(|(lane, _)| *lane).collect::<Vec<_>>() {
                    stream.set_stored_bytes(tenant, lane, [0; 2], effective_at, posting);
                }
            }
            _ => {}
        }
    }

    /// Checks, for each stream that was published to, that the ingress counted by the gateways matches the bytes found
    /// in the shard logs.
    pub fn run_gateway_check(
        &mut self,
        region: RegionId,
        mut round: IngressComparisonPass,
        differences: &mut RecentDiscrepancies,
    ) {
        let table = &mut self.usage_table;
        self.pending_ingress_checks.retain(|key| {
            let stream = table.entry(*key);
            let mut local_lanes = stream.lanes.iter().filter(|((origin, _), _)| origin.region == region);
            // Skip deleted streams, whose last bytes may never be scanned, and lanes whose byte count is only an
            // estimate.
            if stream.deleted_at.is_some() || local_lanes.any(|(_, marks)| marks.is_appended_bytes_estimated)
            {
                return false;
            }
            round.compare_stream_totals(*key, &mut stream.ingress_comparison, differences);
            stream.ingress_comparison.needs_comparison
        });
        round.record_explained_mismatches(differences);
    }

    pub fn retains_month(&self, month: Month) -> bool {
        self.oldest_retained_month.is_none_or(|from| month >= from)
    }

    pub fn prune_before(&mut self, month: Month) {
        if self.oldest_retained_month < Some(month) {
            self.oldest_retained_month = Some(month);
            self.interned_principal_names.clear();
            self.usage_table
                .rows
                .iter_mut()
                .for_each(|stream| stream.usage_by_month.retain(|(entry_month, _)| *entry_month >= month));
            for months in self.archived_months.values_mut() {
                months.retain(|(entry_month, _)| *entry_month >= month);
            }
        }
    }

    /// Moves the months before `end` to the archive. After an error, each tenant is either fully archived or unchanged.
    pub fn archive_before(&mut self, end: Month, archive: &LedgerArchive) -> io::Result<()> {
        let is_old = |(month, _): &(Month, StreamMonthUsage)| *month < end;
        let old_streams = self
            .usage_table
            .range(..)
            .filter(|(_, stream)| stream.usage_by_month.first().is_some_and(is_old));
        let old_keys: Vec<StreamKey> = old_streams.map(|(key, _)| *key).collect();
        for keys in old_keys.chunk_by(|left, right| left.0 == right.0) {
            let mut rows_by_month: BTreeMap<Month, Vec<(StreamId, StreamMonthUsage)>> = BTreeMap::new();
            for key in keys {
                for (month, usage) in
                    self.usage_table.entry(*key).usage_by_month.iter().filter(|entry| is_old(entry))
                {
                    rows_by_month.entry(*month).or_default().push((key.1, usage.clone()));
                }
            }
            let mut archived_months = Vec::new();
            for (month, rows) in &rows_by_month {
                archived_months.push((*month, Archived::store(archive, rows)?));
            }
            self.archived_months.entry(keys[0].0).or_default().extend(archived_months);
            for key in keys {
                let months = &mut self.usage_table.entry(*key).usage_by_month;
                months.retain(|entry| !is_old(entry));
                months.shrink_to_fit();
            }
        }
        Ok(())
    }

    /// Returns the usage since `first_month` of each of the tenant's streams, by month. Omits streams that have no
    /// archived usage in that period.
    fn load_months(
        &self,
        tenant: TenantId,
        first_month: Month,
    ) -> BTreeMap<StreamId, Vec<(Month, StreamMonthUsage)>> {
        let mut months_by_stream = BTreeMap::new();
        let archived_months = self.archived_months.get(&tenant).into_iter().flatten();
        for (month, rows) in archived_months.filter(|(month, _)| *month >= first_month) {
            for (id, usage) in rows.load() {
                let months: &mut Vec<(Month, StreamMonthUsage)> =
                    months_by_stream.entry(id).or_insert_with(|| {
                        self.usage_table
                            .get(&(tenant, id))
                            .map(|stream| stream.usage_by_month.clone())
                            .unwrap_or_default()
                    });
                sorted_list_entry_or_default(months, *month).add(&usage);
            }
        }
        months_by_stream
    }

    /// Calls `emit_row` with a tenant's usage in `month` for each stream, principal and meter.
    pub fn for_each_usage_row(
        &self,
        tenant: TenantId,
        month: Month,
        accrued_through: Timestamp,
        emit_row: &mut impl FnMut(Option<StreamId>, Option<Arc<str>>, Meter, UsageQuantity),
    ) {
        let (from, until) = (month.start(), month.end().min(accrued_through));
        let loaded_months = self.load_months(tenant, month);
        for (key, stream) in self.usage_table.range((tenant, StreamId(0))..=(tenant, StreamId(u64::MAX))) {
            let (_, id) = tenant_and_optional_stream(*key);
            if let Some(created_at) = stream.created_at {
                let current = (created_at, stream.deleted_at.unwrap_or(until));
                let lifetimes = stream.earlier_lifetimes.iter().copied().chain([current]);
                let lifetime_ms: u64 =
                    lifetimes.map(|(start, end)| end.min(until).0.saturating_sub(start.max(from).0)).sum();
                emit_row(id, None, Meter::Streams, UsageQuantity::from(lifetime_ms / SECOND_MS));
            }
            let months = loaded_months.get(&key.1).unwrap_or(&stream.usage_by_month);
            let later_months = &months[months.partition_point(|(entry_month, _)| *entry_month < month)..];
            let month_usage = later_months
                .first()
                .filter(|(first_month, _)| *first_month == month)
                .map(|(_, month_usage)| month_usage);
            for (index, gauge) in GaugeMeter::STORED_BYTES.into_iter().enumerate() {
                let stored_bytes: i128 =
                    stream.lanes.iter().map(|(_, marks)| i128::from(marks.stored_bytes[index])).sum();
                let later_change: i128 =
                    later_months.iter().map(|(_, usage)| usage.storage_changes[index].net_change).sum();
                let changes = month_usage.map(|usage| usage.storage_changes[index]).unwrap_or_default();
                let quantity = changes.integrate_over_time(stored_bytes - later_change, from, until);
                emit_row(id, None, GaugeMeter::METERS[gauge as usize], quantity);
            }
            let Some(month_usage) = month_usage else { continue };
            emit_row(id, None, Meter::Transfer, month_usage.transfer_bytes);

            // Billed ingress is measured in the shard's log. The gateways' counts are used only to divide it among
            // principals. If those counts exceed the log's bytes, every principal's share is scaled down by the same
            // factor.
            let gateway_ingress = month_usage
                .usage_by_principal
                .iter()
                .map(|(_, principal_usage)| principal_usage.ingress_bytes)
                .sum::<UsageQuantity>()
                .max(month_usage.ingress_bytes)
                .max(1);
            let mut unattributed_bytes = month_usage.ingress_bytes;
            for (name, principal_usage) in &month_usage.usage_by_principal {
                if name.is_some() {
                    let principal_ingress_bytes = principal_usage
                        .ingress_bytes
                        .checked_mul(month_usage.ingress_bytes)
                        .map_or(principal_usage.ingress_bytes, |product| product / gateway_ingress);
                    emit_row(
                        id,
                        name.clone(),
                        Meter::Ingress,
                        principal_ingress_bytes.min(unattributed_bytes),
                    );
                    unattributed_bytes = unattributed_bytes.saturating_sub(principal_ingress_bytes);
                }
                emit_row(id, name.clone(), Meter::Egress, principal_usage.egress_bytes);
                emit_row(id, name.clone(), Meter::Requests, principal_usage.request_count);
            }
            emit_row(id, None, Meter::Ingress, unattributed_bytes);
        }
    }
}

persist_struct!(PrincipalUsage { ingress_bytes, egress_bytes, request_count });
persist_struct!(StreamMonthUsage { ingress_bytes, transfer_bytes, storage_changes, usage_by_principal });
persist_struct!(StreamUsage {
    lanes, created_at, deleted_at, usage_by_month, ingress_comparison
} since_format_3 { earlier_lifetimes, return_count });
persist_struct!(StreamUsageTable { rows, index_by_key, keys });
persist_struct!(UsageByStream {
    usage_table,
    pending_ingress_checks,
    interned_principal_names,
    oldest_retained_month,
    archived_months,
});
