//! Helpers for corruption scenarios: locating events on disk, reading damage metrics and checking what a node serves.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use meridian_sdk::types::{Lane, Offset};
use meridian_sdk::{Codec, LaneExtent, RangeDigest};
use rand::seq::IndexedRandom as _;

use crate::disk::{Words, find_words};
use crate::record::{Load, Reading, What, lane_name, read_node};
use crate::scenario::Stage;
use crate::scenario::stage::STREAM;
use crate::trouble::{Context as _, Trouble};

/// Time after which an acknowledged event is applied on every healthy node.
const SETTLED: Duration = Duration::from_secs(4);
const READ_WITHIN: Duration = Duration::from_secs(30);
const REPAIRED_WITHIN: Duration = Duration::from_secs(90);
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Returns an uncompressed load, so that event bytes can be found on disk.
pub(super) fn plain() -> Load {
    Load { codec: Codec::None, ..Load::default() }
}

/// A node's corruption metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    /// Number of shards that may have lost their tails.
    pub shards: u64,
    /// Number of frames that the node refuses to serve.
    pub quarantined: u64,
    /// Number of frames restored from another node.
    pub repaired: u64,
}

/// An event and its location on one node's disk.
#[derive(Clone, Debug)]
pub(super) struct Lying {
    pub id: String,
    pub number: u64,
    pub lane: String,
    pub offset: u64,
    pub file: PathBuf,
    pub at: u64,
}

impl Stage {
    /// Picks the node to corrupt: a follower for 0, the leader for 1, and otherwise the mirror region's node.
    pub(super) fn victim(&mut self, number: u32) -> Result<usize, Trouble> {
        let leader = self.leader()?;
        match number {
            0 => {
                let others = self.others(leader);
                others.choose(&mut self.rng).copied().ok_or_else(|| Trouble::tool("no follower"))
            }
            1 => Ok(leader),
            _ => self.world.first_of("eu"),
        }
    }

    /// Waits for `more` acks in `us` and for those events to be applied. Returns the time at which they were
    /// acknowledged.
    pub(super) fn settle(&self, more: u64) -> Result<Duration, Trouble> {
        self.wait_acks_of("us", more, Duration::from_secs(60))?;
        let acknowledged = self.recorder.elapsed();
        std::thread::sleep(SETTLED);
        Ok(acknowledged)
    }

    /// Returns the `us` events acknowledged earlier than `before` that occur exactly once in the node's volume, sorted
    /// by file and offset.
    pub(super) fn lying(&self, index: usize, before: Duration) -> Result<Vec<Lying>, Trouble> {
        let until = before.as_micros() as u64;
        let words: Words = find_words(&self.world.node(index).data().join("volume"), b"us/0/")?;
        let mut lying = Vec::new();
        for entry in self.recorder.entries()? {
            let What::Ack { id, lane, offset, .. } = entry.what else { continue };
            let number = id.strip_prefix("us/0/").and_then(|number| number.parse().ok());
            if let (Some(number), Some([(file, at)])) = (number, words.get(&id).map(Vec::as_slice))
                && entry.at < until
            {
                lying.push(Lying { id, number, lane, offset, file: file.clone(), at: *at });
            }
        }
        lying.sort_unstable_by(|a, b| (&a.file, a.at).cmp(&(&b.file, b.at)));
        Ok(lying)
    }

    /// Returns the node's damage metrics, or `None` if it is unreachable.
    pub(super) fn counts(&self, index: usize) -> Option<Counts> {
        let count = |name| self.world.metric(index, name, "").map(|value| value as u64);
        Some(Counts {
            shards: count("meridian_damaged_shards")?,
            quarantined: count("meridian_quarantined_frames")?,
            repaired: count("meridian_repaired_frames")?,
        })
    }

    /// Reads from one node and checks that every event is intact and at its acknowledged position.
    ///
    /// # Errors
    /// Fails if an event is corrupt or misplaced.
    pub(super) fn gives(&self, index: usize, within: Duration) -> Result<Reading, Trouble> {
        let reading = read_node(&self.world, index, STREAM, within)?;
        let mut places: BTreeMap<String, (String, u64)> = BTreeMap::new();
        let mut called = std::collections::BTreeSet::new();
        for entry in self.recorder.entries()? {
            match entry.what {
                What::Call { id, .. } => drop(called.insert(id)),
                What::Ack { id, lane, offset, .. } => drop(places.insert(id, (lane, offset))),
                _ => {}
            }
        }
        for (lane, rows) in &reading.lanes {
            for row in rows {
                let here = places.get(&row.id).is_none_or(|place| *place == (lane.clone(), row.offset));
                if !called.contains(&row.id) || !here {
                    let name = self.name(index);
                    return Err(Trouble::broken(format!(
                        "{name} gives {} at {} of {lane}",
                        row.id, row.offset
                    )));
                }
            }
        }
        Ok(reading)
    }

    /// Returns whether the node is the only one in its region.
    pub(super) fn is_single(&self, index: usize) -> bool {
        self.world.nodes_of(self.world.node(index).place().0).len() == 1
    }

    /// Waits until the node serves everything and reports no damage. In a single-node region, damaged home shards are
    /// tolerated: a shard stays closed if the damage may hide its last frames.
    pub(super) fn wait_repaired(&self, index: usize) -> Result<Counts, Trouble> {
        let until = Instant::now() + REPAIRED_WITHIN;
        loop {
            let (reading, counts) = (self.gives(index, READ_WITHIN)?, self.counts(index));
            if let (None, Some(counts)) = (&reading.ended, counts)
                && counts.quarantined == 0
                && (counts.shards == 0 || self.is_single(index))
            {
                return Ok(counts);
            }
            if Instant::now() > until {
                return Err(Trouble::broken(format!(
                    "{} is not repaired within {REPAIRED_WITHIN:?}: {counts:?}, {:?}\n{}",
                    self.name(index),
                    reading.ended,
                    self.world.node(index).log_tail()
                )));
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Returns the extent of each of the node's lanes, retrying until it responds.
    pub(super) fn extents(&self, index: usize) -> Result<BTreeMap<String, LaneExtent>, Trouble> {
        let endpoint = self.world.endpoint(index);
        let lanes = self.world.clients.run(async move {
            let admin = crate::world::client_of_one(endpoint, ANSWER_WITHIN)?.admin();
            admin.list_lanes(STREAM).await.context("listing lanes")
        })??;
        Ok(lanes.into_iter().map(|extent| (lane_name(&extent.lane), extent)).collect())
    }

    /// Has the node compute the digest of a lane range from its disk.
    pub(super) fn digest(
        &self,
        index: usize,
        lane: Lane,
        from: u64,
        end: Offset,
    ) -> Result<RangeDigest, Trouble> {
        let endpoint = self.world.endpoint(index);
        self.world.clients.run(async move {
            let admin = crate::world::client_of_one(endpoint, ANSWER_WITHIN)?.admin();
            admin.digest(STREAM, lane, Offset(from), end).await.context("reading a part of a lane")
        })?
    }
}
