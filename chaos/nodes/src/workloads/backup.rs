//! Full and incremental backups from random regions during the faults. Afterwards, the last successful backup is
//! restored under a new name, and compared with the original stream.

mod positions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join;
use tokio::time::{sleep, timeout};

use super::events::history::{ReadEvent, Reading};
use super::events::{EVENTS_PER_SECOND, read_to};
use super::restore::{Restore, create_backup};
use super::writer::{SentEvent, Writer, acknowledged_events};
use crate::context::Context;
use crate::violation::{Invariant, Violation};

const END_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

struct Backup {
    number: u64,
    /// The numbers of the events that the backup must contain, unless they turn out to be late.
    required_events: BTreeSet<usize>,
}

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let writer = &Writer::create(context, "backup").await?;
    // The stream's name is unique only within its tenant.
    let directory = &format!("{}-{:08x}", writer.stream, rand::random::<u32>());
    context.ready().await;
    let work = Box::pin(async {
        let publish = writer.publish_during_faults(EVENTS_PER_SECOND);
        let ((), mut backup) = Box::pin(join(publish, back_up_during_faults(writer, directory))).await;
        // This backup builds on whatever the failed ones have left behind.
        if rand::random_bool(0.5) {
            backup = back_up(writer, directory, Some(&backup)).await.unwrap_or(backup);
        }
        let end = writer.mark_end().await;
        let mut original = Reading::new("the reader of the original stream".into());
        read_to(writer, context.random_region(), &mut original, &end).await;
        let mut restore = Restore::new(context, directory, backup.number);
        let stream = restore.stream(&writer.stream).await;
        let end = writer.end_of(&stream).await;
        let name = format!("the reader of restored backup {}", backup.number);
        let mut restored = Reading { other_stream: Some(stream), ..Reading::new(name) };
        restored.may_skip_ahead = !restore.has_kept_offsets();
        read_to(writer, context.random_region(), &mut restored, &end).await;
        let violations = check(&writer.sent(), &backup.required_events, &original, &restored);
        violations
            .into_iter()
            .chain(restore.find_needless_merge())
            .for_each(|violation| writer.report(violation));
        if restore.has_kept_offsets() {
            Box::pin(positions::check(writer, &backup.required_events, &original, &restored)).await;
        }
    });
    let result = context.within_bound("backing up, restoring and reading", work).await;
    Ok(writer.finish(result.err()))
}

/// Returns the last successful backup. Continues after the faults until there is one.
async fn back_up_during_faults(writer: &Writer<'_>, directory: &str) -> Backup {
    let mut last: Option<Backup> = None;
    loop {
        sleep(Duration::from_millis(rand::random_range(1000..6000))).await;
        if let Some(backup) = last.take_if(|_| writer.context.is_healed()) {
            return backup;
        }
        last = back_up(writer, directory, last.as_ref()).await.or(last);
    }
}

async fn back_up(writer: &Writer<'_>, directory: &str, last: Option<&Backup>) -> Option<Backup> {
    let region = writer.context.random_region();
    // After a forced move, a full backup may be the only kind that can succeed.
    let is_full = rand::random_bool(0.25) || (last.is_none() && writer.context.is_healed());
    let kind = if is_full { "full" } else { "incremental" };
    let mut required_events = events_stored_in(writer, region).await;
    let Some(number) = create_backup(writer.context, region, directory, is_full).await else {
        writer.count(&format!("{kind} backup failed"));
        return None;
    };
    // A command that failed may have created a full backup in between.
    if let Some(previous) = last.filter(|last| !is_full && last.number + 1 == number) {
        required_events.extend(&previous.required_events);
    }
    let kind = if number == 1 { "full" } else { kind };
    writer
        .trace(&format!("{kind} backup created"), format_args!("{number} needs events {required_events:?}"));
    Some(Backup { number, required_events })
}

/// Returns the acknowledged events that a region is known to have.
async fn events_stored_in(writer: &Writer<'_>, region: &str) -> BTreeSet<usize> {
    let latest = timeout(END_LOOKUP_TIMEOUT, Box::pin(writer.clients[region].latest(&writer.stream))).await;
    let end = latest.ok().and_then(Result::ok).map(|latest| latest.cursor);
    let sent = writer.sent();
    let stored = acknowledged_events(&sent).filter(|&(number, position)| {
        // Under `--survive region`, a region stores an event before it may serve it.
        (!writer.context.cluster.plan.survives && sent[number].durable_in.iter().any(|name| name == region))
            || end.as_ref().is_some_and(|end| position.is_before(end))
    });
    stored.map(|(number, _)| number).collect()
}

