//! A region's usage by stream: lane marks, stream lifetimes and monthly totals by principal. Every change is also
//! posted to the accounts.

use std::collections::BTreeSet;
use std::ops::RangeBounds;
use std::sync::Arc;

use meridian_rating::{Counted, Meter, Month};
use meridian_types::{
    Boot, NodeId, Offset, Origin, Partition, RegionId, ShardId, StreamId, TenantId, Timestamp,
};
use meridian_wire::v1;

use crate::differences::Differences;
use crate::events::UsageSource;
use crate::gateway_check::{Balance, Round};
use crate::id_map::IdMap;
use crate::lane::{LaneMarks, ScanVersion};
use crate::posting::Posting;
use crate::sums::{Flow, Level, LevelChanges, entry};
use crate::time::SECOND;

/// Stream id 0 holds a tenant's usage that belongs to no stream.
type Key = (TenantId, StreamId);

fn split_key((tenant, stream): Key) -> (TenantId, Option<StreamId>) {
    (tenant, (stream.0 != 0).then_some(stream))
}

/// The gateways' counts for one principal.
#[derive(Clone, Debug, Default, PartialEq)]
struct PrincipalUsage {
    ingress: Counted,
    egress: Counted,
    requests: Counted,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct StreamMonth {
    ingress: Counted,
    transfer: Counted,
    storage: LevelChanges,
    shares: Vec<(Option<Arc<str>>, PrincipalUsage)>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Stream {
    pub lanes: Vec<((Origin, Partition), LaneMarks)>,
    created_at: Option<Timestamp>,
    pub deleted_at: Option<Timestamp>,
    months: Vec<(Month, StreamMonth)>,
    balance: Balance,
}

impl Stream {
    /// Sets a lane's stored bytes from `at`, or from its previous change if that is later.
    fn set_stored_bytes(
        &mut self,
        tenant: TenantId,
        lane: (Origin, Partition),
        stored_bytes: u64,
        at: Timestamp,
        posting: &mut Posting<'_, '_>,
    ) {
        let marks = entry(&mut self.lanes, lane);
        let change = i128::from(stored_bytes) - i128::from(marks.stored_bytes);
        if change != 0 {
            let at =
                posting.effective_time(at).max(marks.changed_at).max(self.created_at.unwrap_or_default());
            (marks.stored_bytes, marks.changed_at) = (stored_bytes, at);
            entry(&mut self.months, Month::of(at)).storage.add(LevelChanges::new(change, at));
            posting.add_level_change(tenant, Level::Storage, change, at);
        }
    }

    fn queue_check(&mut self, key: Key, check_queue: &mut Vec<Key>) {
        if !std::mem::replace(&mut self.balance.is_queued, true) {
            check_queue.push(key);
        }
    }
}

/// Streams with fast lookup by key and iteration in key order.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StreamTable {
    rows: Vec<Stream>,
    indexes: IdMap<Key, usize>,
    keys: BTreeSet<Key>,
}

impl StreamTable {
    fn entry(&mut self, key: Key) -> &mut Stream {
        let index = *self.indexes.entry(key).or_insert(self.rows.len());
        if index == self.rows.len() {
            self.keys.insert(key);
            self.rows.push(Stream::default());
        }
        &mut self.rows[index]
    }

    pub fn get(&self, key: &Key) -> Option<&Stream> {
        self.rows.get(*self.indexes.get(key)?)
    }

