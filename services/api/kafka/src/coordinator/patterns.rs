//! Resolves members' subscription patterns to topic names, and caches the results.
//!
//! There may be 100,000 streams, and every member may ask each second. So names are scanned only after a change, once
//! for all members with the same visibility, and by one thread at a time. A client never gets a result that was
//! computed for a client that can see more.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::kafka::modern::PatternMatch;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::{Caller, StreamNames, StreamVisibilityKey};
use crate::topic::names;
use crate::topic::pattern::{Pattern, PatternError};

/// Maximum number of topics that a pattern may match, because each heartbeat checks every matched topic.
const MAX_MATCHED_TOPICS: usize = 10_000;
/// A cached result is used for this long even if the metadata has changed.
const MAX_CACHE_STALENESS: Duration = Duration::from_secs(2);
/// Cache entries are evicted after this long. By then each group member has its own copy of the matched topics.
const CACHE_TTL: Duration = Duration::from_secs(60);
const MAX_CACHE_BYTES: usize = 16 << 20;

/// The client's principal and the subscription pattern.
type CacheKey = (String, Arc<str>);

/// Cache of the topics that match each subscription pattern.
#[derive(Default)]
pub(crate) struct PatternCache {
    entries: Mutex<HashMap<CacheKey, CacheEntry>>,
    /// Allows one scan of the topic names at a time.
    scan_lock: Arc<tokio::sync::Mutex<()>>,
}

struct CacheEntry {
    pattern_match: PatternMatch,
    cached_at: Instant,
    size_bytes: usize,
}

impl PatternCache {
    /// Returns the visible topics that match a pattern. `previous` is the member's last result, which is returned if
    /// nothing has changed or another scan is running.
    ///
    /// # Errors
    /// The pattern is invalid, is too large or matches too many topics.
    pub async fn find<C: Caller>(
        &self,
        caller: &C,
        pattern: Arc<str>,
        previous: Option<PatternMatch>,
    ) -> Result<PatternMatch, PatternError> {
        let StreamVisibilityKey { principal, revision } = caller.visibility_key();
        let cache_key = (principal, pattern);
        let previous = previous.filter(|previous| previous.pattern == cache_key.1);
        let scan_guard = match (self.lookup(&cache_key, revision), previous) {
            (_, Some(previous)) if previous.revision == revision => return Ok(previous),
            (Some(cached), Some(previous)) if previous.revision == cached.revision => return Ok(previous),
            (Some(cached), _) => return Ok(cached),
            (None, Some(previous)) => match self.scan_lock.clone().try_lock_owned() {
                Ok(scan_guard) => scan_guard,
                Err(_) => return Ok(previous),
            },
            (None, None) => self.scan_lock.clone().lock_owned().await,
        };
        // The previous holder of the lock may have resolved the same pattern.
        if let Some(cached) = self.lookup(&cache_key, revision) {
            return Ok(cached);
        }
        let (scan_caller, pattern) = (caller.clone(), cache_key.1.clone());
        // The guard moves into the task, which keeps running if the client disconnects.
        let scan_topics = move || {
            (
                Pattern::new(&pattern)
                    .and_then(|pattern| matching_topics(&pattern, &scan_caller.stream_names())),
                scan_guard,
            )
        };
        let (names, _guard) =
            tokio::task::spawn_blocking(scan_topics).await.map_err(|_| PatternError::TooLarge)?;
        let matched = PatternMatch { pattern: cache_key.1.clone(), revision, topic_names: names? };
        // A caller whose API key has just expired sees no topics, so do not cache its result for other callers with
        // the same principal.
        if caller.check_credentials().is_ok() {
            self.insert(cache_key, matched.clone());
        }
        Ok(matched)
    }

    fn lookup(&self, cache_key: &CacheKey, revision: u64) -> Option<PatternMatch> {
        let is_fresh = |entry: &&CacheEntry| {
            entry.pattern_match.revision == revision || entry.cached_at.elapsed() < MAX_CACHE_STALENESS
        };
        self.entries.lock().get(cache_key).filter(is_fresh).map(|entry| entry.pattern_match.clone())
    }

    fn insert(&self, cache_key: CacheKey, pattern_match: PatternMatch) {
        /// Charged per entry in addition to its names, which also bounds the number of entries.
        const ENTRY_OVERHEAD_BYTES: usize = 4 << 10;
        let size_bytes = ENTRY_OVERHEAD_BYTES + pattern_match.memory_bytes();
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| entry.cached_at.elapsed() < CACHE_TTL);
        if size_bytes + entries.values().map(|entry| entry.size_bytes).sum::<usize>() > MAX_CACHE_BYTES {
            entries.clear();
        }
        entries.insert(cache_key, CacheEntry { pattern_match, cached_at: Instant::now(), size_bytes });
    }
}

fn matching_topics(pattern: &Pattern, visible_names: &StreamNames) -> Result<Arc<[Arc<str>]>, PatternError> {
    let mut matches = BTreeSet::new();
    for name in names::listed_topic_names(visible_names).filter(|name| pattern.matches(name)) {
        matches.insert(Arc::<str>::from(name));
        if matches.len() > MAX_MATCHED_TOPICS {
            return Err(PatternError::TooMany(MAX_MATCHED_TOPICS));
        }
    }
    Ok(matches.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionName, StreamName};

    use super::*;
    use crate::fake::FakeBackend;

    fn names(matched: &PatternMatch) -> Vec<&str> {
        matched.topic_names.iter().map(|name| &**name).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn caches_matches_until_topics_change() {
        let (backend, patterns) = (FakeBackend::default(), PatternCache::default());
        let caller = backend.caller();
        let find =
            |previous: Option<&PatternMatch>| patterns.find(&caller, "(eu.)?o.*".into(), previous.cloned());
        backend.create_stream("orders", 1);
        backend.create_stream("clicks", 1);
        let first_match = find(None).await.unwrap();
        assert_eq!(names(&first_match), ["eu.orders", "orders"]);
        tokio::time::advance(MAX_CACHE_STALENESS).await;
        assert!(
            Arc::ptr_eq(&find(None).await.unwrap().topic_names, &first_match.topic_names),
            "nothing has changed"
        );

        backend.create_stream("offers", 1);
        let scan_guard = patterns.scan_lock.lock().await;
        assert_eq!(find(Some(&first_match)).await.unwrap(), first_match, "a member does not wait for news");
        drop(scan_guard);
        let second_match = find(Some(&first_match)).await.unwrap();
        assert_eq!(names(&second_match), ["eu.offers", "eu.orders", "offers", "orders"]);

        backend.create_stream("outbox", 1);
        assert_eq!(find(Some(&second_match)).await.unwrap(), second_match, "it was looked just now");
        let other_match = patterns.find(&caller, "c.*".into(), Some(second_match)).await.unwrap();
        assert_eq!(names(&other_match), ["clicks"]);
    }

    #[test]
    fn limits_number_of_matched_topics() {
        let streams = (0..100_000).map(|number| StreamName::new(format!("shop-{number}")).unwrap());
        let visible_names =
            StreamNames { streams: streams.collect(), other_regions: vec![RegionName::new("eu").unwrap()] };
        let match_count = |pattern_text| {
            matching_topics(&Pattern::new(pattern_text).unwrap(), &visible_names)
                .map(|match_count| match_count.len())
        };
        assert_eq!(match_count(r".*-9999\d"), Ok(20));
        assert_eq!(match_count(".*"), Err(PatternError::TooMany(MAX_MATCHED_TOPICS)));
    }
}