fn check(
    sent: &[SentEvent],
    required_events: &BTreeSet<usize>,
    original: &Reading,
    restored: &Reading,
) -> Vec<Violation> {
    let acknowledged_copy = |number: usize| {
        original
            .events
            .iter()
            .find(|event| event.number == number && Some(event.position) == sent[number].acknowledged_at)
    };
    // A backup may lack the events past the cut of a forced move, or have them in the old home's order.
    let required: BTreeMap<usize, Option<&ReadEvent>> = required_events
        .iter()
        .map(|&number| (number, acknowledged_copy(number)))
        .filter(|(_, copy)| copy.map_or(!original.may_have_hidden_retries, |event| !event.is_late))
        .collect();
    let is_missing = |number| count_copies(restored, number) == 0 && count_copies(original, number) > 0;
    let missing = required.keys().find(|&&number| is_missing(number));
    let missing = missing.map(|number| format!("{} did not find event {number}", restored.name));
    let lost = acknowledged_events(sent).find(|&(number, _)| count_copies(original, number) == 0);
    let lost = lost.map(|(number, _)| format!("{} did not find event {number}", original.name));
    let findings = [
        (Invariant::AcknowledgedEventsSurvive, lost),
        (Invariant::BackupsAreComplete, missing),
        (Invariant::RestoresMatchTheOriginal, find_difference(&required, original, restored)),
        (Invariant::KeysStayInOrder, restored.find_reordered_key(sent)),
    ];
    findings.into_iter().filter_map(|(invariant, detail)| Some(invariant.violated(detail?))).collect()
}

fn count_copies(reading: &Reading, number: usize) -> usize {
    reading.events.iter().filter(|event| event.number == number).count()
}

fn find_difference(
    required: &BTreeMap<usize, Option<&ReadEvent>>,
    original: &Reading,
    restored: &Reading,
) -> Option<String> {
    let (mut lanes, mut partitions) = (BTreeMap::new(), BTreeMap::new());
    restored.events.iter().find_map(|event| {
        let describe = |fault: &str| format!("{} received event {} {fault}", restored.name, event.number);
        let original_copies = count_copies(original, event.number);
        if count_copies(restored, event.number) > original_copies.max(1) {
            return Some(describe("more often than the original stream has it"));
        }
        let source = required.get(&event.number)?.filter(|_| original_copies == 1)?;
        let (lane, offset) = (source.position.lane, source.position.offset);
        if event.position.lane.partition != lane.partition || event.timestamp != source.timestamp {
            return Some(describe("with another partition or timestamp"));
        }
        let is_reordered = lanes.insert(lane, offset) > Some(offset)
            || source.stream_offset.is_some_and(|at| partitions.insert(lane.partition, at) > Some(at));
        is_reordered.then(|| describe("after a later event of its partition"))
    })
}

#[cfg(test)]
mod tests {
    use meridian_sdk::types::{Partition, Timestamp};

    use super::*;
    use crate::violation::Invariant::*;
    use crate::workloads::events::history::tests::reading;

    /// Checks a restore of three events with one key, of which the first two are required. `change` gets the original.
    fn violated(restored: &[usize], change: impl FnOnce(&mut Reading)) -> Vec<Invariant> {
        let mut original = reading(&[0, 1, 2]);
        change(&mut original);
        let mut sent = [0, 1, 2].map(SentEvent::acknowledged);
        sent[0].acknowledged_at = Some(original.events[0].position);
        let violations = check(&sent, &BTreeSet::from([0, 1]), &original, &reading(restored));
        violations.iter().map(|violation| violation.invariant).collect()
    }

    #[test]
    fn accepts_newer_events_missing_late_events_and_original_duplicates() {
        assert!(violated(&[0, 1], |_| {}).is_empty());
        assert!(violated(&[0, 1, 2], |_| {}).is_empty());
        assert!(violated(&[0], |original| original.events[1].is_late = true).is_empty());
        assert!(violated(&[0, 1, 2, 0], |original| *original = reading(&[0, 1, 2, 0])).is_empty());
    }

    #[test]
    fn reports_each_broken_rule() {
        assert_eq!(violated(&[0, 2], |_| {}), [BackupsAreComplete]);
        assert_eq!(violated(&[0], |original| original.events.truncate(1)), [AcknowledgedEventsSurvive]);
        assert_eq!(violated(&[1, 0], |_| {}), [RestoresMatchTheOriginal, KeysStayInOrder]);
        for found in [
            violated(&[0, 1, 1], |_| {}),
            violated(&[0, 1], |original| original.events[0].timestamp = Timestamp(1)),
            violated(&[0, 1], |original| original.events[0].position.lane.partition = Partition(1)),
        ] {
            assert_eq!(found, [RestoresMatchTheOriginal]);
        }
    }
}