    pub fn range(&self, keys: impl RangeBounds<Key>) -> impl Iterator<Item = (&Key, &Stream)> {
        self.keys.range(keys).filter_map(|key| Some((key, self.get(key)?)))
    }
}

/// The properties of a shard scan that apply to each of its lanes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardScan {
    pub shard: ShardId,
    pub scan_version: ScanVersion,
    /// Whether this region has never fully scanned the shard before.
    pub is_first: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Streams {
    pub table: StreamTable,
    /// The streams whose gateway and log ingress totals must be compared in the next check.
    check_queue: Vec<Key>,
    /// Interned principal names, shared between rows.
    principals: BTreeSet<Arc<str>>,
    detail_from: Option<Month>,
}

impl Streams {
    /// Applies a report that has not been counted yet. Returns its ingress bytes.
    pub fn apply_report(&mut self, report: &v1::NodeCounts, posting: &mut Posting<'_, '_>) -> Counted {
        let source =
            UsageSource::Report { node: NodeId(report.node), boot: Boot(report.boot), number: report.number };
        let names: Vec<Arc<str>> = report.principals.iter().map(|name| self.intern(name)).collect();
        let mut ingress = 0;
        for row in report.rows.iter().filter(|row| row.tenant != TenantId::SYSTEM.0) {
            let key = (TenantId(row.tenant), StreamId(row.stream));
            let stream = self.table.entry(key);
            let name = (row.principal as usize).checked_sub(1).and_then(|index| names.get(index)).cloned();
            let share = entry(&mut entry(&mut stream.months, posting.day.month()).shares, name);
            share.ingress += Counted::from(row.ingress_bytes);
            share.egress += Counted::from(row.egress_bytes);
            share.requests += Counted::from(row.requests);
            posting.add_flow(split_key(key), Flow::Egress, row.egress_bytes, source);
            posting.add_flow(split_key(key), Flow::Requests, row.requests, source);

            stream.balance.current.counted += Counted::from(row.ingress_bytes);
            stream.balance.current.allowed_excess += Counted::from(row.doubtful_bytes);
            if row.ingress_bytes > 0 {
                stream.queue_check(key, &mut self.check_queue);
            }
            ingress += Counted::from(row.ingress_bytes);
        }
        ingress
    }

    fn intern(&mut self, name: &str) -> Arc<str> {
        self.principals.get(name).cloned().unwrap_or_else(|| {
            let name: Arc<str> = name.into();
            self.principals.insert(name.clone());
            name
        })
    }

    /// Applies a lane reading. Returns the ingress or transfer bytes that it adds.
    pub fn apply_reading(
        &mut self,
        scan: ShardScan,
        reading: &v1::LaneReading,
        posting: &mut Posting<'_, '_>,
    ) -> u64 {
        let key = (TenantId(reading.tenant), StreamId(reading.stream));
        let (origin, partition) = (scan.shard.origin, Partition(reading.partition));
        let stream = self.table.entry(key);
        let is_new = stream.lanes.binary_search_by_key(&(origin, partition), |(lane, _)| *lane).is_err();
        let marks = entry(&mut stream.lanes, (origin, partition));
        marks.shard = scan.shard.no;
        let source = UsageSource::Lane { origin, partition, from: marks.end, end: Offset(reading.end) };
        let stored_bytes = marks.next_stored_bytes(reading, scan.scan_version);
        let (new_bytes, unfetched) = marks.advance(reading, posting.timing.at);
        if stream.deleted_at.is_none() {
            stream.set_stored_bytes(key.0, (origin, partition), stored_bytes, posting.timing.at, posting);
        }
        stream.balance.predates_metering |= reading.predates;
        if new_bytes == 0 || (is_new && scan.is_first && reading.predates) {
            return 0;
        }

        let month = entry(&mut stream.months, posting.day.month());
        if origin.region != posting.frame.origin.region {
            let fetched = new_bytes - unfetched;
            month.transfer += Counted::from(fetched);
            posting.add_flow(split_key(key), Flow::Transfer, fetched, source);
            return fetched;
        }
        month.ingress += Counted::from(new_bytes);
        posting.add_flow(split_key(key), Flow::Ingress, new_bytes, source);
        stream.balance.current.log += Counted::from(new_bytes);
        // Allow the log to exceed the gateway count by bytes recovered from an earlier incarnation, because the node
        // that counted them may no longer exist.
        if origin != posting.frame.origin {
            stream.balance.current.allowed_excess += Counted::from(new_bytes);
        }
        stream.queue_check(key, &mut self.check_queue);
        new_bytes
    }

