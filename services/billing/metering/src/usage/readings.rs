//! Readings of the shards that this node leads: its region's own, those of its past incarnations, and its copies.
//!
//! A lane's row stays in the index for ever, also once its stream is deleted, and only rises. So nothing is lost between two looks, however
//! late the second one is, and whoever leads next tells all that this node has not.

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

/// A shard in one leadership of this node.
struct LedShard {
    epoch: LeaderEpoch,
    /// How far it was applied before the look.
    applied: Seq,
    reader: Reader,
    /// The newest fact at the last look; none: there was none, or it failed.
    looked: Option<u64>,
    /// The lanes that were last told to keep something.
    keeping: BTreeSet<Lane>,
}

type LedShards = BTreeMap<ShardId, LedShard>;
type Lanes = Vec<(Lane, LaneState)>;

impl LedShard {
    /// The lanes that have changed since the last look; none: all are to be told.
    fn changed(&mut self, shard: ShardId, index: &IndexReader, state: &Catalog) -> Option<BTreeSet<Lane>> {
        // Asked first: what changes while all are read is told once more.
        let mut changed = index.changes().take(shard)?;
        if self.looked? != state.billing().last_fact() {
            // Its rows change only once its events are dropped.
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

/// Reads the shards that are due: at the last look, all. One whose rows cannot be read says nothing, not even that it is through. Blocks.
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
        // Rows lie by stream, so one pass serves all shards.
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
    /// Reads the shards that this node leads, until it stops. While the region cannot write, it takes no further reading. Gives those
    /// that are not written, with the last ones: or else what came just before the stop would be of the day of the next start.
    pub(super) async fn keep_readings(
        &self,
        metered: &Metered,
        saved_are_sent: &CancellationToken,
    ) -> VecDeque<Bytes> {
        let (mut led, mut unsent) = (LedShards::new(), VecDeque::new());
        let last_is_due = &self.bookkeeping().last_is_due;
        // A rise is of the first reading that tells it, and those of the last stop know its day.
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
                // Or the node ends.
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

    /// Has `led` be the shards that this node leads, and has applied all of what was committed before.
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
