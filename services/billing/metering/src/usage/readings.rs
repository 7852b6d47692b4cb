//! Takes usage readings of the shards that this node leads: the region's own, those of its past incarnations, and its
//! mirrors.
//!
//! A lane's index row is never removed, even after its stream is deleted, and its counters only increase. So no usage
//! is lost between scans, however late, and the next leader reports whatever this node has not.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use meridian_ledger::Reader;
use meridian_metadata::catalog::Catalog;
use meridian_shard::{ReadError, Reader as IndexReader};
use meridian_storage::index::LaneState;
use meridian_types::{Lane, LeaderEpoch, Seq, ShardId, Timestamp};
use meridian_wire::v1;
use tokio_util::sync::CancellationToken;

use crate::usage::meter::UsageMeter;
use crate::usage::writing::{Metered, encoded, first_batch};

/// The metering state of a shard during one leader epoch of this node.
struct LedShard {
    epoch: LeaderEpoch,
    /// The shard's applied seq before the scan.
    applied: Seq,
    reader: Reader,
    /// The newest billing fact at the last scan. `None` if there was no scan or it failed.
    looked: Option<u64>,
    /// The lanes whose last reading had retained bytes.
    keeping: BTreeSet<Lane>,
}

type LedShards = BTreeMap<ShardId, LedShard>;
type Lanes = Vec<(Lane, LaneState)>;

impl LedShard {
    /// Returns the lanes that changed since the last scan, or `None` if all must be reported.
    fn changed(&mut self, shard: ShardId, index: &IndexReader, state: &Catalog) -> Option<BTreeSet<Lane>> {
        // Take the changes first, so that a lane that changes during a full scan is reported again.
        let mut changed = index.changes().take(shard)?;
        if self.looked? != state.billing().last_fact() {
            // A deleted stream's rows do not change until its events are dropped, so add its lanes explicitly.
            changed.extend(self.keeping.iter().filter(|lane| state.is_deleted(lane.stream)));
        }
        Some(changed)
    }

    fn tell(
        &mut self,
        lanes: Lanes,
        index: &IndexReader,
        state: &Catalog,
        now: Timestamp,
    ) -> Vec<v1::UsageFrame> {
        let mut readings = Vec::with_capacity(lanes.len());
        for (lane, row) in &lanes {
            let kept =
                if state.is_deleted(lane.stream) { 0 } else { row.bytes.saturating_sub(row.dropped_bytes) };
            match kept {
                0 => self.keeping.remove(lane),
                _ => self.keeping.insert(*lane),
            };
            let skipped = index.changes().skipped(*lane).unwrap_or_default();
            readings.push(v1::LaneReading {
                tenant: row.tenant.0,
                stream: lane.stream.0,
                partition: lane.partition.0,
                end: row.end.0,
                bytes: row.bytes,
                kept_bytes: kept,
                predates: state.billing().predates(lane.stream, lane.origin),
                unfetched_from: skipped.start.min(row.bytes),
                unfetched_to: skipped.end.min(row.bytes),
            });
        }
        self.looked = Some(state.billing().last_fact());
        self.reader.look(now, self.applied, readings)
    }
}

/// Takes readings of the shards that are due, or of all shards if `is_last`. A shard whose rows cannot be read reports
/// nothing, not even its progress. Blocking.
fn look(
    led: &mut LedShards,
    index: &IndexReader,
    state: &Catalog,
    now: Timestamp,
    is_last: bool,
) -> Vec<v1::UsageFrame> {
    let mut lanes: BTreeMap<ShardId, Lanes> = BTreeMap::new();
    let mut whole = BTreeSet::new();
    for (&id, shard) in led.iter_mut().filter(|(_, shard)| is_last || shard.reader.is_due(now)) {
        match shard.changed(id, index, state).map(|changed| rows_of(index, changed)) {
            Some(Ok(rows)) => _ = lanes.insert(id, rows),
            Some(Err(_)) | None => _ = whole.insert(id),
        }
        shard.looked = None;
    }
    if !whole.is_empty() {
        // Rows are ordered by stream, so one pass serves all shards.
        match index.all_lanes() {
            Ok(all) => {
                lanes.extend(whole.iter().map(|id| (*id, Vec::new())));
                for row in all.into_iter().filter(|(_, row)| whole.contains(&row.shard)) {
                    lanes.entry(row.1.shard).or_default().push(row);
                }
            }
            Err(error) => tracing::debug!(%error, "failed to meter lanes"),
        }
    }
    let told =
        lanes.into_iter().filter_map(|(id, rows)| Some(led.get_mut(&id)?.tell(rows, index, state, now)));
    told.flatten().collect()
}

fn rows_of(index: &IndexReader, lanes: BTreeSet<Lane>) -> Result<Lanes, ReadError> {
    let row = |lane| Ok(index.lane(lane)?.map(|row| (lane, row)));
    lanes.into_iter().map(row).filter_map(Result::transpose).collect()
}

impl UsageMeter {
    /// Takes readings until the node stops, pausing while the region cannot write. Returns the unwritten readings,
    /// including the final ones. Otherwise usage just before the stop would be attributed to the day of the next start.
    pub(super) async fn keep_readings(
        &self,
        metered: &Metered,
        saved_are_sent: &CancellationToken,
    ) -> VecDeque<Bytes> {
        let (mut led, mut unsent) = (LedShards::new(), VecDeque::new());
        let last_is_due = &self.bookkeeping().last_is_due;
        // Usage is attributed to the first reading that reports it, so send the readings saved at the last shutdown
        // first.
        last_is_due.run_until_cancelled(saved_are_sent.cancelled()).await;
        loop {
            let (now, is_last) = (self.clock().now(), last_is_due.is_cancelled());
            self.follow_leaderships(metered, &mut led);
            if is_last || led.values().any(|shard| shard.reader.is_due(now)) {
                let (index, state) = (self.host().reader(), self.catalog().state());
                let looked = tokio::task::spawn_blocking(move || {
                    let frames: Vec<Bytes> = encoded(look(&mut led, &index, &state, now, is_last)).collect();
                    (led, frames)
                });
                // A join error means that the node is shutting down.
                let frames;
                (led, frames) = looked.await.unwrap_or_default();
                unsent.extend(frames);
            }
            if is_last {
                return unsent;
            }
            let sending = async {
                while !unsent.is_empty() {
                    let batch = first_batch(&unsent);
                    self.write_report(metered, &batch, unsent.len()).await;
                    unsent.drain(..batch.len());
                }
                tokio::time::sleep(metered.until_next_look(self.clock().now())).await;
            };
            last_is_due.run_until_cancelled(sending).await;
        }
    }

    /// Updates `led` to the shards that this node leads and whose earlier commits it has applied.
    fn follow_leaderships(&self, metered: &Metered, led: &mut LedShards) {
        let mut before = std::mem::take(led);
        for handle in self.host().all() {
            let (id, progress) = (handle.id, handle.progress());
            let Some(epoch) = progress.leads.filter(|_| progress.ready) else { continue };
            let shard = before.remove(&id).filter(|shard| shard.epoch == epoch).unwrap_or_else(|| LedShard {
                epoch,
                applied: Seq::ZERO,
                reader: Reader::new(self.me().node, id, &metered.metering),
                looked: None,
                keeping: BTreeSet::new(),
            });
            led.insert(id, LedShard { applied: progress.applied, ..shard });
        }
        let index = self.host().reader();
        before.into_keys().for_each(|shard| index.changes().leave(shard));
    }
}
