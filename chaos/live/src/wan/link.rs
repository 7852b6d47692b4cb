//! Models one direction of a WAN link as a queue that computes each packet's delivery time. Time and randomness are
//! inputs.

use std::time::{Duration, Instant};

use rand::{Rng, RngExt as _};

use crate::wan::LinkProfile;

/// Packet counters of one link direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// Packets that were or will be delivered.
    pub forwarded_packets: u64,
    /// Total size of the forwarded packets.
    pub forwarded_bytes: u64,
    /// Packets dropped for any reason.
    pub dropped_packets: u64,
}

/// The state of one direction of a simulated WAN link.
#[derive(Debug)]
pub struct Link {
    pub profile: LinkProfile,
    pub stats: LinkStats,
    /// Time at which all queued packets have been transmitted.
    queue_empty_at: Instant,
    /// Delivery time of the previous packet, which no later packet may precede.
    last_delivery_at: Instant,
}

impl Link {
    pub fn new(profile: LinkProfile, now: Instant) -> Self {
        Self { profile, stats: LinkStats::default(), queue_empty_at: now, last_delivery_at: now }
    }

    /// Returns the delivery time of a packet of `bytes` bytes, or `None` if it is dropped.
    pub fn enqueue(&mut self, now: Instant, bytes: usize, rng: &mut impl Rng) -> Option<Instant> {
        let deliver_at = self.delivery_time(now, bytes, rng);
        match deliver_at {
            Some(_) => {
                self.stats.forwarded_packets += 1;
                self.stats.forwarded_bytes += bytes as u64;
            }
            None => self.stats.dropped_packets += 1,
        }
        deliver_at
    }

    fn delivery_time(&mut self, now: Instant, bytes: usize, rng: &mut impl Rng) -> Option<Instant> {
        let profile = &self.profile;
        if !profile.is_up || profile.max_packet_bytes.is_some_and(|max_bytes| bytes > max_bytes) {
            return None;
        }
        if profile.loss_fraction > 0.0 && rng.random_bool(profile.loss_fraction.min(1.0)) {
            return None;
        }
        let transmit_start = self.queue_empty_at.max(now);
        if transmit_start.duration_since(now) > profile.max_queue_delay {
            return None;
        }
        let transmit_time = match profile.max_bits_per_sec {
            Some(bits_per_sec) => Duration::from_secs_f64(bytes as f64 * 8.0 / bits_per_sec.max(1) as f64),
            None => Duration::ZERO,
        };
        self.queue_empty_at = transmit_start + transmit_time;
        let jitter = profile.jitter.mul_f64(rng.random_range(0.0..=1.0));
        self.last_delivery_at =
            self.last_delivery_at.max(self.queue_empty_at + profile.one_way_delay + jitter);
        Some(self.last_delivery_at)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    fn new_link_with(change: impl FnOnce(&mut LinkProfile)) -> (Link, Instant, StdRng) {
        let now = Instant::now();
        let mut profile = LinkProfile::with_delay(Duration::from_millis(40));
        change(&mut profile);
        (Link::new(profile, now), now, StdRng::seed_from_u64(7))
    }

    #[test]
    fn delays_packet() {
        let (mut link, now, mut rng) = new_link_with(|_| {});
        assert_eq!(link.enqueue(now, 1500, &mut rng), Some(now + Duration::from_millis(40)));
    }

    #[test]
    fn limits_bandwidth_and_drops_when_queue_is_full() {
        // 1500 bytes at 1.2 Mbit/s take 10 ms.
        let (mut link, now, mut rng) = new_link_with(|profile| {
            profile.max_bits_per_sec = Some(1_200_000);
            profile.max_queue_delay = Duration::from_millis(25);
        });
        let delivery_times: Vec<_> = (0..5).map(|_| link.enqueue(now, 1500, &mut rng)).collect();
        let after_ms = |ms| Some(now + Duration::from_millis(ms));
        assert_eq!(delivery_times, [after_ms(50), after_ms(60), after_ms(70), None, None]);
        assert_eq!(link.stats, LinkStats { forwarded_packets: 3, forwarded_bytes: 4500, dropped_packets: 2 });
    }

    #[test]
    fn jitter_never_reorders() {
        let (mut link, now, mut rng) = new_link_with(|profile| profile.jitter = Duration::from_millis(30));
        let delivery_times: Vec<_> = (0..200).filter_map(|_| link.enqueue(now, 100, &mut rng)).collect();
        assert!(delivery_times.is_sorted() && delivery_times.len() == 200);
        assert!(
            delivery_times[0] >= now + Duration::from_millis(40)
                && delivery_times[199] <= now + Duration::from_millis(70)
        );
    }

    #[test]
    fn applies_loss_rate_and_drops_all_when_down() {
        let (mut link, now, mut rng) = new_link_with(|profile| profile.loss_fraction = 0.25);
        let delivered_packet_count =
            (0..10_000).filter(|_| link.enqueue(now, 100, &mut rng).is_some()).count();
        assert!((7_300..7_700).contains(&delivered_packet_count), "{delivered_packet_count}");
        link.profile = link.profile.with_link_down();
        assert_eq!(link.enqueue(now, 100, &mut rng), None);
    }

    #[test]
    fn drops_only_oversized_packets() {
        let (mut link, now, mut rng) = new_link_with(|profile| profile.max_packet_bytes = Some(200));
        assert!(link.enqueue(now, 200, &mut rng).is_some() && link.enqueue(now, 201, &mut rng).is_none());
    }
}
