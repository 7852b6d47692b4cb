//! Checks that, with automatic failover, a replaced home soon stops acknowledging events. All times are from the
//! clients' monotonic clock.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::Client;
use meridian_sdk::v1::HomeStatus;
use meridian_sdk::v1::home_segment::Kind;
use tokio::time::{Instant, sleep, timeout};

use crate::plan::StreamKind;
use crate::violation::{Invariant, Violation};
use crate::workloads::writer::{SentEvent, Writer};

/// The lease of 3 s, and time for the other regions to learn of the move.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
const TERM_POLL_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// When a client first saw each term of the stream's home.
type TermTimes = BTreeMap<u32, Instant>;

async fn home_and_status(client: &Client, stream: &str) -> Option<(String, HomeStatus)> {
    let admin = client.admin();
    let stream = timeout(STATUS_TIMEOUT, Box::pin(admin.get_stream(stream))).await.ok()?.ok()?;
    Some((stream.settings?.home?.region, stream.home?))
}

/// Polls every region until the faults have ended. Returns at once if the stream's home needs no lease.
pub async fn watch_terms(writer: &Writer<'_>) -> TermTimes {
    let (context, terms) = (writer.context, &RefCell::new(TermTimes::new()));
    if context.kind() == StreamKind::Home && context.cluster.plan.automatic_failover {
        join_all(writer.clients.values().map(|client| async move {
            while !context.is_healed() {
                if let Some((_, status)) = home_and_status(client, &writer.stream).await {
                    terms.borrow_mut().entry(status.term).or_insert_with(Instant::now);
                }
                sleep(TERM_POLL_INTERVAL).await;
            }
        }))
        .await;
    }
    terms.take()
}

/// Call this after publishing has ended and all regions agree on the home.
pub async fn check(writer: &Writer<'_>, terms: &TermTimes) -> Option<Violation> {
    let client = writer.clients.values().next().filter(|_| !terms.is_empty())?;
    let (home, status) = home_and_status(client, &writer.stream).await?;
    let detail = find_event_from_replaced_home(&writer.sent(), terms, &home, &status)?;
    Some(Invariant::ReplacedHomesStopWriting.violated(detail))
}

fn find_event_from_replaced_home(
    sent: &[SentEvent],
    terms: &TermTimes,
    home: &str,
    status: &HomeStatus,
) -> Option<String> {
    // The home of each term, newest first. The status omits old terms.
    let ended_terms = status.segments.iter().rev().filter(|segment| segment.kind() != Kind::Late);
    let homes: Vec<&str> =
        std::iter::once(home).chain(ended_terms.map(|segment| segment.region.as_str())).collect();
    sent.iter().find_map(|event| {
        let (sent_at, position) = (event.sent_at?, event.acknowledged_at?);
        let (term, seen_at) = terms.iter().rfind(|(_, seen_at)| **seen_at + GRACE_PERIOD <= sent_at)?;
        let homes_since = homes.get(..=status.term.checked_sub(*term)? as usize)?;
        // An acknowledgement lists its own region first.
        let region = event.durable_in.first()?;
        (!homes_since.contains(&region.as_str())).then(|| {
            let delay = sent_at - *seen_at;
            format!(
                "{region} acknowledged {position}, sent at least {delay:?} after it was replaced as the home"
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::HomeSegment;

    use super::*;

    #[test]
    fn only_recent_and_later_homes_acknowledge() {
        let segments =
            [("us", Kind::Forced), ("eu", Kind::Planned), ("us", Kind::Late)].map(|(region, kind)| {
                HomeSegment { region: region.into(), kind: kind.into(), ..HomeSegment::default() }
            });
        let status = HomeStatus { term: 3, segments: segments.into(), ..HomeStatus::default() };
        let moved_at = Instant::now();
        let terms = TermTimes::from([(2, moved_at)]);
        for (region, seconds, last_home, is_legal) in
            [("us", 4, "ap", true), ("eu", 6, "ap", true), ("us", 6, "us", true), ("us", 6, "ap", false)]
        {
            let sent_at = Some(moved_at + Duration::from_secs(seconds));
            let event = SentEvent { sent_at, durable_in: vec![region.into()], ..SentEvent::acknowledged(0) };
            assert_eq!(
                find_event_from_replaced_home(&[event], &terms, last_home, &status).is_none(),
                is_legal
            );
        }
    }
}
