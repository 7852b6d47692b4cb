//! Forecasts when a paused or bandwidth-limited mirroring link will start to lose events. An event is lost to the link
//! if the origin deletes the event before it is mirrored.
//!
//! The forecast is the earliest time at the current publish rate. It assumes that all events go to one lane of the
//! stream, and that they do not compress.

use meridian_wire::v1::{WorldLink, WorldRegion};

/// The state of a link and its origin, as input to the forecast. Times are in seconds from now, and rates are in bytes
/// per second.
#[derive(Clone, Copy, Debug, Default)]
pub struct GapForecast {
    pub publish_bytes_per_sec: f64,
    /// Bytes of expired events that the origin retains for other regions.
    pub retention_hold_bytes: u64,
    backlog_bytes: f64,
    backlog_age_secs: f64,
    /// Seconds until the link resumes. 0 if the link is not paused, and infinite if the pause has no end.
    secs_until_pause_ends: f64,
    /// The link's bandwidth limit. Infinite if it has none.
    link_limit_bytes_per_sec: f64,
}

impl GapForecast {
    /// Returns `None` if the origin has not reported its publish rate. `pause_ms` is the remaining time of the pause:
    /// 0 if there is none, and `None` if it has no end.
    pub fn new(
        origin: &WorldRegion,
        link: Option<&WorldLink>,
        pause_ms: Option<u64>,
        limit: Option<u64>,
    ) -> Option<Self> {
        let past_rates: Vec<f64> =
            origin.history.iter().filter_map(|sample| Some(sample.published?.bytes)).collect();
        let mean_rate = past_rates.iter().sum::<f64>() / past_rates.len().max(1) as f64;
        let backlog = link.and_then(|link| link.link.as_ref()?.backlog).unwrap_or_default();
        // Limit each node's retention hold to its free disk space, because a node with a full disk retains nothing for
        // other regions.
        let usages = origin.nodes.iter().filter_map(|node| node.usage.as_ref());
        let holds = usages.filter_map(|usage| Some(usage.held_limit_bytes?.min(usage.disk_free_bytes)));
        Some(Self {
            publish_bytes_per_sec: origin.published?.bytes.max(mean_rate),
            retention_hold_bytes: holds.min()?,
            backlog_bytes: backlog.bytes as f64,
            backlog_age_secs: backlog.oldest_ms as f64 / 1e3,
            secs_until_pause_ends: pause_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1e3),
            link_limit_bytes_per_sec: limit.map_or(f64::INFINITY, |limit| limit as f64),
        })
    }

    /// Returns the milliseconds until the origin deletes events that the link has not mirrored, for a stream with the
    /// given retention. `None` if that never happens.
    pub fn ms_until_gap(&self, retention_ms: Option<u64>, retention_bytes: Option<u64>) -> Option<u64> {
        let by_size = retention_bytes.and_then(|bytes| self.secs_until_backlog_exceeds(bytes as f64));
        let by_age = retention_ms.and_then(|ms| {
            let retention = ms as f64 / 1e3;
            // No gap can occur before the backlog's oldest event expires. At a low publish rate, this bound is more
            // reliable than the backlog's size.
            let first_expiry = retention - self.backlog_age_secs;
            let time =
                self.secs_until_backlog_exceeds(self.publish_bytes_per_sec * retention)?.max(first_expiry);
            (time < self.secs_until_pause_ends || self.publish_bytes_per_sec > self.link_limit_bytes_per_sec)
                .then_some(time)
        });
        by_size.into_iter().chain(by_age).map(|seconds| (seconds * 1e3) as u64).min()
    }

    /// Returns the seconds until the backlog exceeds `unexpired_bytes` plus the origin's retention hold, or `None` if
    /// it never does.
    fn secs_until_backlog_exceeds(&self, unexpired_bytes: f64) -> Option<f64> {
        let headroom = (unexpired_bytes + self.retention_hold_bytes as f64 - self.backlog_bytes).max(0.0);
        let time_if_paused = if headroom > 0.0 { headroom / self.publish_bytes_per_sec } else { 0.0 };
        if time_if_paused < self.secs_until_pause_ends {
            return Some(time_if_paused);
        }
        let growth = self.publish_bytes_per_sec - self.link_limit_bytes_per_sec;
        (growth > 0.0).then(|| {
            self.secs_until_pause_ends
                + (headroom - self.publish_bytes_per_sec * self.secs_until_pause_ends) / growth
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{NodeUsage, Rate, RegionSample, WorldNode};

    use super::*;

    const MINUTE_MS: Option<u64> = Some(60_000);
    /// The origin publishes 100 bytes per second, and holds expired events for 10 s.
    const PAUSED: GapForecast = GapForecast {
        publish_bytes_per_sec: 100.0,
        retention_hold_bytes: 1_000,
        backlog_bytes: 0.0,
        backlog_age_secs: 0.0,
        secs_until_pause_ends: f64::INFINITY,
        link_limit_bytes_per_sec: f64::INFINITY,
    };

    #[test]
    fn pause_causes_gap_after_retention_and_hold() {
        assert_eq!(PAUSED.ms_until_gap(MINUTE_MS, None), Some(70_000));
        assert_eq!(PAUSED.ms_until_gap(MINUTE_MS, Some(500)), Some(15_000));
        assert_eq!(PAUSED.ms_until_gap(None, None), None);
        assert_eq!(GapForecast { secs_until_pause_ends: 69.0, ..PAUSED }.ms_until_gap(MINUTE_MS, None), None);
        let behind = GapForecast { backlog_bytes: 2_000.0, backlog_age_secs: 20.0, ..PAUSED };
        assert_eq!(behind.ms_until_gap(MINUTE_MS, None), Some(50_000));
    }

    #[test]
    fn limit_causes_gap_only_below_publish_rate() {
        let gap = |secs_until_pause_ends, link_limit_bytes_per_sec| {
            GapForecast { secs_until_pause_ends, link_limit_bytes_per_sec, ..PAUSED }
                .ms_until_gap(MINUTE_MS, None)
        };
        assert_eq!(gap(0.0, 100.0), None);
        assert_eq!(gap(0.0, 50.0), Some(140_000));
        assert_eq!(gap(30.0, 50.0), Some(110_000), "the pause uses 3,000 of the 7,000 bytes");
    }

    #[test]
    fn idle_origin_causes_gap_only_without_hold() {
        let idle = GapForecast { publish_bytes_per_sec: 0.0, ..PAUSED };
        assert_eq!(idle.ms_until_gap(MINUTE_MS, None), None);
        let without_hold = GapForecast { retention_hold_bytes: 0, ..idle };
        assert_eq!(without_hold.ms_until_gap(MINUTE_MS, None), MINUTE_MS);
        assert_eq!(
            GapForecast { secs_until_pause_ends: 59.0, ..without_hold }.ms_until_gap(MINUTE_MS, None),
            None
        );
    }

    #[test]
    fn uses_higher_rate_and_smallest_hold() {
        let rate = |bytes| Some(Rate { events: 1.0, bytes });
        let node = |limit, disk_free_bytes| WorldNode {
            usage: Some(NodeUsage { held_limit_bytes: Some(limit), disk_free_bytes, ..NodeUsage::default() }),
            ..WorldNode::default()
        };
        let sample = |bytes| RegionSample { published: rate(bytes), ..RegionSample::default() };
        let origin = WorldRegion {
            published: rate(10.0),
            history: vec![sample(20.0), sample(40.0)],
            nodes: vec![node(900, 5_000), node(900, 700)],
            ..WorldRegion::default()
        };
        let forecast = GapForecast::new(&origin, None, None, None).unwrap();
        assert_eq!((forecast.publish_bytes_per_sec, forecast.retention_hold_bytes), (30.0, 700));
        assert!(GapForecast::new(&WorldRegion { published: None, ..origin }, None, None, None).is_none());
    }
}
