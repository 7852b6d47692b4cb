//! Lowers the default limits until a node's worst-case memory use (its memory bound) fits the available memory.
//!
//! All defaults shrink by the same factor, each to no less than the minimum at which the node still accepts the largest
//! batch. A limit that `node.toml` sets is never changed.

use meridian_gateway::gateway::budgets::InternalMemoryLimits;

use super::memory::DEFAULT_MAX_CACHED_PRODUCERS;
use super::{ByteSize, ClusterSize, LimitsSection, NodeConfig, TieringSection};

/// The least memory with which a lightly loaded node runs.
pub const MIN_NODE_MEMORY: ByteSize = ByteSize::from_mib(256);
/// The minimum value of each in-flight byte limit. A limit must fit the largest batch, or that batch could never be
/// published.
pub(super) const MIN_BYTES_IN_FLIGHT_LIMIT: u64 = 16 << 20;

/// To fit the available memory, each default limit is lowered in steps of `1 / LIMIT_SCALING_STEPS` of its value.
const LIMIT_SCALING_STEPS: u64 = 64;
/// Percentage of memory to leave free when lowering limits, so that the node's worst-case memory use still fits after a
/// few nodes or shards are added.
const MEMORY_HEADROOM_PERCENT: u64 = 10;

/// Returns `steps / LIMIT_SCALING_STEPS` of `default`, but at least `minimum` and at most `current`.
fn scale_down_limit(steps: u64, default: u64, minimum: u64, current: u64) -> u64 {
    (default * steps / LIMIT_SCALING_STEPS).max(minimum).min(current)
}

/// Limits that have no key in `node.toml`. They shrink with the defaults of the other limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NonConfigurableLimits {
    pub gateway_memory_limits: InternalMemoryLimits,
    /// Number of idempotent producers that each shard's leader caches. It reads any others from the index.
    pub max_cached_producers: u64,
    /// Memory for log compaction's key table. A smaller table needs more passes.
    pub key_table_bytes: u64,
}

impl Default for NonConfigurableLimits {
    fn default() -> Self {
        Self {
            gateway_memory_limits: InternalMemoryLimits::DEFAULT,
            max_cached_producers: DEFAULT_MAX_CACHED_PRODUCERS,
            key_table_bytes: 120 << 20,
        }
    }
}

impl NonConfigurableLimits {
    const MIN: Self = Self {
        gateway_memory_limits: InternalMemoryLimits::MIN,
        max_cached_producers: 500,
        key_table_bytes: 8 << 20,
    };

    fn scaled_down(&self, steps: u64) -> Self {
        let scale_field = |get: fn(&Self) -> u64| {
            scale_down_limit(steps, get(&Self::default()), get(&Self::MIN), get(self))
        };
        Self {
            gateway_memory_limits: InternalMemoryLimits {
                decoded_event_bytes: scale_field(|limits| limits.gateway_memory_limits.decoded_event_bytes),
                cursor_bytes: scale_field(|limits| limits.gateway_memory_limits.cursor_bytes),
                batch_unpacking_bytes: scale_field(|limits| {
                    limits.gateway_memory_limits.batch_unpacking_bytes
                }),
                response_cache_bytes: scale_field(|limits| limits.gateway_memory_limits.response_cache_bytes),
            },
            max_cached_producers: scale_field(|limits| limits.max_cached_producers),
            key_table_bytes: self.key_table_bytes,
        }
    }
}

/// A limit whose default depends on the available memory.
#[derive(Debug)]
struct ScalableLimit<Section = LimitsSection> {
    /// The key within its section.
    key: &'static str,
    minimum: u64,
    get: fn(&Section) -> u64,
    set: fn(&mut Section, u64),
}

impl<Section: Default> ScalableLimit<Section> {
    fn scale_down(&self, section: &mut Section, steps: u64) {
        let (default, current) = ((self.get)(&Section::default()), (self.get)(section));
        (self.set)(section, scale_down_limit(steps, default, self.minimum, current));
    }

