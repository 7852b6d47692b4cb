//! Reports the ranges of events that this region is missing, to callers and as metrics.
//!
//! Events that the region's own retention would have dropped are never reported as lost.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_region::{Cause, Gap, Standing};
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::MissedTickBehavior;

use crate::admin::Admin;
use meridian_reads::elsewhere::Holding;
use meridian_transport::metrics::RegionLabel;
use meridian_transport::pages::PageRoom;

const PAGE: usize = 10_000;
/// How often other regions are queried for missing events.
const LOOK_EVERY: Duration = Duration::from_secs(10);

impl Admin {
    /// Lists the gaps in those of a tenant's streams that the caller may see.
    pub(crate) fn list_gaps(&self, request: &v1::ListGapsRequest) -> Result<v1::ListGapsResponse, ApiError> {
        let principal = self.gateway().admit(&request.tenant)?;
        let passed = match request.page_token.as_str() {
            "" => 0,
            token => token.parse().map_err(|_| {
                ApiError::new(
                    Reason::InvalidArgument,
                    "invalid page_token: use the token from the previous ListGaps response",
                )
            })?,
        };
        let state = self.catalog().state();
        let name = |gap: &Gap| {
            let row = state.stream(gap.lane.stream).filter(|row| row.tenant == principal.tenant)?;
            self.gateway().sees_stream(&principal.tenant_name, &row.name).then(|| row.name.to_string())
        };
        let gaps = self.reads().standing_gaps();
        let rows = gaps.iter().filter_map(|(gap, standing)| {
            let origin = state.region(gap.lane.origin.region);
            Some(v1::RegionGap {
                stream: name(gap)?,
                origin_region: origin.map(|row| row.name.to_string()).unwrap_or_default(),
                is_expired: *standing == Standing::Expired,
                held_by: self.gap_holders().of(gap).iter().map(ToString::to_string).collect(),
                ..gap.to_wire()
            })
        });
        let (mut room, region) = (PageRoom::of(PAGE), self.me().region.to_string());
        let mut page = v1::ListGapsResponse { region, ..v1::ListGapsResponse::default() };
        for row in rows.skip(passed) {
            if !room.takes(&row) {
                page.next_page_token = (passed + page.gaps.len()).to_string();
                break;
            }
            page.gaps.push(row);
        }
        Ok(page)
    }

    /// Periodically finds out which regions have the missing events, since an unreachable region may come back. Never
    /// returns.
    pub async fn keep_looking_for_missed(self) {
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            looks.tick().await;
            let mut streams: BTreeMap<StreamId, Vec<Gap>> = BTreeMap::new();
            for (gap, _) in self.reads().standing_gaps() {
                streams.entry(gap.lane.stream).or_default().push(gap);
            }
            let mut holders = BTreeMap::new();
            for (stream, gaps) in streams {
                let shards = gaps.iter().filter_map(|gap| self.reads().shard_of(gap.lane)).collect();
                let held = self.reads().held_elsewhere(stream, &shards, None).await;
                let kept_since = self.reads().kept_since(stream).unwrap_or_default();
                for gap in gaps {
                    let Gap { lane, first, next, .. } = gap;
                    // The start of the gap may have expired in the other region too.
                    let is_going = gap.cause != Cause::Unread && gap.oldest() < kept_since;
                    let begin = if is_going { next } else { first };
                    let has_all = |holding: &&Holding| holding.start <= begin && holding.end >= next;
                    let who = held.get(&lane).into_iter().flatten().filter(has_all);
                    holders.insert((lane, first), who.map(|holding| holding.region.clone()).collect());
                }
            }
            self.gap_holders().know(holders);
        }
    }

    /// Sets the gauge of missing events that readers cannot get from any other region.
    pub(crate) fn collect_gaps(&self) {
        let missed =
            self.reads().standing_gaps().into_iter().filter(|(gap, standing)| {
                *standing == Standing::Missed && self.gap_holders().of(gap).is_empty()
            });
        let events: u64 = missed.map(|(gap, _)| gap.events()).sum();
        let label = RegionLabel { region: self.me().region.to_string() };
        self.metrics().gap_events.get_or_create(&label).set(i64::try_from(events).unwrap_or(i64::MAX));
    }
}
