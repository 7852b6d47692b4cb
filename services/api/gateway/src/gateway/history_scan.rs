//! Finds the events of a regional segment whose key has a newer event in an earlier segment of the same partition.

use std::collections::HashMap;

use meridian_batch::BatchError;
use meridian_reads::lane_read::LaneBatch;
use meridian_reads::peers::PeerError;
use meridian_reads::reads::ReadRouter;
use meridian_storage::index::TransactionStatus;
use meridian_types::home::StreamHome;
use meridian_types::{Lane, Offset, Origin};
use roaring::RoaringTreemap;

use super::late_filters::{KeyStatus, decode, fold_lane};

/// Limits the table of keys to about 35 MB. More keys take further passes.
const MAX_KEYS_PER_PASS: usize = 900_000;

/// Compares the keys in one range of hashes per pass. Performs no I/O.
struct KeyComparison {
    /// The origin whose superseded events are wanted. Its lane comes last in each pass.
    target: Origin,
    /// The origin of the batches that are being added.
    origin: Origin,
    first_hash: u128,
    last_hash: u128,
    max_keys: usize,
    /// The HLC and origin of each key's newest event, which is how latest-by-key readers rank them.
    newest: HashMap<u128, (u64, Origin)>,
    superseded: RoaringTreemap,
    has_open_transaction: bool,
}

impl KeyComparison {
    fn new(target: Origin, max_keys: usize) -> Self {
        Self {
            target,
            origin: target,
            first_hash: 0,
            last_hash: u128::MAX,
            max_keys,
            newest: HashMap::new(),
            superseded: RoaringTreemap::new(),
            has_open_transaction: false,
        }
    }

    fn add_batch(&mut self, batch: LaneBatch) -> Result<(), BatchError> {
        self.has_open_transaction |= batch.transaction_status == TransactionStatus::Open;
        if batch.transaction_status == TransactionStatus::Committed {
            let hlc = batch.hlc;
            for record in decode(batch)? {
                if let Some(key) = &record.event.key {
                    self.add_event(key, hlc, record.offset);
                }
            }
        }
        Ok(())
    }

    fn add_event(&mut self, key: &[u8], hlc: u64, offset: Offset) {
        let mut digest = [0; 16];
        digest.copy_from_slice(&blake3::hash(key).as_bytes()[..16]);
        let (hash, rank) = (u128::from_le_bytes(digest), (hlc, self.origin));
        if self.origin == self.target {
            if self.newest.get(&hash).is_some_and(|newest| rank < *newest) {
                self.superseded.insert(offset.0);
            }
        } else if (self.first_hash..=self.last_hash).contains(&hash) {
            let newest = self.newest.entry(hash).or_insert(rank);
            *newest = rank.max(*newest);
            while self.newest.len() > self.max_keys {
                self.last_hash = self.first_hash.midpoint(self.last_hash);
                self.newest.retain(|hash, _| *hash <= self.last_hash);
            }
        }
    }

    /// Returns false if all keys have been compared.
    fn start_next_pass(&mut self) -> bool {
        let Some(next) = self.last_hash.checked_add(1) else { return false };
        (self.first_hash, self.last_hash) = (next, u128::MAX);
        self.newest.clear();
        true
    }
}

/// Returns the superseded offsets of `lane`. A deleted event supersedes nothing, as in log compaction.
pub(super) async fn find_superseded(
    reads: &ReadRouter,
    history: &StreamHome,
    lane: Lane,
) -> Result<RoaringTreemap, PeerError> {
    let mut origins = Vec::new();
    for span in history.spans(lane.partition).filter(|span| span.lane_start < span.lane_end) {
        if origins.last() != Some(&lane.origin) {
            origins.push(span.origin);
        }
    }
    let mut keys = KeyComparison::new(lane.origin, MAX_KEYS_PER_PASS);
    loop {
        for &origin in &origins {
            keys.origin = origin;
            let gap_status;
            let offsets = Offset::ZERO..history.regional_end(lane.partition, origin);
            (keys, gap_status) =
                fold_lane(reads, Lane { origin, ..lane }, offsets, keys, KeyComparison::add_batch).await?;
            if keys.has_open_transaction || gap_status == KeyStatus::Pending {
                let reason =
                    "a transaction's marker is not mirrored yet, or an unreachable region has some events";
                return Err(PeerError::Unreachable(reason.to_owned()));
            }
        }
        if !keys.start_next_pass() {
            return Ok(keys.superseded);
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::RegionId;

    use super::*;

    #[test]
    fn superseded_offsets_do_not_depend_on_the_number_of_passes() {
        let [us, eu, ap] = [1, 2, 3].map(|region| Origin::first(RegionId(region)));
        for max_keys in [1, 7, 100] {
            let mut keys = KeyComparison::new(eu, max_keys);
            loop {
                for (origin, period) in [(ap, 3), (us, 4), (eu, 5)] {
                    keys.origin = origin;
                    (0..60_u64).for_each(|key| keys.add_event(&key.to_be_bytes(), key % period, Offset(key)));
                    assert!(keys.newest.len() <= max_keys);
                }
                if !keys.start_next_pass() {
                    break;
                }
            }
            // The higher origin wins a tie.
            let expected = (0..60_u64).filter(|key| key % 3 >= key % 5 || key % 4 > key % 5);
            assert_eq!(Vec::from_iter(keys.superseded), Vec::from_iter(expected), "{max_keys} keys");
        }
    }
}