    fn describe_if_lowered(&self, section: &Section) -> Option<String> {
        let (key, value) = (self.key, (self.get)(section));
        let text = if key.contains("bytes") { ByteSize(value).to_string() } else { value.to_string() };
        (value < (self.get)(&Section::default())).then(|| format!("{key} = {text}"))
    }
}

macro_rules! scalable_limit {
    (size $key:ident, $minimum:expr) => {
        ScalableLimit {
            key: stringify!($key),
            minimum: $minimum,
            get: |limits| limits.$key.0,
            set: |limits, bytes| limits.$key = ByteSize(bytes),
        }
    };
    (count $key:ident, $minimum:expr) => {
        ScalableLimit {
            key: stringify!($key),
            minimum: $minimum,
            get: |limits| limits.$key as u64,
            set: |limits, count| limits.$key = count as usize,
        }
    };
}

static SCALABLE_LIMITS: [ScalableLimit; 11] = [
    scalable_limit!(count connections, 64),
    // Even with this minimum window, the largest batch arrives before its deadline at a round-trip time of 100 ms.
    scalable_limit!(size connection_window_bytes, 256 << 10),
    scalable_limit!(count requests, 64),
    scalable_limit!(count subscribers, 32),
    scalable_limit!(size publish_bytes_in_flight, MIN_BYTES_IN_FLIGHT_LIMIT),
    scalable_limit!(size delivery_bytes_in_flight, MIN_BYTES_IN_FLIGHT_LIMIT),
    scalable_limit!(size link_credit_bytes, MIN_BYTES_IN_FLIGHT_LIMIT),
    scalable_limit!(size latest_by_key_bytes, 4 << 20),
    scalable_limit!(size group_bytes, 8 << 20),
    scalable_limit!(size tail_bytes, 4 << 20),
    scalable_limit!(size index_memory_bytes, 16 << 20),
];

static SCALABLE_TIERING_LIMITS: [ScalableLimit<TieringSection>; 2] = [
    scalable_limit!(size cache_bytes, MIN_BYTES_IN_FLIGHT_LIMIT),
    scalable_limit!(size segment_bytes, 2 << 20),
];

/// The limits that `node.toml` leaves to their defaults. Empty in a configuration that was not parsed from a file.
///
/// `PartialEq` always returns true, so that two configurations are equal whether a value was explicit or a default.
#[derive(Clone, Debug, Default)]
pub struct ScalableLimits {
    limits: Vec<&'static ScalableLimit>,
    tiering: Vec<&'static ScalableLimit<TieringSection>>,
}

impl PartialEq for ScalableLimits {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ScalableLimits {}

impl ScalableLimits {
    pub(super) fn not_set_in(raw_toml: &toml::Table) -> Self {
        let is_set =
            |section: &str, key: &str| raw_toml.get(section).is_some_and(|table| table.get(key).is_some());
        let has_bucket = is_set("tiering", "url");
        Self {
            limits: SCALABLE_LIMITS.iter().filter(|limit| !is_set("limits", limit.key)).collect(),
            tiering: SCALABLE_TIERING_LIMITS
                .iter()
                .filter(|limit| has_bucket && !is_set("tiering", limit.key))
                .collect(),
        }
    }

    /// Keeps `link_credit_bytes` at its current value from now on, because connections were sized with it.
    pub(crate) fn exclude_link_credit(&mut self) {
        self.limits.retain(|limit| limit.key != "link_credit_bytes");
    }
}

impl LimitsSection {
    /// Returns a copy in which each scalable limit is at most `steps / LIMIT_SCALING_STEPS` of its default, but not
    /// below its minimum.
    fn scaled_down(&self, steps: u64) -> Self {
        let mut scaled = self.clone();
        for limit in &self.scalable.limits {
            limit.scale_down(&mut scaled, steps);
        }
        scaled.internal = self.internal.scaled_down(steps);
        // Each subscription is also a request, so keep the request limit high enough for an explicitly set
        // `limits.subscribers`.
        scaled.requests = scaled.requests.max(scaled.subscribers.saturating_mul(2).min(self.requests));
        scaled
    }

