//! Native and Kafka clients in every region publish to a stream with `--min-regions 2` and the label
//! `meridian.on-regions-timeout=fail`. The plan finally loses a region, and the others must have every acknowledged event.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use meridian_sdk::{Publisher, PublisherOptions};
use tokio::time::{Instant, sleep};

use super::events::history::{History, Reading};
use super::events::read;
use super::writer::{SentEvent, Writer, acknowledged_events};
use crate::context::Context;
use crate::kafka::{Client, IdempotentProducer, TopicPartition};
use crate::plan::StreamKind;
use crate::violation::{Invariant, Violation};

/// Replaces the server's default of 30 s, which is longer than the plan's outages.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);
/// Each key has one event in flight, so that several batches wait for other regions at once.
const KEYS_PER_PUBLISHER: usize = 3;
/// The readers have no end cursor, because the lost region cannot report the end of its lanes.
const READ_PERIOD: Duration = Duration::from_secs(10);

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let writer = &Writer::create(context, "durability").await?;
    let kafka_acknowledged = RefCell::new(Vec::new());
    let mut clients = Vec::new();
    for &region in context.regions() {
        let failed =
            |error: String| Invariant::Progress.violated(format!("cannot publish in {region}: {error}"));
        let publisher =
            Box::pin(writer.clients[region].publisher(&writer.stream, PublisherOptions::default()));
        // The publisher requests only one region, so that the stream's setting must cause the wait.
        let publisher =
            publisher.await.map_err(|error| failed(error.to_string()))?.in_regions(1, PUBLISH_TIMEOUT);
        clients.push((region, publish(writer, region, publisher).boxed_local()));
        for acks in [1_i16, -1] {
            let partition = TopicPartition { topic: writer.stream.clone(), index: 0 };
            let producer = Box::pin(IdempotentProducer::init(Client::new(context, region), partition));
            let producer = producer.await.map_err(|error| failed(error.to_string()))?.with_acks(acks);
            let key = format!("{region}-kafka-acks={acks}");
            clients.push((region, produce(writer, key, producer, &kafka_acknowledged).boxed_local()));
        }
    }
    context.ready().await;
    // Publishes in flight are abandoned, because a sole surviving region can never acknowledge them.
    let publishing =
        join_all(clients.into_iter().map(|(region, client)| context.run_until_lost(region, client)));
    tokio::select! {
        biased;
        () = context.healed() => {}
        _ = publishing => context.healed().await,
    }

    if let Some(lost) = context.cluster.lost_region.get().filter(|_| context.kind() != StreamKind::Regional) {
        Box::pin(give_up_region(writer, lost)).await?;
    }
    let deadline = Instant::now() + READ_PERIOD;
    let live = join_all(context.live_regions().into_iter().map(|region| async move {
        let mut reading = Reading::new(format!("the final reader in {region}"));
        Box::pin(read(writer, region, &mut reading, |_| Instant::now() >= deadline)).await;
        reading
    }))
    .await;
    if context.cluster.lost_region.initialized() {
        writer.count("checked after a region's loss");
    }
    let sent = writer.sent().to_vec();
    let fault = find_lost_events(&sent, &kafka_acknowledged.take(), &live).or_else(|| find_sole_copy(&sent));
    let mut violations = History { live, replays: Vec::new(), deletable_before: None }.check(&sent);
    violations.extend(fault.map(|detail| Invariant::AcknowledgedEventsAreInTwoRegions.violated(detail)));
    Ok(writer.finish(violations))
}

/// Moves the stream's home out of the lost region, as an operator would: by a failover, a forced removal, or both.
async fn give_up_region(writer: &Writer<'_>, lost: &str) -> Result<(), Violation> {
    let (context, live) = (writer.context, writer.context.live_regions());
    let successor = live[rand::random_range(0..live.len())];
    let failover = format!("region failover {lost} --to {successor} --force --yes");
    let removal = format!("region remove {lost} --force --yes");
    let commands = [vec![&failover], vec![&removal], vec![&failover, &removal]];
    context.cluster.possible_forced_failovers.update(|count| count + 1);
    for command in &commands[rand::random_range(0..commands.len())] {
        let attempts = async {
            while context.cluster.command(successor, command).await.require_success().is_err() {
                pause().await;
            }
        };
        context.within_bound(&format!("`{command}`"), attempts).await?;
    }
    writer.count("lost home given up");
    Ok(())
}

/// Publishes over gRPC until an event fails. The client itself repeats a batch after a retriable error.
async fn publish(writer: &Writer<'_>, region: &str, publisher: Publisher) {
    let publisher = &publisher;
    join_all((0..KEYS_PER_PUBLISHER).map(|index| async move {
        let key = format!("{region}-grpc-{index}");
        while Box::pin(writer.publish_with(publisher, key.clone(), None)).await.is_some() {
            pause().await;
        }
        writer.report(Invariant::TimeoutsAreRetriable.violated(format!("a publish with key {key} failed")));
    }))
    .await;
}

/// Produces over Kafka until an error is not retriable, and collects the numbers of the acknowledged events.
async fn produce(
    writer: &Writer<'_>,
    key: String,
    mut producer: IdempotentProducer<'_>,
    acknowledged: &RefCell<Vec<usize>>,
) {
    loop {
        let (number, event) = writer.register(key.clone());
        if let Err(error) = Box::pin(producer.send(event)).await {
            let detail = format!("event {number} with key {key} failed: {error}");
            writer.report(Invariant::TimeoutsAreRetriable.violated(detail));
            return;
        }
        writer.trace("Kafka write acknowledged", format_args!("event {number} with key {key}"));
        acknowledged.borrow_mut().push(number);
        pause().await;
    }
}

async fn pause() {
    sleep(Duration::from_millis(rand::random_range(1..1000))).await;
}

/// One surviving copy is enough, because the stream requires only two regions.
fn find_lost_events(
    sent: &[SentEvent],
    kafka_acknowledged: &[usize],
    readings: &[Reading],
) -> Option<String> {
    let received: BTreeSet<usize> = readings.iter().flat_map(Reading::numbers).collect();
    let lost: Vec<usize> = acknowledged_events(sent)
        .map(|(number, _)| number)
        .chain(kafka_acknowledged.iter().copied())
        .filter(|number| !received.contains(number))
        .collect();
    let keys: BTreeSet<&str> = lost.iter().map(|&number| sent[number].key.as_str()).collect();
    (!lost.is_empty())
        .then(|| format!("no surviving region has the acknowledged events {lost:?}, with the keys {keys:?}"))
}

/// Also covers the outages that lose no region. Only native acknowledgements list their regions.
fn find_sole_copy(sent: &[SentEvent]) -> Option<String> {
    let (number, _) = acknowledged_events(sent).find(|&(number, _)| sent[number].durable_in.len() < 2)?;
    Some(format!("the acknowledgement of event {number} lists only {:?}", sent[number].durable_in))
}
