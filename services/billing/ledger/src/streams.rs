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

use crate::booked::Source;
use crate::differences::Differences;
use crate::gateway_check::{Balance, Round};
use crate::id_map::IdMap;
use crate::lane::{LaneMarks, LookedAt};
use crate::posting::Posting;
use crate::sums::{Flow, Level, Ramp, entry};
use crate::time::SECOND;

/// Stream id 0 holds a tenant's usage that belongs to no stream.
type Key = (TenantId, StreamId);

fn named((tenant, stream): Key) -> (TenantId, Option<StreamId>) {
    (tenant, (stream.0 != 0).then_some(stream))
}

/// The gateways' counts for one principal.
#[derive(Clone, Debug, Default, PartialEq)]
struct Share {
    ingress: Counted,
    egress: Counted,
    requests: Counted,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct StreamMonth {
    ingress: Counted,
    transfer: Counted,
    kept: Ramp,
    shares: Vec<(Option<Arc<str>>, Share)>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Stream {
    pub lanes: Vec<((Origin, Partition), LaneMarks)>,
    born: Option<Timestamp>,
    pub died: Option<Timestamp>,
    months: Vec<(Month, StreamMonth)>,
    balance: Balance,
}

impl Stream {
    /// Sets a lane's stored bytes from `at`, or from its previous change if that is later.
    fn keep(
        &mut self,
        tenant: TenantId,
        lane: (Origin, Partition),
        kept: u64,
        at: Timestamp,
        posting: &mut Posting<'_, '_>,
    ) {
        let marks = entry(&mut self.lanes, lane);
        let change = i128::from(kept) - i128::from(marks.kept);
        if change != 0 {
            let at = posting.reach(at).max(marks.changed_at).max(self.born.unwrap_or_default());
            (marks.kept, marks.changed_at) = (kept, at);
            entry(&mut self.months, Month::of(at)).kept.add(Ramp::new(change, at));
            posting.level(tenant, Level::Storage, change, at);
        }
    }

    fn list(&mut self, key: Key, listed: &mut Vec<Key>) {
        if !std::mem::replace(&mut self.balance.listed, true) {
            listed.push(key);
        }
    }
}

/// Streams with fast lookup by key and iteration in key order.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Table {
    rows: Vec<Stream>,
    places: IdMap<Key, usize>,
    keys: BTreeSet<Key>,
}

impl Table {
    fn entry(&mut self, key: Key) -> &mut Stream {
        let place = *self.places.entry(key).or_insert(self.rows.len());
        if place == self.rows.len() {
            self.keys.insert(key);
            self.rows.push(Stream::default());
        }
        &mut self.rows[place]
    }

    pub fn get(&self, key: &Key) -> Option<&Stream> {
        self.rows.get(*self.places.get(key)?)
    }

    pub fn range(&self, keys: impl RangeBounds<Key>) -> impl Iterator<Item = (&Key, &Stream)> {
        self.keys.range(keys).filter_map(|key| Some((key, self.get(key)?)))
    }
}

/// The properties of a shard scan that apply to each of its lanes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Look {
    pub shard: ShardId,
    pub looked_at: LookedAt,
    /// Whether this region has never fully scanned the shard before.
    pub is_first: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Streams {
    pub all: Table,
    /// The streams that the next round of the gateway check evaluates.
    listed: Vec<Key>,
    /// Interned principal names, shared between rows.
    principals: BTreeSet<Arc<str>>,
    detail_from: Option<Month>,
}

impl Streams {
    /// Applies a report that has not been counted yet. Returns its ingress bytes.
    pub fn count(&mut self, report: &v1::NodeCounts, posting: &mut Posting<'_, '_>) -> Counted {
        let source =
            Source::Report { node: NodeId(report.node), boot: Boot(report.boot), number: report.number };
        let names: Vec<Arc<str>> = report.principals.iter().map(|name| self.shared(name)).collect();
        let mut ingress = 0;
        for row in report.rows.iter().filter(|row| row.tenant != TenantId::SYSTEM.0) {
            let key = (TenantId(row.tenant), StreamId(row.stream));
            let stream = self.all.entry(key);
            let name = (row.principal as usize).checked_sub(1).and_then(|place| names.get(place)).cloned();
            let share = entry(&mut entry(&mut stream.months, posting.day.month()).shares, name);
            share.ingress += Counted::from(row.ingress_bytes);
            share.egress += Counted::from(row.egress_bytes);
            share.requests += Counted::from(row.requests);
            posting.flow(named(key), Flow::Egress, row.egress_bytes, source);
            posting.flow(named(key), Flow::Requests, row.requests, source);

            stream.balance.now.counted += Counted::from(row.ingress_bytes);
            stream.balance.now.may_exceed += Counted::from(row.doubtful_bytes);
            if row.ingress_bytes > 0 {
                stream.list(key, &mut self.listed);
            }
            ingress += Counted::from(row.ingress_bytes);
        }
        ingress
    }

    fn shared(&mut self, name: &str) -> Arc<str> {
        self.principals.get(name).cloned().unwrap_or_else(|| {
            let name: Arc<str> = name.into();
            self.principals.insert(name.clone());
            name
        })
    }

