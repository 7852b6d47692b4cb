//! Defines a publish with idempotency keys, and tracks the keys that a leader has appended but not yet applied
//! (docs/internals/idempotency-keys.md).

use std::collections::{BTreeMap, HashSet, VecDeque};

use meridian_storage::index::KeyMatches;
use meridian_storage::index::key_page::{HashedKeys, KeyId, KeyPage};
use meridian_types::{Lane, Seq, Timestamp};

/// The keys of a [`ShardPublishRequest`](crate::ShardPublishRequest): one for each event, or any number to claim if the
/// request has no events.
///
/// If a key [conflicts](Self::conflicts_with) with the lane, or if there are no keys, nothing is appended. The request is
/// then acknowledged as a duplicate of the log's last frame.
#[derive(Clone, Debug)]
pub struct PublishKeys {
    pub keys: HashedKeys,
    /// The request is rejected unless the stream has this write revision.
    pub write_revision: u64,
    /// Earlier uses of a key have expired.
    pub not_before: Timestamp,
    pub is_claim: bool,
}

impl PublishKeys {
    /// Whether key `index` must not be appended after its use at `page_index`. An event may follow its own claim. Uses at
    /// earlier write revisions do not count, because the caller has compared them with those in other lanes.
    pub fn conflicts_with(&self, index: usize, page: &KeyPage, page_index: usize) -> bool {
        page.write_revision == self.write_revision
            && (self.is_claim
                || page.base_offset.is_some()
                || page.keys.get(page_index) != self.keys.get(index))
    }

    pub(crate) fn conflicts_with_any(&self, found: &[KeyMatches]) -> bool {
        found.iter().any(|KeyMatches { stored, indexes }| {
            indexes.iter().any(|&(index, page_index)| self.conflicts_with(index, &stored.page, page_index))
        })
    }
}

/// The pages that a leader has appended in its epoch.
#[derive(Default)]
pub(crate) struct AppendedKeys {
    unapplied_pages: VecDeque<(Seq, Lane, HashedKeys)>,
    unapplied_keys: HashSet<(Lane, KeyId)>,
    pub last_page_numbers: BTreeMap<Lane, u64>,
}

impl AppendedKeys {
    pub fn record(&mut self, seq: Seq, page: KeyPage) {
        self.unapplied_keys.extend(page.keys.iter().map(|key| (page.lane, key.id)));
        self.last_page_numbers.insert(page.lane, page.number);
        self.unapplied_pages.push_back((seq, page.lane, page.keys));
    }

    pub fn has_unapplied(&self, lane: Lane, keys: &HashedKeys) -> bool {
        !self.unapplied_keys.is_empty()
            && keys.iter().any(|key| self.unapplied_keys.contains(&(lane, key.id)))
    }

    /// Forgets the keys that the index has.
    pub fn evict(&mut self, applied_seq: Seq) {
        if self.unapplied_pages.back().is_some_and(|(seq, ..)| *seq <= applied_seq) {
            (self.unapplied_pages, self.unapplied_keys) = Default::default();
        }
        while let Some((_, lane, keys)) = self.unapplied_pages.pop_front_if(|(seq, ..)| *seq <= applied_seq) {
            for key in keys.iter() {
                self.unapplied_keys.remove(&(lane, key.id));
            }
        }
    }
}
