//! How usage frames get into this region's lane, and when they would outlive the region.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::Event;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_types::{Lane, Offset, Origin, Partition, Timestamp};
use meridian_wire::{ApiError, Message as _, Reason, v1};
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

use crate::usage::meter::UsageMeter;
use meridian_gateway::own_events::publish_own;
use meridian_gateway::publish::durability::FramePlace;

/// A batch has frames of so many bytes, or one.
const BATCH_BYTES: usize = 512 << 10;
/// What is given up may be stored all the same, and is there twice then: so it is waited for long.
const STORED_WITHIN: Duration = Duration::from_secs(60);
/// How long a seal waits for a second region.
const COPIED_WITHIN: Duration = Duration::from_secs(5);
/// After how long something is tried again that did not work.
pub(super) const AGAIN: Duration = Duration::from_millis(250);
/// How often the cores are asked what is due, at least.
const LOOK_EVERY_MS: u64 = 1000;
/// The same within a window.
const LOOKS: u64 = 4;

/// What stays as it is once usage is metered.
pub(super) struct Metered {
    /// Since when, and in which windows.
    pub metering: v1::Metering,
    /// system/usage.
    pub stream: Arc<StreamRow>,
}

impl Metered {
    /// None: it is not.
    pub fn of(state: &Catalog) -> Option<Self> {
        Some(Self { metering: *state.billing().metering()?, stream: state.usage_stream()?.clone() })
    }

    /// A writer's lane of the stream.
    pub fn lane(&self, origin: Origin) -> Lane {
        Lane { stream: self.stream.id, partition: Partition(0), origin }
    }

    /// How long it is until the next look. One is at the end of each window.
    pub fn until_next_look(&self, now: Timestamp) -> Duration {
        let every = (self.metering.window_ms / LOOKS).clamp(1, LOOK_EVERY_MS);
        let window = self.metering.window_ms.max(1);
        Duration::from_millis((every - now.0 % every).min(window - now.0 % window))
    }
}

/// The error where there are no books.
pub(crate) fn not_metered() -> ApiError {
    ApiError::new(Reason::NotMetered, "usage is not metered; start metering with `meridian billing start`")
}

/// Frames as the values of events.
pub(super) fn encoded(frames: impl IntoIterator<Item = v1::UsageFrame>) -> impl Iterator<Item = Bytes> {
    frames.into_iter().map(|frame| frame.encode_to_vec().into())
}

/// The first of some frames that go into one batch.
pub(super) fn first_batch<'a>(frames: impl IntoIterator<Item = &'a Bytes>) -> Vec<Bytes> {
    let mut bytes = 0;
    let fits = |frame: &&Bytes| {
        let is_first = bytes == 0;
        bytes += frame.len();
        is_first || bytes <= BATCH_BYTES
    };
    frames.into_iter().take_while(fits).cloned().collect()
}

/// The last offset of a lane that is in a cut.
fn last_of(cut: &v1::UsageCut, origin: Origin) -> Option<Offset> {
    let origin = Some(v1::Origin::from(origin));
    cut.lanes.iter().find(|lane| lane.origin == origin)?.end.checked_sub(1).map(Offset)
}

/// Shows that frames wait, for as long as it lives.
struct Waiting<'a>(&'a Gauge, i64);

impl<'a> Waiting<'a> {
    fn new(gauge: &'a Gauge, frames: usize) -> Self {
        let frames = i64::try_from(frames).unwrap_or(0);
        gauge.inc_by(frames);
        Self(gauge, frames)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.dec_by(self.1);
    }
}

impl UsageMeter {
    /// Writes frames as one batch.
    ///
    /// # Errors
    /// The region has no room or no leader for it. It may be stored all the same.
    pub(super) async fn write_usage(
        &self,
        metered: &Metered,
        batch: &[Bytes],
    ) -> Result<FramePlace, ApiError> {
        let timestamp = self.clock().now();
        let event = |frame: &Bytes| Event { value: Some(frame.clone()), timestamp, ..Event::default() };
        publish_own(self.gateway(), &metered.stream, batch.iter().map(event).collect(), STORED_WITHIN).await
    }

    /// The same, however long it takes. `waiting`: so many frames do meanwhile, with these.
    pub(super) async fn write_report(
        &self,
        metered: &Metered,
        batch: &[Bytes],
        waiting: usize,
    ) -> FramePlace {
        let mut shown = None;
        loop {
            match self.write_usage(metered, batch).await {
                Ok(place) => return place,
                Err(error) => tracing::debug!(%error, "failed to report usage; will retry"),
            }
            shown.get_or_insert_with(|| Waiting::new(&self.metrics().usage_reports_waiting, waiting));
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Whether a second region has a frame of this one, or there is none that could.
    pub(super) fn is_in_second_region(&self, frame: FramePlace) -> bool {
        !self.board().that_have(frame.shard, frame.seq).is_empty() || self.is_only_region()
    }

    fn is_only_region(&self) -> bool {
        let home = self.host().home().region;
        self.catalog().state().nodes().all(|node| node.region == home)
    }

    /// Waits until a second region has what a cut takes of the lane that this one writes. The other lanes have come from elsewhere, or
    /// are from before a restore.
    ///
    /// # Errors
    /// NOT_READY: none has within some seconds. NOT_METERED, SHARD_UNREACHABLE.
    pub(crate) async fn until_cut_is_safe(&self, cut: Option<&v1::UsageCut>) -> Result<(), ApiError> {
        let home = self.host().home();
        let last = cut.and_then(|cut| last_of(cut, home)).filter(|_| !self.is_only_region());
        let Some(last) = last else { return Ok(()) };
        let lane = Metered::of(&self.catalog().state()).ok_or_else(not_metered)?.lane(home);
        let region = &self.me().region;
        let why = match self.gateway().find_frame(lane, last).await? {
            Some((frame, _)) => {
                self.gateway().until_in_regions(frame, 2, Instant::now() + COPIED_WITHIN).await;
                if self.is_in_second_region(frame) {
                    return Ok(());
                }
                format!(
                    "cannot seal the invoice: only {region} has all of the invoice's usage, and a second \
                     region must have it too. Run `meridian lag` to see why the other regions are not \
                     mirroring"
                )
            }
            None => format!("some nodes of region {region} do not have the latest usage yet; wait"),
        };
        Err(ApiError::new(Reason::NotReady, format!("{why}, and try again")).retry_after(AGAIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_has_what_fits_and_one_frame_at_least() {
        let taken = |sizes: &[usize]| {
            let frames: Vec<Bytes> = sizes.iter().map(|size| vec![0; *size].into()).collect();
            first_batch(&frames).len()
        };
        assert_eq!(taken(&[]), 0);
        assert_eq!(taken(&[1, 2, 3]), 3);
        assert_eq!(taken(&[BATCH_BYTES - 1, 1, 1]), 2);
        assert_eq!(taken(&[BATCH_BYTES + 1, 1]), 1);
    }
}
