//! Turns frames that were dropped before being mirrored here, or dropped early by a full disk, into gaps, and decides
//! whether this region would have retained them.
//!
//! Gaps are shared with all nodes of the region. A mirror never skips events silently.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::{Catalog, Keeping};
use meridian_mirror::DroppedFrames;
use meridian_shard::{EarlyDrop, ReadError, Reader};
use meridian_storage::Dropped;
use meridian_types::{Clock, Lane, Offset, RegionId, RegionName, Seq, ShardId, Timestamp};
use meridian_wire::v1::word::Word;
use parking_lot::Mutex;

use crate::gaps::{self, Cause, Gap};
use crate::region::Region;

/// How long an expired gap stays listed, so that an operator can find out why readers were told of it.
const LISTED_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// Events dropped by a full disk are grouped into this many periods per retention time.
const PERIODS: u64 = 16;

/// The current significance of a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The region would still retain the events if it had them.
    Missed,
    /// The region's own retention would have deleted the events by now.
    Expired,
    /// The stream was deleted or trimmed past the events, or they expired long ago.
    Over,
}

impl Standing {
    /// Evaluates a gap against the retention of region `home`.
    pub fn of(gap: &Gap, state: &Catalog, home: RegionId, now: Timestamp) -> Self {
        let (own, lane) = (state.keeping(gap.lane.stream, home), gap.lane);
        let trimmed = own.trimmed.as_ref().map_or(Offset::ZERO, |at| at.next(lane.origin, lane.partition));
        if own.deleted || trimmed >= gap.next {
            return Self::Over;
        }
        let is_old = own.age.is_some_and(|age| now.0 >= gap.newest.0.saturating_add(millis(age)));
        let is_listed = now.0 < gap.since.0.saturating_add(millis(LISTED_FOR));
        if gap.cause != Cause::Unread {
            // It is unknown when a size limit would have deleted the events.
            return if is_old || own.age.is_none() && !is_listed { Self::Over } else { Self::Missed };
        }
        // If the origin's retention deleted the events, a retention here that is no longer would have too.
        if is_old || is_within(&own, &state.keeping(lane.stream, lane.origin.region)) {
            if is_listed { Self::Expired } else { Self::Over }
        } else {
            Self::Missed
        }
    }
}

/// Whether `other` has a retention limit and `retention` is at least as strict.
fn is_within(own: &Keeping, other: &Keeping) -> bool {
    let has_bound = other.age.is_some() || other.bytes.is_some();
    has_bound
        && own.age.unwrap_or(Duration::MAX) <= other.age.unwrap_or(Duration::MAX)
        && own.bytes.unwrap_or(u64::MAX) <= other.bytes.unwrap_or(u64::MAX)
}

