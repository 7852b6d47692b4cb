//! Chooses a nearby node from which a joining region copies another region's existing events, by measuring round-trip
//! times.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use meridian_types::RegionName;
use meridian_wire::v1;
use tokio::time::{Instant, timeout};
use v1::link_request::Request as Out;
use v1::link_response::Response as In;

use crate::session::LinkSession;
use crate::sources::SourceNode;

const ROUND_TRIP_MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of pings per round-trip measurement. The fastest ping counts, because a busy node may respond late.
const PINGS_PER_MEASUREMENT: usize = 3;
/// Another region is preferred to the origin only if its round trip is shorter by more than this.
const MIN_RELAY_ROUND_TRIP_SAVING: Duration = Duration::from_millis(10);

/// Returns the nearest of the dialled nodes, or `None` if a node of `origin` is about as near.
pub(crate) async fn find_nearer_source(
    dials: Vec<BoxFuture<'static, Result<LinkSession, String>>>,
    origin: RegionName,
) -> Option<SourceNode> {
    let measurements: Vec<_> = dials
        .into_iter()
        .map(|dial| timeout(ROUND_TRIP_MEASUREMENT_TIMEOUT, measure_round_trip(dial)))
        .collect();
    let round_trips = join_all(measurements).await.into_iter().flatten().flatten().collect();
    choose_nearer_relay(round_trips, &origin)
}

async fn measure_round_trip(
    dial: BoxFuture<'static, Result<LinkSession, String>>,
) -> Option<(SourceNode, Duration)> {
    let mut session = dial.await.ok()?;
    let mut round_trip = Duration::MAX;
    for _ in 0..PINGS_PER_MEASUREMENT {
        let sent_at = Instant::now();
        session.send(Out::Ping(v1::Ping { nonce: 0 }));
        while !matches!(session.responses.message().await.ok()??.response, Some(In::Pong(_))) {}
        round_trip = round_trip.min(sent_at.elapsed());
    }
    Some((session.source, round_trip))
}

fn choose_nearer_relay(round_trips: Vec<(SourceNode, Duration)>, origin: &RegionName) -> Option<SourceNode> {
    let cost = |(source, round_trip): &(SourceNode, Duration)| {
        let is_relay = source.region != *origin;
        (*round_trip + if is_relay { MIN_RELAY_ROUND_TRIP_SAVING } else { Duration::ZERO }, is_relay)
    };
    round_trips
        .into_iter()
        .min_by_key(cost)
        .map(|(source, _)| source)
        .filter(|source| source.region != *origin)
}

#[cfg(test)]
mod tests {
    use meridian_types::NodeId;

    use super::*;

    #[test]
    fn prefers_the_origin_unless_another_region_is_clearly_nearer() {
        let nearest = |round_trips_ms: &[(&str, u64)]| {
            let round_trips = round_trips_ms.iter().map(|(region, millis)| {
                let source = SourceNode { region: RegionName::new(*region).unwrap(), node: NodeId(1) };
                (source, Duration::from_millis(*millis))
            });
            choose_nearer_relay(round_trips.collect(), &RegionName::new("us").unwrap())
                .map(|source| source.region.to_string())
        };
        assert_eq!(nearest(&[("us", 80), ("ap", 60), ("eu", 10)]).as_deref(), Some("eu"));
        assert_eq!(nearest(&[("eu", 70), ("us", 80)]), None);
        assert_eq!(nearest(&[("eu", 70)]).as_deref(), Some("eu"), "the origin is unreachable");
        assert_eq!(nearest(&[]), None);
    }
}
