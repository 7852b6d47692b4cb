//! Resolves members' subscription patterns to topic names, and caches the results.
//!
//! A scan is expensive: there may be 100,000 streams, and every member may request its matches each second. Stream
//! names are therefore scanned only after a change, by one thread at a time, and once for all members that may see the
//! same streams. A client never gets a result that was computed for a client that may see more streams.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::kafka::modern::TopicPatternMatch;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::{Caller, StreamVisibilityKey, VisibleStreamNames};
use crate::topic::names;
use crate::topic::pattern::{PatternError, TopicPattern};

/// Maximum number of topics that a pattern may match, because each heartbeat checks every matched topic.
const MAX_MATCHED_TOPICS: usize = 10_000;
/// How long a pattern's cached list of matching topics stays in use even if the topic metadata has changed.
const MAX_CACHE_STALENESS: Duration = Duration::from_secs(2);
/// How long the topics that match a pattern stay cached. A longer time is unnecessary, because each group member keeps
/// its own copy of the result.
const CACHE_TTL: Duration = Duration::from_secs(60);
const MAX_CACHE_BYTES: usize = 16 << 20;

/// The client's identity and the subscription pattern.
type PatternCacheKey = ((String, u64), Arc<str>);

/// Cache of the topics that match each subscription pattern.
#[derive(Default)]
pub(crate) struct PatternCache {
    entries: Mutex<HashMap<PatternCacheKey, CachedPatternMatch>>,
    /// Allows one scan of the topic names at a time.
    scan_lock: Arc<tokio::sync::Mutex<()>>,
}

struct CachedPatternMatch {
    pattern_match: TopicPatternMatch,
    cached_at: Instant,
    size_bytes: usize,
}

impl PatternCache {
    /// Returns the visible topics that match a pattern. `previous_matches` is the member's last result, which is
    /// returned if nothing has changed or another scan is running.
    ///
    /// # Errors
    /// The pattern is invalid, is too large or matches too many topics.
    pub async fn find_matching_topics<C: Caller>(
        &self,
        caller: &C,
        pattern: Arc<str>,
        previous_matches: Option<TopicPatternMatch>,
    ) -> Result<TopicPatternMatch, PatternError> {
        let StreamVisibilityKey { principal, identity_hash, revision } = caller.stream_visibility_key();
        let cache_key = ((principal, identity_hash), pattern);
        let previous_matches =
            previous_matches.filter(|previous_matches| previous_matches.pattern == cache_key.1);
        let scan_guard = match (self.lookup(&cache_key, revision), previous_matches) {
            (_, Some(previous_matches)) if previous_matches.catalog_revision == revision => {
                return Ok(previous_matches);
            }
            (Some(cached), Some(previous_matches))
                if previous_matches.catalog_revision == cached.catalog_revision =>
            {
                return Ok(previous_matches);
            }
            (Some(cached), _) => return Ok(cached),
            (None, Some(previous_matches)) => match self.scan_lock.clone().try_lock_owned() {
                Ok(scan_guard) => scan_guard,
                Err(_) => return Ok(previous_matches),
            },
            (None, None) => self.scan_lock.clone().lock_owned().await,
        };
        // The previous holder of the lock may have resolved the same pattern.
        if let Some(cached) = self.lookup(&cache_key, revision) {
            return Ok(cached);
        }
        let (scan_caller, pattern) = (caller.clone(), cache_key.1.clone());
        // Move `scan_guard` into the blocking task, because the scan keeps running even if the client disconnects.
        let scan_topics = move || {
            (
                TopicPattern::new(&pattern)
                    .and_then(|pattern| matching_topics(&pattern, &scan_caller.visible_stream_names())),
                scan_guard,
            )
        };
        let (names, _guard) =
            tokio::task::spawn_blocking(scan_topics).await.map_err(|_| PatternError::TooLarge)?;
        let pattern_match = TopicPatternMatch {
            pattern: cache_key.1.clone(),
            catalog_revision: revision,
            topic_names: names?,
        };
        // A caller whose API key has just expired sees no topics, so do not cache its result for other callers with
        // the same principal.
        if caller.check_credentials().is_ok() {
            self.insert(cache_key, pattern_match.clone());
        }
        Ok(pattern_match)
    }