/// Returns the start of the period that contains `received`, for a stream retained for `age`.
fn period(received: Timestamp, age: Option<Duration>) -> Timestamp {
    Timestamp(age.map_or(0, |age| received.0 - received.0 % (millis(age) / PERIODS).max(1)))
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Decides for this region's links whether dropped frames are needed, and records the resulting gaps.
pub struct MissedEvents {
    region: Region,
    /// Provides each stream's retention.
    catalog: CatalogHandle,
    clock: Arc<dyn Clock>,
    begun: Mutex<HashMap<ShardId, Timestamp>>,
}

impl MissedEvents {
    pub fn new(region: Region, catalog: CatalogHandle, clock: Arc<dyn Clock>) -> Self {
        Self { region, catalog, clock, begun: Mutex::default() }
    }

    /// Returns a gap for each lane of `run` whose events this region lacks.
    fn missed_of(
        reader: &Reader,
        shard: ShardId,
        run: &Dropped,
        since: Timestamp,
    ) -> Result<Vec<Gap>, ReadError> {
        let mut gaps = Vec::new();
        for (stream, partition, dropped) in run.lanes() {
            let lane = Lane { stream, partition, origin: shard.origin };
            let first = reader.lane(lane)?.map_or(Offset::ZERO, |state| state.end);
            if first < dropped.end {
                let (next, newest) = (dropped.end, dropped.last_hlc.time());
                gaps.push(Gap {
                    lane,
                    first,
                    next,
                    since,
                    newest,
                    unasked: Vec::new(),
                    cause: Cause::Unread,
                });
            }
        }
        Ok(gaps)
    }

    /// Returns the gaps that skipping `run` causes, with their status, and when the mirror started if that was in this
    /// process.
    async fn look(&self, shard: ShardId, run: Dropped) -> (Vec<(Gap, Standing)>, Option<Timestamp>) {
        let Some(host) = self.region.0.host.get() else { return (Vec::new(), None) };
        let (reader, now, home) = (host.reader(), self.clock.now(), host.home().region);
        let begun = {
            let mut begun = self.begun.lock();
            if host.get(shard).is_none_or(|copy| copy.progress().appended == Seq::ZERO) {
                begun.entry(shard).or_insert(now);
            }
            begun.get(&shard).copied()
        };
        let read = tokio::task::spawn_blocking(move || Self::missed_of(&reader, shard, &run, now)).await;
        let gaps = match read {
            Ok(Ok(gaps)) => gaps,
            Ok(Err(error)) => {
                tracing::error!(%shard, %error, "cannot determine which of the shard's events this region has missed");
                Vec::new()
            }
            // The node is shutting down.
            Err(_) => Vec::new(),
        };
        let state = self.catalog.state();
        let gaps = gaps.into_iter().map(|gap| {
            let standing = Standing::of(&gap, &state, home, now);
            (gap, standing)
        });
        (gaps.filter(|(_, standing)| *standing != Standing::Over).collect(), begun)
    }

    async fn note(&self, shard: ShardId, run: Dropped, unasked: Vec<RegionName>) {
        let (mut missed, begun) = self.look(shard, run).await;
        // Events that predate the mirror do not count as a gap.
        missed.retain(|(gap, _)| begun.is_none_or(|begun| gap.newest >= begun));
        if missed.is_empty() {
            return;
        }
        let events: u64 = missed.iter().map(|(gap, _)| gap.events()).sum();
        tracing::warn!(%shard, events, lanes = missed.len(), "this region cannot mirror some events, because every other region has already deleted them");
        let gaps = missed.into_iter().map(|(gap, _)| Gap { unasked: unasked.clone(), ..gap }).collect();
        self.list(gaps).await;
    }

    /// Records gaps for events that were dropped because a disk was full.
    pub async fn dropped_early(&self, dropped: Vec<EarlyDrop>) {
        let Some(home) = self.region.0.home() else { return };
        let (state, since) = (self.catalog.state(), self.clock.now());
        let gap = |EarlyDrop { lane, first, next, oldest, newest, .. }| {
            let cause =
                Cause::DroppedEarly { period: period(oldest, state.keeping(lane.stream, home.region).age) };
            Gap { lane, first, next, since, newest, unasked: Vec::new(), cause }
        };
        self.list(dropped.into_iter().map(gap).collect()).await;
    }

    /// Stores gaps locally and broadcasts them to the region's other nodes.
    async fn list(&self, gaps: Vec<Gap>) {
        let (region, state, now) = (self.region.clone(), self.catalog.state(), self.clock.now());
        region.0.say_all(&Word::Gaps(gaps::to_wire(&gaps)));
        let noted = tokio::task::spawn_blocking(move || {
            let home = region.0.home().map(|home| home.region);
            let is_over =
                |gap: &Gap| home.is_some_and(|home| Standing::of(gap, &state, home, now) == Standing::Over);
            region.gaps().forget(is_over);
            region.gaps().add(gaps)
        });
        let _ = noted.await;
    }
}

impl DroppedFrames for MissedEvents {
    fn are_missed(&self, shard: ShardId, run: Dropped) -> BoxFuture<'_, bool> {
        async move {
            let (missed, begun) = self.look(shard, run).await;
            // An existing mirror fetches everything its readers wait for. A new one fetches only what it would retain.
            let is_waited_for = |gap: &Gap| begun.is_none_or(|begun| gap.newest >= begun);
            missed.iter().any(|(gap, standing)| *standing == Standing::Missed || is_waited_for(gap))
        }
        .boxed()
    }

    fn skip(&self, shard: ShardId, run: Dropped, unasked: Vec<RegionName>) -> BoxFuture<'_, ()> {
        self.note(shard, run, unasked).boxed()
    }
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{Change, Command, CreateStream, RegionRetention, StreamSettings};
    use meridian_types::{Cursor, Origin, Partition, StreamId, StreamName, TenantId};

    use super::*;
    use crate::tests_support::{catalog, name};

    const DAY: u64 = 24 * 3_600_000;

    #[test]
    fn what_a_region_would_not_keep_itself_is_no_loss() {
        let mut state = catalog(&["us", "eu", "ap"]);
        let of = |retention_ms| RegionRetention { retention_ms, retention_bytes: None };
        let settings = StreamSettings {
            partitions: 1,
            retention_ms: Some(DAY),
            region_retention: [(name("eu"), of(Some(7 * DAY)))].into(),
            ..StreamSettings::default()
        };
        let stream = StreamName::new("orders").unwrap();
        let create = CreateStream { tenant: TenantId::DEFAULT, name: stream, settings };
        state.apply(Command::new(Timestamp(1), Change::CreateStream(create))).unwrap();
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        let gap = Gap {
            lane,
            first: Offset(10),
            next: Offset(20),
            since: Timestamp(3 * DAY),
            newest: Timestamp(2 * DAY),
            unasked: vec![],
            cause: Cause::Unread,
        };
        let standing =
            |state: &Catalog, region, day| Standing::of(&gap, state, RegionId(region), Timestamp(day * DAY));
        assert_eq!(standing(&state, 2, 3), Standing::Missed, "eu keeps a week");
        assert_eq!(standing(&state, 2, 9), Standing::Expired);
        assert_eq!(
            standing(&state, 3, 2),
            Standing::Expired,
            "ap keeps no more than the origin, which has dropped it"
        );
        let early = Gap { cause: Cause::DroppedEarly { period: Timestamp(2 * DAY) }, ..gap.clone() };
        let at = |time| Standing::of(&early, &state, RegionId(1), Timestamp(time));
        assert_eq!([at(3 * DAY - 1), at(3 * DAY)], [Standing::Missed, Standing::Over], "it was to keep them");
        assert_eq!(period(Timestamp(2 * DAY + 7), Some(Duration::from_millis(DAY))), Timestamp(2 * DAY));
        let mut trimmed = Cursor::start(StreamId(1));
        trimmed.set(lane.origin, lane.partition, Offset(19));
        state.apply(Command::new(Timestamp(2), Change::TrimStream(trimmed.clone()))).unwrap();
        assert_eq!(standing(&state, 2, 3), Standing::Missed);
        trimmed.set(lane.origin, lane.partition, Offset(20));
        state.apply(Command::new(Timestamp(3), Change::TrimStream(trimmed))).unwrap();
        assert_eq!(standing(&state, 2, 3), Standing::Over, "nobody wants it any more");
    }
}