    /// Applies a lane reading. Returns the ingress or transfer bytes that it adds.
    pub fn read(&mut self, look: Look, reading: &v1::LaneReading, posting: &mut Posting<'_, '_>) -> u64 {
        let key = (TenantId(reading.tenant), StreamId(reading.stream));
        let (origin, partition) = (look.shard.origin, Partition(reading.partition));
        let stream = self.all.entry(key);
        let is_new = stream.lanes.binary_search_by_key(&(origin, partition), |(lane, _)| *lane).is_err();
        let marks = entry(&mut stream.lanes, (origin, partition));
        marks.shard = look.shard.no;
        let source = Source::Lane { origin, partition, from: marks.end, end: Offset(reading.end) };
        let kept = marks.keeps(reading, look.looked_at);
        let (new, unfetched) = marks.rise(reading, posting.dating.at);
        if stream.died.is_none() {
            stream.keep(key.0, (origin, partition), kept, posting.dating.at, posting);
        }
        stream.balance.predates |= reading.predates;
        if new == 0 || (is_new && look.is_first && reading.predates) {
            return 0;
        }

        let month = entry(&mut stream.months, posting.day.month());
        if origin.region != posting.frame.origin.region {
            let fetched = new - unfetched;
            month.transfer += Counted::from(fetched);
            posting.flow(named(key), Flow::Transfer, fetched, source);
            return fetched;
        }
        month.ingress += Counted::from(new);
        posting.flow(named(key), Flow::Ingress, new, source);
        stream.balance.now.log += Counted::from(new);
        // Bytes recovered from an earlier incarnation may have been counted by a node that no longer exists.
        if origin != posting.frame.origin {
            stream.balance.now.may_exceed += Counted::from(new);
        }
        stream.list(key, &mut self.listed);
        new
    }

    /// Applies a stream's creation or deletion. Events may arrive in any order and repeatedly.
    pub fn live(&mut self, life: &v1::StreamLife, at: Timestamp, posting: &mut Posting<'_, '_>) {
        let tenant = TenantId(life.tenant);
        let stream = self.all.entry((tenant, StreamId(life.stream)));
        let at = posting.reach(at);
        match (life.deleted, stream.born, stream.died) {
            (false, None, None) => {
                stream.born = Some(at);
                posting.level(tenant, Level::Streams, 1, at);
            }
            (false, None, Some(died)) if at < died => {
                stream.born = Some(at);
                posting.level(tenant, Level::Streams, 1, at);
                posting.level(tenant, Level::Streams, -1, died);
            }
            (true, born, None) => {
                let at = at.max(born.unwrap_or_default());
                stream.died = Some(at);
                if born.is_some() {
                    posting.level(tenant, Level::Streams, -1, at);
                }
                // Release the storage here, because a new shard leader may not know the stream and never report it.
                for lane in stream.lanes.iter().map(|(lane, _)| *lane).collect::<Vec<_>>() {
                    stream.keep(tenant, lane, 0, at, posting);
                }
            }
            _ => {}
        }
    }

    /// Runs a round of the gateway check on the streams that were published to.
    pub fn judge(&mut self, region: RegionId, mut round: Round, found: &mut Differences) {
        let all = &mut self.all;
        self.listed.retain(|key| {
            let stream = all.entry(*key);
            let mut own = stream.lanes.iter().filter(|((origin, _), _)| origin.region == region);
            // The last bytes of a deleted stream may never be read, and an estimate proves nothing.
            if stream.died.is_some() || own.any(|(_, marks)| marks.estimated) {
                return false;
            }
            round.judge(*key, &mut stream.balance, found);
            stream.balance.listed
        });
        round.end(found);
    }

    pub fn has_detail(&self, month: Month) -> bool {
        self.detail_from.is_none_or(|from| month >= from)
    }

    pub fn forget_before(&mut self, month: Month) {
        if self.detail_from < Some(month) {
            self.detail_from = Some(month);
            self.principals.clear();
            self.all.rows.iter_mut().for_each(|stream| stream.months.retain(|(kept, _)| *kept >= month));
        }
    }

    /// Calls `row` for a tenant's usage in `month`, by stream, principal and meter.
    pub fn month<'a>(
        &'a self,
        tenant: TenantId,
        month: Month,
        horizon: Timestamp,
        row: &mut impl FnMut(Option<StreamId>, Option<&'a str>, Meter, Counted),
    ) {
        let (from, until) = (month.start(), month.end().min(horizon));
        for (key, stream) in self.all.range((tenant, StreamId(0))..=(tenant, StreamId(u64::MAX))) {
            let (_, id) = named(*key);
            if let Some(born) = stream.born {
                let lived = stream.died.unwrap_or(until).min(until).0.saturating_sub(born.max(from).0);
                row(id, None, Meter::Streams, Counted::from(lived / SECOND));
            }
            let since = &stream.months[stream.months.partition_point(|(other, _)| *other < month)..];
            let kept: i128 = stream.lanes.iter().map(|(_, marks)| i128::from(marks.kept)).sum();
            let level = kept - since.iter().map(|(_, used)| used.kept.net).sum::<i128>();
            let used = since.first().filter(|(first, _)| *first == month).map(|(_, used)| used);
            row(
                id,
                None,
                Meter::Storage,
                used.map(|used| used.kept).unwrap_or_default().held(level, from, until),
            );
            let Some(used) = used else { continue };
            row(id, None, Meter::Transfer, used.transfer);

            // Gateway counts only apportion the log's ingress. If they exceed it, every principal's share is scaled
            // down equally.
            let counted =
                used.shares.iter().map(|(_, share)| share.ingress).sum::<Counted>().max(used.ingress).max(1);
            let mut nobodys = used.ingress;
            for (name, share) in &used.shares {
                let name = name.as_deref();
                if name.is_some() {
                    let part =
                        share.ingress.checked_mul(used.ingress).map_or(share.ingress, |part| part / counted);
                    row(id, name, Meter::Ingress, part.min(nobodys));
                    nobodys = nobodys.saturating_sub(part);
                }
                row(id, name, Meter::Egress, share.egress);
                row(id, name, Meter::Requests, share.requests);
            }
            row(id, None, Meter::Ingress, nobodys);
        }
    }
}