    fn lookup(&self, cache_key: &PatternCacheKey, revision: u64) -> Option<TopicPatternMatch> {
        let is_fresh = |entry: &&CachedPatternMatch| {
            entry.pattern_match.catalog_revision == revision
                || entry.cached_at.elapsed() < MAX_CACHE_STALENESS
        };
        self.entries.lock().get(cache_key).filter(is_fresh).map(|entry| entry.pattern_match.clone())
    }

    fn insert(&self, cache_key: PatternCacheKey, pattern_match: TopicPatternMatch) {
        /// Bytes added to the size of each cache entry, on top of its topic names, so that the cache's size limit also
        /// bounds the number of entries.
        const ENTRY_OVERHEAD_BYTES: usize = 4 << 10;
        let size_bytes = ENTRY_OVERHEAD_BYTES + pattern_match.memory_bytes();
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| entry.cached_at.elapsed() < CACHE_TTL);
        if size_bytes + entries.values().map(|entry| entry.size_bytes).sum::<usize>() > MAX_CACHE_BYTES {
            entries.clear();
        }
        entries
            .insert(cache_key, CachedPatternMatch { pattern_match, cached_at: Instant::now(), size_bytes });
    }
}

fn matching_topics(
    pattern: &TopicPattern,
    visible_names: &VisibleStreamNames,
) -> Result<Arc<[Arc<str>]>, PatternError> {
    let mut matches = BTreeSet::new();
    for name in names::listed_topic_names(visible_names).filter(|name| pattern.matches(name)) {
        matches.insert(Arc::<str>::from(name));
        if matches.len() > MAX_MATCHED_TOPICS {
            return Err(PatternError::TooManyMatches(MAX_MATCHED_TOPICS));
        }
    }
    Ok(matches.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionName, StreamName};

    use super::*;
    use crate::fake::FakeBackend;

    fn matched_topic_names(matched: &TopicPatternMatch) -> Vec<&str> {
        matched.topic_names.iter().map(|name| &**name).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn caches_matches_until_topics_change() {
        let (backend, patterns) = (FakeBackend::default(), PatternCache::default());
        let caller = backend.caller();
        let find_topics = |previous: Option<&TopicPatternMatch>| {
            patterns.find_matching_topics(&caller, "(eu.)?o.*".into(), previous.cloned())
        };
        backend.create_stream("orders", 1);
        backend.create_stream("clicks", 1);
        let first_match = find_topics(None).await.unwrap();
        assert_eq!(matched_topic_names(&first_match), ["eu.orders", "orders"]);
        tokio::time::advance(MAX_CACHE_STALENESS).await;
        assert!(
            Arc::ptr_eq(&find_topics(None).await.unwrap().topic_names, &first_match.topic_names),
            "nothing has changed"
        );

        backend.create_stream("offers", 1);
        let scan_guard = patterns.scan_lock.lock().await;
        assert_eq!(
            find_topics(Some(&first_match)).await.unwrap(),
            first_match,
            "a member does not wait for news"
        );
        drop(scan_guard);
        let second_match = find_topics(Some(&first_match)).await.unwrap();
        assert_eq!(matched_topic_names(&second_match), ["eu.offers", "eu.orders", "offers", "orders"]);

        backend.create_stream("outbox", 1);
        assert_eq!(find_topics(Some(&second_match)).await.unwrap(), second_match, "it was looked just now");
        let other_match =
            patterns.find_matching_topics(&caller, "c.*".into(), Some(second_match)).await.unwrap();
        assert_eq!(matched_topic_names(&other_match), ["clicks"]);
    }

    #[test]
    fn limits_number_of_matched_topics() {
        let streams = (0..100_000).map(|number| StreamName::new(format!("shop-{number}")).unwrap());
        let visible_names = VisibleStreamNames {
            streams: streams.collect(),
            other_regions: vec![RegionName::new("eu").unwrap()],
        };
        let match_count = |pattern_text| {
            matching_topics(&TopicPattern::new(pattern_text).unwrap(), &visible_names)
                .map(|matches| matches.len())
        };
        assert_eq!(match_count(r".*-9999\d"), Ok(20));
        assert_eq!(match_count(".*"), Err(PatternError::TooManyMatches(MAX_MATCHED_TOPICS)));
    }
}
