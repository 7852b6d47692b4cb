//! Delays keyed publishes after a partition increase until all nodes of the region have seen it.
//!
//! An increase moves keys to other partitions, and nodes apply it at different times. Without the delay, an outdated
//! node could store a later event in a key's old partition.

use std::collections::HashMap;
use std::time::Duration;

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::StreamRow;
use meridian_region::Region;
use meridian_types::StreamId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum time for which a live node with a lagging catalog can delay publishers.
const PATIENCE: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(20);
/// Period in which a `Publish` that began before a partition increase may still be retried. Only the client's timeout
/// limits retries, so this assumes that a client gives up within a day.
const RETRIED_WITHIN: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of cached streams, not counting those whose increase is still propagating.
const KEPT: usize = 16 * 1024;

/// The partition increases of streams that have since received a keyed publish.
#[derive(Default)]
pub(crate) struct GrownStreams(Mutex<HashMap<StreamId, Growth>>);

struct Growth {
    partitions: u32,
    /// The catalog revision at which this node first saw the increase.
    revision: u64,
    met: Instant,
    known_to_all: bool,
}

impl GrownStreams {
    /// Waits until all live nodes of the region know how many partitions a stream has.
    pub async fn until_all_know(&self, row: &StreamRow, catalog: &CatalogHandle, region: &Region) {
        let have_applied = |revision| region.have_applied(revision);
        while !self.are_known(row, catalog.state().revision(), Instant::now(), have_applied) {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Whether all nodes know the stream's partition count. `revision` is this node's catalog revision, and
    /// `have_applied` reports whether the other nodes have reached a revision.
    fn are_known(
        &self,
        row: &StreamRow,
        revision: u64,
        now: Instant,
        have_applied: impl Fn(u64) -> bool,
    ) -> bool {
        if row.grown_from.is_empty() {
            return true;
        }
        let mut grown_streams = self.0.lock();
        if grown_streams.len() > KEPT {
            grown_streams.retain(|_, growth| !growth.known_to_all);
        }
        let partitions = row.settings.partitions;
        let met = || Growth { partitions, revision, met: now, known_to_all: false };
        let growth = grown_streams.entry(row.id).or_insert_with(met);
        if growth.partitions < partitions {
            *growth = met();
        }
        growth.known_to_all =
            growth.known_to_all || now >= growth.met + PATIENCE || have_applied(growth.revision);
        growth.known_to_all
    }

    /// Whether a publish from before the increase may still be retried. The window starts when this node first sees the
    /// increase, so it restarts with the node.
    pub(crate) fn may_bring_retries(&self, row: &StreamRow, now: Instant) -> bool {
        let growths = self.0.lock();
        growths.get(&row.id).is_none_or(|growth| now < growth.met + RETRIED_WITHIN)
    }
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::StreamSettings;
    use meridian_types::{StreamName, TenantId, Timestamp};

    use super::*;

    fn row(id: u64, partitions: u32, grown_from: &[u32]) -> StreamRow {
        StreamRow {
            id: StreamId(id),
            tenant: TenantId::DEFAULT,
            name: StreamName::new("orders").expect("a name"),
            settings: StreamSettings { partitions, ..StreamSettings::default() },
            created_at: Timestamp(1),
            version: 1 + grown_from.len() as u64,
            grown_from: grown_from.to_vec(),
        }
    }

    #[test]
    fn a_growth_counts_once_all_know_of_it_or_in_two_seconds() {
        let (grown_streams, now) = (GrownStreams::default(), Instant::now());
        let known = |row: &StreamRow, revision, now, applied| {
            grown_streams.are_known(row, revision, now, |wanted| applied >= wanted)
        };
        assert!(known(&row(1, 4, &[]), 9, now, 0), "it never grew");
        let grown = row(1, 8, &[4]);
        assert!(!known(&grown, 10, now, 9));
        // Later catalog changes do not matter.
        assert!(!known(&grown, 12, now, 9));
        assert!(known(&grown, 12, now, 10));
        assert!(known(&grown, 13, now, 0), "it stays so");
        let again = row(1, 9, &[4, 8]);
        assert!(!known(&again, 14, now, 13));
        assert!(!known(&again, 14, now + PATIENCE / 2, 13));
        assert!(known(&again, 14, now + PATIENCE, 13), "one node alone holds nobody up");
        // An outdated row is not a new increase.
        assert!(known(&grown, 14, now, 13));
    }

    #[test]
    fn retries_from_before_a_growth_come_for_a_day_after_the_last() {
        let (growths, now) = (GrownStreams::default(), Instant::now());
        let meet = |row: &StreamRow, now| growths.are_known(row, 1, now, |_| true);
        let (once, twice) = (row(1, 8, &[4]), row(1, 9, &[4, 8]));
        assert!(growths.may_bring_retries(&once, now), "not met yet");
        meet(&once, now);
        let later = now + RETRIED_WITHIN;
        assert!(growths.may_bring_retries(&once, later - LOOK) && !growths.may_bring_retries(&once, later));
        meet(&twice, later);
        assert!(growths.may_bring_retries(&twice, later));
        assert!(!growths.may_bring_retries(&twice, later + RETRIED_WITHIN));
    }

    #[test]
    fn those_that_all_know_do_not_pile_up() {
        let (grown_streams, now) = (GrownStreams::default(), Instant::now());
        assert!(!grown_streams.are_known(&row(0, 8, &[4]), 1, now, |_| false));
        for id in 1..10 * KEPT as u64 {
            assert!(grown_streams.are_known(&row(id, 8, &[4]), 1, now, |_| true));
        }
        let kept = grown_streams.0.lock();
        assert!(kept.len() <= KEPT + 1 && kept.contains_key(&StreamId(0)), "{}", kept.len());
    }
}
