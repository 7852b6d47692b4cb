//! The additional rules for home streams and ordered streams.

use std::collections::BTreeMap;

use futures::future::join_all;
use meridian_sdk::types::Offset;
use meridian_sdk::types::home::HOLE_LENGTH;
use meridian_sdk::v1::home_segment::Kind;
use meridian_sdk::v1::{HomeSegment, HomeStatus};
use tokio::time::sleep;

use super::history::{History, Reading};
use crate::plan::StreamKind;
use crate::violation::{Invariant, Violation};
use crate::workloads::writer::{POLL_INTERVAL, Writer};

/// A stream's status lists only this many of its latest segments.
const MAX_LISTED_SEGMENTS: usize = 10;

/// Call this after the final reads of a stream from which nothing was deleted.
pub async fn check(writer: &Writer<'_>, history: &History) -> Result<(), Violation> {
    let context = writer.context;
    if let Some(reading) = history.readings().find(|reading| context.is_strict() && !reading.gaps.is_empty())
    {
        let detail = format!("{} was told of the gaps {:?}", reading.name, reading.gaps);
        writer.report(Invariant::FailoversAreTransparent.violated(detail));
    }
    // Any move of a surviving tenant can leave unconfirmed writes, which take offsets although no reader receives them.
    let may_have_hidden_writes = context.cluster.plan.survives && context.kind() == StreamKind::Home;
    if !may_have_hidden_writes && let Some(detail) = history.readings().find_map(find_wrong_stream_offset) {
        writer.report(Invariant::ReadersAgree.violated(detail));
    }
    let status = Box::pin(wait_for_settled_status(writer));
    let status = context.within_bound("agreeing on the stream's home and voters", status).await?;
    find_late_events_after_planned_move(&status.segments)
        .filter(|_| !may_have_hidden_writes)
        .or_else(|| history.readings().find_map(|reading| find_unforced_cut(reading, &status.segments)))
        .map_or(Ok(()), |detail| Err(Invariant::ReadersAgree.violated(detail)))
}

