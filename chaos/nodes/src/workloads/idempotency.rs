//! Events with idempotency keys. Short-lived publishers repeat them through any node, sometimes at once and with other
//! content. After the faults and the plan's deletion, every key is repeated in every region.

mod history;
mod publishers;

use std::cell::OnceCell;
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_sdk::types::Cursor;
use tokio::time::{Instant, sleep, timeout};

use self::history::{EXPIRY_MARGIN, Scope};
use self::publishers::Publishers;
use super::deletion;
use super::disks::rebuild_indexes_in;
use super::events::history::Reading;
use super::events::{follow_all, read_to};
use super::retention::Trims;
use super::writer::{POLL_INTERVAL, Writer};
use crate::context::Context;
use crate::plan::features::Deletion;
use crate::plan::{Action, StreamKind};
use crate::violation::{Invariant, Violation};

const PUBLISHER_COUNT: usize = 3;
/// Lets log compaction and trims reach every node.
const DELETION_DELAY: Duration = Duration::from_secs(8);
const FINAL_REPEAT_TIMEOUT: Duration = Duration::from_secs(90);

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let writer = &Writer::create_with(context, "idempotency", &deletion::stream_flags(context)).await?;
    let window = deletion::short_window(context);
    writer.may_store_twice.set(window.is_some());
    let mut trims = Trims::new(&writer.end_of(&writer.stream).await);
    context.ready().await;
    let publishers = &Publishers::new(writer, window);
    // The live readers see the copies that are deleted before the final reads.
    let mut live = [0, 1].map(|index| Reading::new(format!("live reader {index}")));
    let (end, mut replays) = (OnceCell::<Cursor>::new(), Vec::<Reading>::new());
    let publish_and_replay = async {
        wait_for_conversion(context).await;
        let publish = join_all((0..PUBLISHER_COUNT).map(|_| publishers.publish_during_faults()));
        join(publish, deletion::trim_during_faults(writer, &mut trims)).await;
        let mut cursor = writer.mark_end().await;
        publishers.history.borrow().acknowledgements().for_each(|(_, at)| at.include_in(&mut cursor));
        let end = end.get_or_init(|| cursor);
        replays =
            join_all(context.live_regions().into_iter().map(|region| replay(writer, region, end))).await;
    };
    let work = Box::pin(join(follow_all(writer, &mut live, &end), publish_and_replay));
    let mut progress = context.within_bound("publishing and reading", work).await.map(drop);
    let is_compacted = context.cluster.plan.deletion() == Some(Deletion::Compaction);
    let lost = replays.iter().find_map(|reading| {
        publishers.history.borrow().find_lost_event(reading, &writer.sent(), &trims.requested, is_compacted)
    });
    if let (true, Some(end)) = (progress.is_ok(), end.get()) {
        progress = Box::pin(repeat_after_deletion(writer, publishers, end)).await;
    }
    let scope = scope_of_keys(writer).await;
    writer.count(&format!("checked with scope {scope:?}"));
    let violations = publishers.history.borrow().check(scope, live.iter().chain(&replays));
    Ok(writer.finish(violations.into_iter().chain(lost).chain(progress.err())))
}

/// `--survive region` converts an ordered stream, which changes the scope of its keys.
async fn wait_for_conversion(context: &Context) {
    let is_converted = context.cluster.plan.survives && context.requested_kind() == StreamKind::Ordered;
    while is_converted && !context.is_surviving() && !context.is_healed() {
        sleep(POLL_INTERVAL).await;
    }
}

async fn replay(writer: &Writer<'_>, region: &str, end: &Cursor) -> Reading {
    let mut reading = Reading::new(format!("the final reader in {region}"));
    Box::pin(read_to(writer, region, &mut reading, end)).await;
    reading
}

async fn repeat_after_deletion(
    writer: &Writer<'_>,
    publishers: &Publishers<'_, '_>,
    end: &Cursor,
) -> Result<(), Violation> {
    let (context, plan) = (writer.context, &writer.context.cluster.plan);
    deletion::delete_before(writer, end).await?;
    if plan.deletion().is_some() {
        sleep(deletion::short_window(context).map_or(DELETION_DELAY, |window| window + EXPIRY_MARGIN)).await;
    }
    publishers.history.borrow_mut().has_home_since = plan.converts_to_home().then(Instant::now);
    // Other workloads expect no restarts.
    if plan.workloads.len() == 1 && !plan.has(Action::Corrupt) && !plan.has(Action::LoseRegion) {
        rebuild_indexes_in(context, context.random_region()).await?;
        writer.count("indexes rebuilt");
    }
    let repeat = async {
        let retained = replay(writer, context.random_region(), end).await;
        join_all(
            context.live_regions().into_iter().map(|region| publishers.repeat_all(region, &retained, end)),
        )
        .await;
    };
    timeout(FINAL_REPEAT_TIMEOUT, Box::pin(repeat)).await.map_err(|_| {
        Invariant::Progress.violated(format!("repeating all keys did not finish in {FINAL_REPEAT_TIMEOUT:?}"))
    })
}

async fn scope_of_keys(writer: &Writer<'_>) -> Scope {
    let context = writer.context;
    if context.cluster.plan.conversions.is_some() {
        Scope::Converted
    } else if context.kind() != StreamKind::Home {
        Scope::Region
    } else if context.is_strict()
        || (!context.cluster.plan.survives && context.forced_moves(&writer.stream).await.is_empty())
    {
        Scope::Cluster
    } else {
        Scope::EachHome
    }
}
