//! Lets a publisher wait until an event is stored in a required number of regions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_types::limits::REGIONS_WITHIN;
use meridian_wire::v1::durability::Level;
use meridian_wire::v1::{AwaitDurableRequest, Durability, Position};
use tokio::time::Instant;

use super::event::Ack;
use crate::SdkError;
use crate::client::{Client, event_client};

/// The number of regions that a publisher requires, and how long it waits for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DurabilityRequirement {
    /// The number of regions that must store an event. 0 means only the local region.
    region_count: u32,
    timeout: Duration,
}

impl DurabilityRequirement {
    pub(crate) fn new(region_count: u32, timeout: Duration) -> Self {
        Self { region_count, timeout: timeout.min(REGIONS_WITHIN) }
    }

    pub(crate) fn to_wire(self) -> Durability {
        let level = if self.region_count == 0 { Level::Region } else { Level::Regions };
        Durability { level: level.into(), regions: self.region_count }
    }

    /// Returns the request's `deadline_ms` field. 0 selects the node's default.
    pub(crate) fn deadline_ms(self) -> u64 {
        if self.region_count == 0 { 0 } else { duration_to_nonzero_millis(self.timeout) }
    }
}

fn duration_to_nonzero_millis(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1)
}

impl Client {
    /// Waits until an event is on disk in the given number of regions, including its origin, or until the timeout
    /// expires. Returns the regions that store the event at that point.
    ///
    /// Call this on a client of the region that the event was published to.
    ///
    /// # Errors
    /// [`SdkError`], for example if the cluster has fewer regions than requested.
    pub async fn await_durable(
        &self,
        stream: &str,
        ack: &Ack,
        regions: u32,
        timeout: Duration,
    ) -> Result<Vec<String>, SdkError> {
        let position = Position { lane: Some(ack.lane.into()), offset: ack.offset.0, ..Position::default() };
        let request = AwaitDurableRequest {
            stream: Some(self.stream_ref(stream).await?),
            position: Some(position),
            regions,
            deadline_ms: 0,
        };
        let started_at = Instant::now();
        loop {
            // Wait in several bounded long polls, because the client's timeout also applies to a call in which the
            // server is only waiting.
            let long_poll_wait =
                timeout.saturating_sub(started_at.elapsed()).min(self.options().retry_for / 2);
            let is_retry = AtomicBool::new(false);
            let send_request = |channel| {
                // On a retry, ask the server to respond immediately instead of repeating the long poll.
                let long_poll_wait =
                    if is_retry.swap(true, Ordering::Relaxed) { Duration::ZERO } else { long_poll_wait };
                let request = AwaitDurableRequest {
                    deadline_ms: duration_to_nonzero_millis(long_poll_wait),
                    ..request.clone()
                };
                async move { event_client(channel).await_durable(request).await }
            };
            let response =
                self.call(self.options().attempt_timeout + long_poll_wait, send_request).await?.value;
            let durable_regions = response.position.unwrap_or_default().regions;
            if durable_regions.len() >= regions as usize || started_at.elapsed() >= timeout {
                return Ok(durable_regions);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_durability_and_clamps_deadline() {
        let default = DurabilityRequirement::default();
        assert_eq!((default.to_wire().level, default.deadline_ms()), (Level::Region as i32, 0));
        let two_regions = DurabilityRequirement::new(2, Duration::from_secs(3600));
        assert_eq!(two_regions.to_wire(), Durability { level: Level::Regions.into(), regions: 2 });
        assert_eq!(
            (two_regions.deadline_ms(), DurabilityRequirement::new(2, Duration::ZERO).deadline_ms()),
            (30_000, 1)
        );
    }
}
