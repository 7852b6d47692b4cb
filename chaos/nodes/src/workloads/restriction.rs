//! Restricts a stream or its tenant while all regions publish, searches the excluded region's disks, and then lets that
//! region store the stream again.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_sdk::PublisherOptions;
use meridian_sdk::types::Cursor;
use tokio::time::{Instant, sleep, timeout};

use super::events::history::{History, Reading};
use super::events::{read, read_to};
use super::writer::{POLL_INTERVAL, Writer, acknowledged_events};
use crate::context::Context;
use crate::conversions::with_crash;
use crate::kafka::{Client, TopicPartition};
use crate::moves::STEP_MESSAGE;
use crate::plan::StreamKind;
use crate::plan::moves::{Change, StreamMove};
use crate::violation::{Invariant, Violation};

const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(400);
/// Outlasts the plan's faults.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(150);
/// Lets a restarted region mirror anything that another one still offers.
const RESYNC_TIME: Duration = Duration::from_secs(8);

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let writer = &Writer::create(context, "restriction").await?;
    let (&excluded, allowed) = context.regions().split_last().expect("there is a region");
    let end_of_history = writer.mark_end().await;
    find_event_on_disk(writer, excluded)
        .ok_or_else(|| Invariant::Progress.violated(format!("the search finds no event in {excluded}")))?;
    let (group, partition) =
        (context.name("stopped"), TopicPartition { topic: writer.stream.clone(), index: 0 });
    read_to(writer, allowed[0], &mut Reading::default(), &end_of_history).await;
    let commit = Box::pin(Client::new(context, allowed[0]).commit_offset(&group, &partition, 1)).await;
    commit.map_err(|error| Invariant::Progress.violated(format!("cannot commit for {group}: {error}")))?;
    context.ready().await;

    let (is_finished, end) = (&Cell::new(false), &OnceCell::<Cursor>::new());
    let publish = join_all(context.regions().iter().map(|&region| async move {
        while !is_finished.get() {
            let key = format!("{region}-{}", rand::random_range(0..4_u32));
            let is_acknowledged = writer.publish(region, key, None).await;
            if !is_acknowledged && region != excluded && context.cluster.plan.steps.is_empty() {
                writer.report(Invariant::Progress.violated(format!("a publish in {region} failed")));
            }
            sleep(Duration::from_millis(rand::random_range(1..600))).await;
        }
    }));
    let operate = async {
        let result = Box::pin(exclude_and_add_again(writer, excluded, &allowed.join(","))).await;
        is_finished.set(true);
        result
    };
    let replay = async {
        join(publish, operate).await.1?;
        let mut cursor = end_of_history.clone();
        acknowledged_events(&writer.sent()).for_each(|(_, position)| position.include_in(&mut cursor));
        let end = end.get_or_init(|| cursor);
        let regions = if is_permanent(context) { allowed } else { context.regions() };
        let replays = regions.iter().map(|&region| async move {
            let mut reading = Reading::new(format!("the final reader in {region}"));
            read_to(writer, region, &mut reading, end).await;
            (reading, None)
        });
        Ok::<_, Violation>(join_all(replays).await)
    };
    let follow = join_all(allowed.iter().map(|&region| async move {
        let mut reading = Reading::new(format!("the live reader in {region}"));
        read(writer, region, &mut reading, |reading| end.get().is_some_and(|end| reading.has_reached(end)))
            .await;
        reading
    }));
    let work = Box::pin(futures::future::try_join(replay, async { Ok(follow.await) }));
    let (replays, live) = timeout(WORKLOAD_TIMEOUT, work).await.map_err(|_| {
        Invariant::Progress
            .violated(format!("the restriction did not finish: {}", context.cluster.unfinished_output()))
    })??;
    let committed = Box::pin(Client::new(context, allowed[0]).committed_offset(&group, &partition)).await;
    if !matches!(committed, Ok(1)) {
        writer.report(
            Invariant::FinishedWorkStaysFinished.violated(format!("{group} continues at {committed:?}")),
        );
    }
    let violations = History { live, replays, deletable_before: None }.check(&writer.sent());
    Ok(writer.finish(violations))
}

fn is_permanent(context: &Context) -> bool {
    context.cluster.plan.moves[0].change == Change::RestrictTenant
}

fn find_event_on_disk(writer: &Writer<'_>, region: &str) -> Option<String> {
    let mut nodes = writer.context.cluster.nodes_in(region);
    nodes.find_map(|node| node.find_on_disk(&writer.value_prefix)).map(|path| path.display().to_string())
}

async fn exclude_and_add_again(writer: &Writer<'_>, excluded: &str, allowed: &str) -> Result<(), Violation> {
    let (context, stream) = (writer.context, &writer.stream);
    let check_erased =
        || match find_event_on_disk(writer, excluded) {
            Some(path) => Err(Invariant::RestrictionsHold
                .violated(format!("{excluded} has an event of {stream} in {path}"))),
            None => Ok(()),
        };
    sleep(Duration::from_millis(rand::random_range(1000..10_000))).await;
    Box::pin(set_regions(writer, &format!("--regions {allowed}"))).await?;
    check_erased()?;
    context.healed().await;
    context.cluster.nodes_in(excluded).for_each(|node| node.kill());
    sleep(RESYNC_TIME).await;
    check_erased()?;
    let lookup = Box::pin(writer.clients[excluded].latest(stream)).await.map(drop);
    if !lookup.as_ref().is_err_and(|error| error.allowed_regions().is_some()) {
        return Err(
            Invariant::RestrictionsHold.violated(format!("a read in {excluded} ended with {lookup:?}"))
        );
    }
    writer.count("absent from the excluded region");
    if is_permanent(context) {
        return Ok(());
    }

    Box::pin(set_regions(writer, "--all-regions")).await?;
    loop {
        match Box::pin(writer.clients[excluded].publisher(stream, PublisherOptions::default())).await {
            Ok(publisher) if writer.publish_with(&publisher, "returned".to_owned(), None).await.is_some() => {
                break;
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    writer.count("the region publishes again");
    Ok(())
}

async fn set_regions(writer: &Writer<'_>, flag: &str) -> Result<(), Violation> {
    let (context, stream, region) = (writer.context, &writer.stream, writer.context.regions()[0]);
    let StreamMove { change, crash } = &context.cluster.plan.moves[0];
    let args = match change {
        Change::RestrictTenant => format!("tenant update {} {flag} --wait --yes", context.tenant),
        _ => format!("stream update {stream} {flag} --wait --yes"),
    };
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let request = async {
        loop {
            let result = context.command(region, &args).await.map(drop);
            context.cluster.add_to_timeline(format_args!("`{args}`: {result:?}"));
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
            sleep(Duration::from_secs(3)).await;
            if context.kind() == StreamKind::Ordered {
                // A fault may have moved the home to the region that is to be excluded.
                let _ = context.command(region, &format!("stream move {stream} --to {region}")).await;
            }
        }
    };
    with_crash(&context.cluster, STEP_MESSAGE, "move:", Some(crash), Box::pin(request)).await
}