    /// Lists the limits that were lowered, as `key = value`.
    pub(crate) fn describe_lowered_defaults(&self, tiering: &TieringSection) -> Vec<String> {
        let limits = self.scalable.limits.iter().filter_map(|limit| limit.describe_if_lowered(self));
        let tiering = self.scalable.tiering.iter().filter_map(|limit| limit.describe_if_lowered(tiering));
        limits.chain(tiering.map(|text| format!("tiering.{text}"))).collect()
    }
}

impl NodeConfig {
    /// Lowers the default limits to fit `memory`. Log compaction's key table gets up to half of what the other limits
    /// leave, so it costs clients nothing.
    pub(crate) fn fit_limits_to_memory(&mut self, memory: ByteSize, size: ClusterSize) {
        let key_table_bytes = std::mem::take(&mut self.limits.internal.key_table_bytes);
        self.scale_limits_to_memory(memory, size);
        let spare_bytes = memory.0.saturating_sub(self.memory_upper_bound_for(size).0);
        self.limits.internal.key_table_bytes =
            (spare_bytes / 2).max(NonConfigurableLimits::MIN.key_table_bytes).min(key_table_bytes);
    }

    /// If the memory bound for a cluster of `size` exceeds `memory`, lowers the scalable limits until it fits with some
    /// headroom, or until they reach their minimums.
    fn scale_limits_to_memory(&mut self, memory: ByteSize, size: ClusterSize) {
        if self.memory_upper_bound_for(size) <= memory {
            return;
        }
        let (limits, target) =
            (self.limits.clone(), ByteSize(memory.0 / 100 * (100 - MEMORY_HEADROOM_PERCENT)));
        for steps in (0..LIMIT_SCALING_STEPS).rev() {
            self.limits = limits.scaled_down(steps);
            for limit in &limits.scalable.tiering {
                limit.scale_down(&mut self.tiering, steps);
            }
            if self.memory_upper_bound_for(size) <= target {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::tests_support::node_config;

    const ONE_REGION: ClusterSize =
        ClusterSize { region_peer_count: 2, remote_region_count: 0, remote_node_count: 0, shard_count: 16 };
    const TWO_REGIONS: ClusterSize =
        ClusterSize { region_peer_count: 2, remote_region_count: 1, remote_node_count: 3, shard_count: 32 };
    const THREE_REGIONS: ClusterSize =
        ClusterSize { region_peer_count: 2, remote_region_count: 2, remote_node_count: 6, shard_count: 48 };

    fn parse_with_limits(limits: &str) -> Result<NodeConfig, String> {
        let base = node_config(1, Path::new("x"));
        let text = format!("{}\n[limits]\n{limits}", base.to_toml().unwrap());
        NodeConfig::parse(&base.file, &text).map_err(|error| error.to_string())
    }

    fn fit(limits: &str, memory_mib: u64, size: ClusterSize) -> NodeConfig {
        let mut config = parse_with_limits(limits).unwrap();
        config.fit_limits_to_memory(ByteSize::from_mib(memory_mib), size);
        config.validate().unwrap();
        config
    }

    #[test]
    fn keeps_defaults_if_they_fit() {
        let limits = fit("", 8192, THREE_REGIONS).limits;
        assert_eq!(limits, LimitsSection::default());
        assert_eq!(limits.describe_lowered_defaults(&TieringSection::default()), Vec::<String>::new());
    }

    #[test]
    fn bound_fits_with_headroom() {
        for (memory_mib, size) in [
            (1536, ONE_REGION),
            (2048, ONE_REGION),
            (4096, ONE_REGION),
            (2048, THREE_REGIONS),
            (3072, THREE_REGIONS),
        ] {
            let config = fit("", memory_mib, size);
            let bound = config.memory_upper_bound_for(size).0;
            assert!(bound >> 20 <= memory_mib * 95 / 100);
            let bound_mib = (bound - config.limits.internal.key_table_bytes) >> 20;
            let target_mib = memory_mib * 9 / 10;
            assert!((target_mib - 100..=target_mib).contains(&bound_mib), "{bound_mib} of {memory_mib} MiB");
        }
    }

    #[test]
    fn stops_at_the_minimums() {
        let limits = fit("", 256, ONE_REGION).limits;
        for limit in &SCALABLE_LIMITS {
            assert_eq!((limit.get)(&limits), limit.minimum, "{}", limit.key);
        }
        assert_eq!(limits.internal, NonConfigurableLimits::MIN);
        let lowered = limits.describe_lowered_defaults(&TieringSection::default()).join(", ");
        assert!(lowered.contains("connections = 64, ") && lowered.contains("tail_bytes = 4MiB"), "{lowered}");
    }

    /// `docs/operate/sizing.md` lists these figures.
    #[test]
    fn smallest_bounds_with_tls() {
        let smallest_bounds_mib = [ONE_REGION, TWO_REGIONS, THREE_REGIONS].map(|size| {
            let mut config = fit("", 256, size);
            config.tls.client_cert = Some("x".into());
            config.memory_upper_bound_for(size).0.div_ceil(1 << 20)
        });
        assert_eq!(smallest_bounds_mib, [1022, 1304, 1586]);
    }

    #[test]
    fn keeps_explicit_limits_even_at_their_default_values() {
        let limits =
            fit("connections = 1024\ntail_bytes = '1MiB'\nsubscribers = 500", 512, ONE_REGION).limits;
        assert_eq!((limits.connections, limits.tail_bytes), (1024, ByteSize::from_mib(1)));
        assert_eq!((limits.subscribers, limits.requests), (500, 1000));
        assert_eq!(limits.group_bytes, ByteSize::from_mib(8));
        let limits = fit("connection_window_bytes = '1MiB'", 512, ONE_REGION).limits;
        assert_eq!(limits.connection_window_bytes, ByteSize::from_mib(1));
        assert_eq!(fit("subscribers = 500\nrequests = 10", 512, ONE_REGION).limits.requests, 10);
    }

    #[test]
    fn refits_for_a_larger_cluster_without_changing_link_credit() {
        let (memory, mut config) = (ByteSize::from_mib(4096), fit("", 4096, ONE_REGION));
        let first_fit = config.limits.clone();
        config.limits.scalable.exclude_link_credit();
        config.fit_limits_to_memory(memory, THREE_REGIONS);
        assert!(config.memory_upper_bound_for(THREE_REGIONS) <= memory);
        assert!(config.limits.connections < first_fit.connections);
        assert_eq!(config.limits.link_credit_bytes, first_fit.link_credit_bytes);
    }

    #[test]
    fn rejects_memory_too_small_to_run() {
        let message = parse_with_limits("memory = '255MiB'").unwrap_err();
        assert!(message.contains("limits.memory: 255MiB is too small; the minimum is 256MiB"), "{message}");
        assert_eq!(parse_with_limits("memory = '268435456'").unwrap().limits.memory, Some(MIN_NODE_MEMORY));
    }

    #[test]
    fn lowers_the_defaults_of_tiered_storage() {
        let sizes_mib = |settings: &str, memory_mib| {
            let config =
                fit(&format!("[tiering]\nurl = 'b'\nkey_file = 'k'\n{settings}"), memory_mib, ONE_REGION);
            let fits = config.memory_upper_bound_for(ONE_REGION) <= ByteSize::from_mib(memory_mib);
            (config.tiering.cache_bytes.0 >> 20, config.tiering.segment_bytes.0 >> 20, fits)
        };
        assert_eq!(sizes_mib("", 8192), (64, 16, true));
        assert_eq!(sizes_mib("", 1200), (16, 2, true));
        assert_eq!(sizes_mib("segment_bytes = '16MiB'", 1200), (16, 16, false));
    }
}