    /// Applies a stream's creation or deletion. Events may arrive in any order and repeatedly.
    pub fn apply_lifecycle(&mut self, event: &v1::StreamLife, at: Timestamp, posting: &mut Posting<'_, '_>) {
        let tenant = TenantId(event.tenant);
        let stream = self.table.entry((tenant, StreamId(event.stream)));
        let at = posting.effective_time(at);
        match (event.deleted, stream.created_at, stream.deleted_at) {
            (false, None, None) => {
                stream.created_at = Some(at);
                posting.add_level_change(tenant, Level::Streams, 1, at);
            }
            (false, None, Some(deleted_at)) if at < deleted_at => {
                stream.created_at = Some(at);
                posting.add_level_change(tenant, Level::Streams, 1, at);
                posting.add_level_change(tenant, Level::Streams, -1, deleted_at);
            }
            (true, created_at, None) => {
                let at = at.max(created_at.unwrap_or_default());
                stream.deleted_at = Some(at);
                if created_at.is_some() {
                    posting.add_level_change(tenant, Level::Streams, -1, at);
                }
                // Release the storage here, because a new shard leader may not know the stream and never report it.
                for lane in stream.lanes.iter().map(|(lane, _)| *lane).collect::<Vec<_>>() {
                    stream.set_stored_bytes(tenant, lane, 0, at, posting);
                }
            }
            _ => {}
        }
    }

    /// Compares gateway and log ingress totals for the streams that were published to.
    pub fn run_check(&mut self, region: RegionId, mut round: Round, differences: &mut Differences) {
        let table = &mut self.table;
        self.check_queue.retain(|key| {
            let stream = table.entry(*key);
            let mut local_lanes = stream.lanes.iter().filter(|((origin, _), _)| origin.region == region);
            // Skip deleted streams, whose last bytes may never be scanned, and lanes whose byte count is only an
            // estimate.
            if stream.deleted_at.is_some() || local_lanes.any(|(_, marks)| marks.estimated) {
                return false;
            }
            round.evaluate(*key, &mut stream.balance, differences);
            stream.balance.is_queued
        });
        round.finish(differences);
    }

    pub fn has_detail(&self, month: Month) -> bool {
        self.detail_from.is_none_or(|from| month >= from)
    }

    pub fn prune_before(&mut self, month: Month) {
        if self.detail_from < Some(month) {
            self.detail_from = Some(month);
            self.principals.clear();
            self.table
                .rows
                .iter_mut()
                .for_each(|stream| stream.months.retain(|(entry_month, _)| *entry_month >= month));
        }
    }

    /// Calls `row` for a tenant's usage in `month`, by stream, principal and meter.
    pub fn for_each_row<'a>(
        &'a self,
        tenant: TenantId,
        month: Month,
        horizon: Timestamp,
        row: &mut impl FnMut(Option<StreamId>, Option<&'a str>, Meter, Counted),
    ) {
        let (from, until) = (month.start(), month.end().min(horizon));
        for (key, stream) in self.table.range((tenant, StreamId(0))..=(tenant, StreamId(u64::MAX))) {
            let (_, id) = split_key(*key);
            if let Some(created_at) = stream.created_at {
                let lifetime_ms =
                    stream.deleted_at.unwrap_or(until).min(until).0.saturating_sub(created_at.max(from).0);
                row(id, None, Meter::Streams, Counted::from(lifetime_ms / SECOND));
            }
            let later_months = &stream.months[stream.months.partition_point(|(other, _)| *other < month)..];
            let stored_bytes: i128 =
                stream.lanes.iter().map(|(_, marks)| i128::from(marks.stored_bytes)).sum();
            let level = stored_bytes - later_months.iter().map(|(_, used)| used.storage.net).sum::<i128>();
            let used = later_months.first().filter(|(first, _)| *first == month).map(|(_, used)| used);
            row(
                id,
                None,
                Meter::Storage,
                used.map(|used| used.storage).unwrap_or_default().integral(level, from, until),
            );
            let Some(used) = used else { continue };
            row(id, None, Meter::Transfer, used.transfer);

            // The log decides the ingress billed, and gateway counts only divide it among principals. If the counts
            // exceed the log, every share is scaled down equally.
            let counted =
                used.shares.iter().map(|(_, share)| share.ingress).sum::<Counted>().max(used.ingress).max(1);
            let mut unattributed = used.ingress;
            for (name, share) in &used.shares {
                let name = name.as_deref();
                if name.is_some() {
                    let part =
                        share.ingress.checked_mul(used.ingress).map_or(share.ingress, |part| part / counted);
                    row(id, name, Meter::Ingress, part.min(unattributed));
                    unattributed = unattributed.saturating_sub(part);
                }
                row(id, name, Meter::Egress, share.egress);
                row(id, name, Meter::Requests, share.requests);
            }
            row(id, None, Meter::Ingress, unattributed);
        }
    }
}
