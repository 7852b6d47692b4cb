//! Native and Kafka clients in every region use a stream that starts as an ordinary one, while the plan converts it.

mod kafka_clients;

use std::cell::OnceCell;
use std::collections::BTreeMap;

use futures::future::{join, join_all};
use meridian_sdk::types::{Cursor, Partition};

use self::kafka_clients::KafkaClients;
use super::events::history::{History, Reading};
use super::events::{EVENTS_PER_SECOND, LIVE_READER_COUNT, follow_all, read_table, read_to};
use super::writer::{SentEvent, Writer};
use crate::context::Context;
use crate::violation::{Invariant, Violation};

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let writer = &Writer::create(context, "conversion").await?;
    let kafka = KafkaClients::new(writer);
    let producers = Box::pin(kafka.prepare()).await?;
    context.ready().await;
    let mut live: Vec<_> = (0..=LIVE_READER_COUNT)
        .map(|index| Reading { is_slow: index == 0, ..Reading::new(format!("live reader {index}")) })
        .collect();
    let end = OnceCell::<Cursor>::new();
    let publish_and_replay = async {
        join(writer.publish_during_faults(EVENTS_PER_SECOND), Box::pin(kafka.run(producers))).await;
        let cursor = writer.mark_end().await;
        let end = end.get_or_init(|| cursor);
        join_all(context.regions().iter().map(|&region| async move {
            let mut reading = Reading::new(format!("the final reader in {region}"));
            read_to(writer, region, &mut reading, end).await;
            (reading, Some(read_table(writer, region, end).await))
        }))
        .await
    };
    let work = Box::pin(join(follow_all(writer, &mut live, &end), publish_and_replay));
    let replays = match context.within_bound("publishing and reading", work).await {
        Ok(((), replays)) => replays,
        Err(violation) => return Ok(writer.finish([violation])),
    };
    let reference = &replays[0].0;
    let mut violations = Vec::new();
    violations
        .extend(context.within_bound("reading over Kafka", Box::pin(kafka.check(reference))).await.err());
    let sent = kafka.with_acknowledged_positions(reference);
    if context.cluster.plan.steps.is_empty() {
        violations.extend(find_failed_publish(&sent));
    }
    let disagreement = live.iter().find_map(|reading| find_other_order(reading, reference));
    violations.extend(disagreement.map(|detail| Invariant::ReadersAgree.violated(detail)));
    // A live reader has no stream offsets for the events that it received before the first conversion.
    live.iter_mut().flat_map(|reading| &mut reading.events).for_each(|event| event.stream_offset = None);
    violations.extend(History { live: Vec::new(), replays, deletable_before: None }.check(&sent));
    let replays = live.into_iter().map(|reading| (reading, None)).collect();
    violations.extend(History { live: Vec::new(), replays, deletable_before: None }.check(&sent));
    Ok(writer.finish(violations))
}

fn find_failed_publish(sent: &[SentEvent]) -> Option<Violation> {
    let number = sent.iter().position(|event| event.acknowledged_at.is_none())?;
    Some(Invariant::ConversionsAreTransparent.violated(format!("event {number} was not acknowledged")))
}

/// Once a live reader receives stream offsets in a partition, it follows the final order.
fn find_other_order(reading: &Reading, reference: &Reading) -> Option<String> {
    let offsets: BTreeMap<_, _> =
        reference.events.iter().map(|event| (event.position, event.stream_offset)).collect();
    let mut last_offsets = BTreeMap::<Partition, _>::new();
    reading.events.iter().find_map(|event| {
        let (found, expected) = (event.stream_offset?, *offsets.get(&event.position)?);
        let previous = last_offsets.insert(event.position.lane.partition, found);
        (Some(found) != expected || previous >= Some(found)).then(|| {
            format!(
                "{} received {} with stream offset {found} after {previous:?}; its final one is {expected:?}",
                reading.name, event.position
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::events::history::tests::{reading, reading_at};

    #[test]
    fn stream_offsets_are_final_and_ascending() {
        assert_eq!(find_other_order(&reading(&[0, 1, 2]), &reading_at([5, 0, 1])), None);
        assert_eq!(find_other_order(&reading_at([0, 1, 5]), &reading_at([0, 1, 5])), None);
        assert!(find_other_order(&reading_at([0, 1, 2]), &reading_at([0, 1, 5])).is_some());
        assert!(find_other_order(&reading_at([5, 0, 1]), &reading_at([5, 0, 1])).is_some());
    }
}
