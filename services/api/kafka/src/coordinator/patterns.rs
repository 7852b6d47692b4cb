//! Resolves members' subscription patterns to topic names, and caches the results.
//!
//! There may be 100,000 streams, and every member may ask each second. So names are scanned only after a change, once
//! for all members with the same visibility, and by one thread at a time. A client never gets a result that was
//! computed for a client that can see more.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::kafka::modern::Matched;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::bus::{Caller, Names, Sight};
use crate::topic::names;
use crate::topic::pattern::{BadPattern, Pattern};

/// Limits the cost of a heartbeat, which checks every matched topic.
const TOPICS: usize = 10_000;
/// A cached result is used for this long even if the metadata has changed.
const GOOD_FOR: Duration = Duration::from_secs(2);
/// Entries are evicted after this long. By then the members hold their own copy.
const KEPT_FOR: Duration = Duration::from_secs(60);
const BYTES: usize = 16 << 20;

/// The client's visibility key and the pattern.
type Key = (String, Arc<str>);

/// Cache of the topics that match each subscription pattern.
#[derive(Default)]
pub(crate) struct Patterns {
    found: Mutex<HashMap<Key, Found>>,
    /// Allows one scan of the topic names at a time.
    turn: Arc<tokio::sync::Mutex<()>>,
}

struct Found {
    matched: Matched,
    at: Instant,
    bytes: usize,
}

impl Patterns {
    /// Returns the visible topics that match a pattern. `previous` is the member's last result, which is returned if
    /// nothing has changed or another scan is running.
    ///
    /// # Errors
    /// The pattern is invalid, is too large or matches too many topics.
    pub async fn find<C: Caller>(
        &self,
        caller: &C,
        pattern: Arc<str>,
        had: Option<Matched>,
    ) -> Result<Matched, BadPattern> {
        let Sight { of, revision } = caller.sight();
        let key = (of, pattern);
        let had = had.filter(|had| had.pattern == key.1);
        let turn = match (self.kept(&key, revision), had) {
            (_, Some(had)) if had.revision == revision => return Ok(had),
            (Some(kept), Some(had)) if had.revision == kept.revision => return Ok(had),
            (Some(kept), _) => return Ok(kept),
            (None, Some(had)) => match self.turn.clone().try_lock_owned() {
                Ok(turn) => turn,
                Err(_) => return Ok(had),
            },
            (None, None) => self.turn.clone().lock_owned().await,
        };
        // The previous holder of the lock may have resolved the same pattern.
        if let Some(kept) = self.kept(&key, revision) {
            return Ok(kept);
        }
        let (asker, pattern) = (caller.clone(), key.1.clone());
        // The guard moves into the task, which keeps running if the client disconnects.
        let look =
            move || (Pattern::new(&pattern).and_then(|pattern| matching(&pattern, &asker.names())), turn);
        let (names, _turn) = tokio::task::spawn_blocking(look).await.map_err(|_| BadPattern::TooLarge)?;
        let matched = Matched { pattern: key.1.clone(), revision, names: names? };
        // A caller whose key has just expired sees no topics. Do not cache that for other callers with the same name.
        if caller.check_known().is_ok() {
            self.keep(key, matched.clone());
        }
        Ok(matched)
    }

    fn kept(&self, key: &Key, revision: u64) -> Option<Matched> {
        let is_good = |found: &&Found| found.matched.revision == revision || found.at.elapsed() < GOOD_FOR;
        self.found.lock().get(key).filter(is_good).map(|found| found.matched.clone())
    }

    fn keep(&self, key: Key, matched: Matched) {
        /// Charged per entry in addition to its names, which also bounds the number of entries.
        const ENTRY: usize = 4 << 10;
        let bytes = ENTRY + matched.bytes();
        let mut all = self.found.lock();
        all.retain(|_, found| found.at.elapsed() < KEPT_FOR);
        if bytes + all.values().map(|found| found.bytes).sum::<usize>() > BYTES {
            all.clear();
        }
        all.insert(key, Found { matched, at: Instant::now(), bytes });
    }
}

fn matching(pattern: &Pattern, seen: &Names) -> Result<Arc<[Arc<str>]>, BadPattern> {
    let mut found = BTreeSet::new();
    for name in names::of(seen).filter(|name| pattern.matches(name)) {
        found.insert(Arc::<str>::from(name));
        if found.len() > TOPICS {
            return Err(BadPattern::TooMany(TOPICS));
        }
    }
    Ok(found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionName, StreamName};

    use super::*;
    use crate::fake::FakeBus;

    fn names(matched: &Matched) -> Vec<&str> {
        matched.names.iter().map(|name| &**name).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn names_are_gone_through_once_for_all_and_again_after_a_change() {
        let (bus, patterns) = (FakeBus::default(), Patterns::default());
        let caller = bus.caller();
        let find = |had: Option<&Matched>| patterns.find(&caller, "(eu.)?o.*".into(), had.cloned());
        bus.stream("orders", 1);
        bus.stream("clicks", 1);
        let first = find(None).await.unwrap();
        assert_eq!(names(&first), ["eu.orders", "orders"]);
        tokio::time::advance(GOOD_FOR).await;
        assert!(Arc::ptr_eq(&find(None).await.unwrap().names, &first.names), "nothing has changed");

        bus.stream("offers", 1);
        let busy = patterns.turn.lock().await;
        assert_eq!(find(Some(&first)).await.unwrap(), first, "a member does not wait for news");
        drop(busy);
        let second = find(Some(&first)).await.unwrap();
        assert_eq!(names(&second), ["eu.offers", "eu.orders", "offers", "orders"]);

        bus.stream("outbox", 1);
        assert_eq!(find(Some(&second)).await.unwrap(), second, "it was looked just now");
        let other = patterns.find(&caller, "c.*".into(), Some(second)).await.unwrap();
        assert_eq!(names(&other), ["clicks"]);
    }

    #[test]
    fn of_very_many_topics_a_pattern_matches_some_and_not_all() {
        let streams = (0..100_000).map(|number| StreamName::new(format!("shop-{number}")).unwrap());
        let seen = Names { streams: streams.collect(), other_regions: vec![RegionName::new("eu").unwrap()] };
        let found = |text| matching(&Pattern::new(text).unwrap(), &seen).map(|found| found.len());
        assert_eq!(found(r".*-9999\d"), Ok(20));
        assert_eq!(found(".*"), Err(BadPattern::TooMany(TOPICS)));
    }
}
