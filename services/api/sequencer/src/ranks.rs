//! Ranks batches by the stream's order, for readers that compare the events of different lanes.

use meridian_types::home::Span;
use meridian_types::merge::Rank;
use meridian_types::{Hlc, Lane, Offset};
use meridian_wire::ApiError;

use crate::stream_order::{OrderPart, StreamOrder};

/// Returns the [`Rank::stage`] of a span: its segment or cut (40 bits), and then its origin.
pub fn stage_of(span: Span) -> u64 {
    let (region, incarnation) = (span.origin.region.0, span.origin.incarnation.0.min(0xff));
    ((span.segment_index as u64 + 1) << 24) | (u64::from(region) << 8) | u64::from(incarnation)
}

fn regional_end(order: &StreamOrder, lane: Lane) -> Offset {
    match order {
        StreamOrder::Home(order) => order
            .regional_history
            .as_ref()
            .map_or(Offset::ZERO, |home| home.regional_end(lane.partition, lane.origin)),
        StreamOrder::Ordered(stream, _) => {
            stream.state.read_router.catalog().state().homes().regional_end(lane)
        }
    }
}

/// Looks up ranks. Consecutive batches of a lane share one search of the order.
pub struct Ranker {
    /// `None` for an ordinary stream, in which only the HLC counts.
    order: Option<StreamOrder>,
    lane: Lane,
    spans: Vec<Span>,
}

impl Ranker {
    pub fn new(order: Option<StreamOrder>) -> Self {
        Self { order, lane: Lane::default(), spans: Vec::new() }
    }

    /// Returns the rank of the batch at `offset`. Its stage is 0 if its order is undecided or no longer retained, or
    /// if it was written while the stream was an ordinary stream.
    ///
    /// # Errors
    /// The order cannot be read now.
    pub async fn rank(&mut self, lane: Lane, offset: Offset, hlc: Hlc) -> Result<Rank, ApiError> {
        let Lane { origin, partition, .. } = lane;
        let has_batch =
            |span: &Span| span.origin == origin && (span.lane_start..span.lane_end).contains(&offset);
        let order = self.order.as_ref().filter(|order| offset >= regional_end(order, lane));
        let part = order.map(|order| order.part(|last| offset < last.get(origin, partition)));
        let span = match part {
            None => None,
            Some(OrderPart::Segments(order)) => {
                order.home.span_of(partition, origin, offset).map(|span| order.rank_after_cuts(span))
            }
            Some(OrderPart::Cuts(stream, decided)) => {
                if lane != self.lane || !self.spans.iter().any(has_batch) {
                    let window =
                        stream.cut_window(decided, |cut| cut.get(origin, partition) > offset).await?;
                    (self.lane, self.spans) = (lane, window.event_spans(partition).collect());
                }
                self.spans.iter().copied().find(has_batch)
            }
        };
        Ok(Rank { stage: span.map_or(0, stage_of), hlc })
    }
}