async fn wait_for_settled_status(writer: &Writer<'_>) -> HomeStatus {
    loop {
        let statuses = join_all(writer.live_clients().into_iter().map(|client| async move {
            let admin = client.admin();
            Box::pin(admin.get_stream(&writer.stream)).await.ok().and_then(|stream| stream.home)
        }))
        .await;
        if let Some(status) = settled_status(&statuses) {
            return status.clone();
        }
        writer.trace("home not settled", format_args!("{statuses:?}"));
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the status that every region reports, if no move is pending and every region of an ordered stream votes.
fn settled_status(statuses: &[Option<HomeStatus>]) -> Option<&HomeStatus> {
    let status = statuses.first()?.as_ref()?;
    let is_settled = statuses.iter().all(|other| other.as_ref() == Some(status))
        && status.moving_to.is_empty()
        && (status.voters.is_empty() || status.voters.len() >= statuses.len());
    is_settled.then_some(status)
}

/// An event's stream offset is the number of events before it in its partition, plus any holes.
fn find_wrong_stream_offset(reading: &Reading) -> Option<String> {
    if !reading.gaps.is_empty() || reading.filter_failures.is_some() {
        return None;
    }
    let mut counts = BTreeMap::new();
    for event in &reading.events {
        let count = counts.entry(event.position.lane.partition).or_insert(0_u64);
        let found = event.stream_offset.map(Offset::get);
        if reading.may_have_hidden_retries {
            *count = found.map_or(0, |offset| offset % HOLE_LENGTH).max(*count);
        }
        if found.map(|offset| offset % HOLE_LENGTH) != Some(*count) {
            return Some(format!(
                "{} received {} with stream offset {found:?}, after {count} events of that partition",
                reading.name, event.position
            ));
        }
        *count += 1;
    }
    None
}

fn find_late_events_after_planned_move(segments: &[HomeSegment]) -> Option<String> {
    let mut last_kinds = BTreeMap::new();
    segments.iter().find_map(|segment| {
        let HomeSegment { region, events, .. } = segment;
        let previous = last_kinds.insert(region, segment.kind());
        (previous == Some(Kind::Planned) && segment.kind() == Kind::Late)
            .then(|| format!("a planned move left {events} late events in {region}"))
    })
}

fn find_unforced_cut(reading: &Reading, segments: &[HomeSegment]) -> Option<String> {
    let may_have_cut = segments.len() >= MAX_LISTED_SEGMENTS
        || segments.iter().any(|segment| segment.kind() == Kind::Forced);
    let has_hole = reading.events.iter().any(|event| event.stream_offset >= Some(Offset(HOLE_LENGTH)));
    ((reading.has_rewound || has_hole) && !may_have_cut)
        .then(|| format!("{} was told that it is past a cut or a hole, but no move was forced", reading.name))
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::home_segment::Kind::{Forced, Late, Planned};

    use super::*;
    use crate::workloads::events::history::tests::{reading, reading_at};

    fn segment((region, kind): (&str, Kind)) -> HomeSegment {
        HomeSegment { region: region.into(), kind: kind.into(), ..HomeSegment::default() }
    }

    #[test]
    fn stream_offsets_count_the_events() {
        for (reading, is_legal) in [
            (reading_at([0, 1, 2]), true),
            (reading_at([0, 1, HOLE_LENGTH + 2]), true),
            (reading_at([0, 1, HOLE_LENGTH + 3]), false),
            (reading_at([0, 1, 3]), false),
            (reading_at([1, 2, 3]), false),
            (reading(&[0]), false),
        ] {
            assert_eq!(find_wrong_stream_offset(&reading).is_none(), is_legal);
        }
    }

    #[test]
    fn only_a_forced_move_leaves_late_events() {
        for (segments, is_legal) in [
            ([("us", Forced), ("eu", Planned), ("us", Late)], true),
            ([("us", Planned), ("us", Forced), ("us", Late)], true),
            ([("us", Late), ("eu", Planned), ("us", Late)], true),
            ([("us", Planned), ("eu", Forced), ("us", Late)], false),
        ] {
            assert_eq!(find_late_events_after_planned_move(&segments.map(segment)).is_none(), is_legal);
        }
    }

    #[test]
    fn only_a_forced_move_rewinds_readers() {
        for (has_rewound, kind, count, is_legal) in [
            (false, Planned, 1, true),
            (true, Forced, 1, true),
            (true, Planned, MAX_LISTED_SEGMENTS, true),
            (true, Planned, 1, false),
        ] {
            let reading = Reading { has_rewound, ..Reading::default() };
            let segments = vec![segment(("us", kind)); count];
            assert_eq!(find_unforced_cut(&reading, &segments).is_none(), is_legal);
        }
    }

    #[test]
    fn only_a_forced_move_leaves_a_hole() {
        let reading = reading_at([0, 1, HOLE_LENGTH + 2]);
        assert!(find_unforced_cut(&reading, &[segment(("us", Forced))]).is_none());
        assert!(find_unforced_cut(&reading, &[segment(("us", Planned))]).is_some());
    }

    #[test]
    fn a_settled_home_has_one_term_no_move_and_all_voters() {
        for (terms, moving_to, voter_count, is_settled) in [
            ([2, 2], "", 0, true),
            ([2, 2], "", 2, true),
            ([2, 1], "", 0, false),
            ([2, 2], "eu", 0, false),
            ([2, 2], "", 1, false),
        ] {
            let statuses = terms.map(|term| {
                let voters = vec![String::new(); voter_count];
                Some(HomeStatus { term, moving_to: moving_to.into(), voters, ..HomeStatus::default() })
            });
            assert_eq!(settled_status(&statuses).is_some(), is_settled);
        }
    }
}
