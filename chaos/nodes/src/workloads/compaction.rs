//! A compacted stream with short lags, so that many passes and purges meet the faults. Afterwards, every region must
//! converge on the latest values, keep them across an index rebuild, and erase all others.

mod crashes;
mod history;
mod readers;
mod writers;

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use futures::future::{join_all, join4};
use meridian_sdk::types::Cursor;
use meridian_sdk::{Codec, PublisherOptions};
use meridian_sim_hosts::control::Exit;
use tokio::time::{Instant, sleep, timeout};

use self::history::{History, Outcome, PRODUCER};
use self::readers::Scan;
use super::disks::rebuild_indexes_in;
use super::writer::POLL_INTERVAL;
use crate::context::Context;
use crate::node::{Node, SPARE_REGION};
use crate::plan::{Action, StreamKind};
use crate::violation::Invariant::{self, *};
use crate::violation::Violation;

/// Identifies an event, even a tombstone.
const NUMBER_HEADER: &str = "number";
const DELETE_RETENTION: Duration = Duration::from_secs(2);
/// Writes start this long before the faults, because most faults pause log compaction.
const WARM_UP_TIME: Duration = Duration::from_secs(6);
/// The time in which each of the final checks must pass.
const CHECK_TIMEOUT: Duration = Duration::from_secs(90);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

struct Table<'a> {
    context: &'a Context,
    stream: String,
    initial_partitions: u32,
    /// A random text that starts all of this stream's values, and occurs nowhere else.
    value_prefix: String,
    history: RefCell<History>,
    violations: RefCell<BTreeMap<Invariant, Violation>>,
}

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let initial_partitions: u32 = rand::random_range(1..=2);
    let flags = format!(
        "--cleanup-policy compact --max-compaction-lag 1s --delete-retention {}s",
        DELETE_RETENTION.as_secs()
    );
    let table = &Table {
        context,
        stream: context.create_stream_with("table", initial_partitions, &flags).await?,
        initial_partitions,
        value_prefix: format!("{:08x}:", rand::random::<u32>()),
        history: RefCell::default(),
        violations: RefCell::default(),
    };
    context.allow_growth(&table.stream);
    let mut publishers = Vec::new();
    for (&region, codec) in context.regions().iter().zip([Codec::None, Codec::Lz4].into_iter().cycle()) {
        let (client, options) =
            (context.client(region), PublisherOptions { codec, ..PublisherOptions::default() });
        publishers.push((
            region,
            Box::pin(client.publisher(&table.stream, options)).await.map_err(request_failed)?,
        ));
    }
    let clients = Box::pin(join4(
        join_all(publishers.iter().map(|(region, publisher)| {
            context.run_until_lost(region, table.publish_during_faults(region, publisher))
        })),
        table.transact_during_faults(),
        table.fetch_during_faults(),
        table.scan_during_faults(),
    ));
    let warm_up = async {
        sleep(WARM_UP_TIME).await;
        context.ready().await;
    };
    let result = match tokio::join!(context.within_bound("writing and reading", clients), warm_up).0 {
        Ok((.., resumed)) => Box::pin(table.check_after_faults(resumed)).await,
        Err(violation) => Err(violation),
    };
    table.report("after the faults", result);
    Ok(table.violations.take().into_values().collect())
}

fn request_failed(error: impl Display) -> Violation {
    Progress.violated(format!("a request to a healthy cluster failed: {error}"))
}

impl Table<'_> {
    /// Returns the history, with the allowances for the faults so far.
    fn history(&self) -> RefMut<'_, History> {
        let (context, mut history) = (self.context, self.history.borrow_mut());
        history.may_have_late_events =
            context.kind() == StreamKind::Home && context.may_have_forced_failover();
        history.may_exclude_commits = history.may_have_late_events && context.cluster.plan.min_regions == 1;
        history
    }

    fn value(&self, number: usize) -> String {
        format!("{}{number};", self.value_prefix)
    }

    /// Waits for a random time, or until the faults end.
    async fn think(&self, max_ms: u64) {
        let _ = timeout(Duration::from_millis(rand::random_range(1..max_ms)), self.context.healed()).await;
    }

    fn trace(&self, what: &str, detail: impl Display) {
        self.context.count(&format!("compaction: {what}"));
        self.context.log(format_args!("{what}: {detail}"));
    }

    /// Keeps the first violation of each invariant.
    fn report(&self, subject: &str, result: Result<(), Violation>) {
        if let Err(Violation { invariant, detail }) = result {
            let violation = invariant.violated(format!("{subject}: {detail}"));
            self.context.log(&violation);
            self.violations.borrow_mut().entry(invariant).or_insert(violation);
        }
    }

    /// Repeats `check` until it passes, or returns its last violation.
    async fn eventually<T>(
        &self,
        mut check: impl AsyncFnMut() -> Result<T, Violation>,
    ) -> Result<T, Violation> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        loop {
            match Box::pin(check()).await {
                Err(violation) if Instant::now() < deadline => {
                    self.context.log(format_args!("not yet: {violation}"))
                }
                result => return result,
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check_after_faults(&self, mut resumed: Scan) -> Result<(), Violation> {
        let (context, cluster) = (self.context, &self.context.cluster);
        if cluster.plan.storage.overwrites_deleted {
            self.nodes().for_each(Node::watch_volume_files);
        }
        self.eventually(async || {
            let end = self.end().await?;
            self.scan(context.random_region(), &mut resumed, Some(&end), CHECK_INTERVAL).await
        })
        .await?;
        // Other workloads add and remove regions, and expect no restarts.
        while cluster.finished_workloads.get() + 1 < cluster.plan.workloads.len() {
            sleep(POLL_INTERVAL).await;
        }
        let Some(mut survivors) = self.eventually(async || self.read_survivors().await).await? else {
            context.count("compaction: paused by a node that stays down");
            return Ok(());
        };
        self.trace("regions converged", format_args!("{survivors:?}"));
        if !cluster.plan.has(Action::Corrupt) {
            if cluster.plan.tiering.as_ref().is_some_and(|options| options.crashes_compaction) {
                Box::pin(self.crash_at_each_step()).await?;
                survivors = self.eventually(async || self.read_survivors().await).await?.unwrap_or_default();
            }
            rebuild_indexes_in(context, context.random_region()).await?;
            let rebuilt = self.eventually(async || self.read_survivors().await).await?.unwrap_or_default();
            require_same(&survivors, &rebuilt, "before and after an index rebuild")?;
            context.count("compaction: indexes rebuilt");
        }
        let args = format!("verify {} --wait 30s --tenant {}", self.stream, context.tenant);
        let output = cluster.command(context.random_region(), &args).await;
        if output.exit != Exit::Code(0) {
            return Err(RegionsKeepTheSameSurvivors.violated(output.describe(&args)));
        }
        self.eventually(async || self.check_files(&survivors)).await
    }

    /// The nodes that are neither lost nor removed.
    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.context.cluster.nodes.iter().filter(|node| node.holds.get() == 0 && !node.is_being_removed.get())
    }

    /// Returns a cursor that follows all events, including late ones that have yet to be appended.
    async fn end(&self) -> Result<Cursor, Violation> {
        let mut ends = Vec::new();
        for region in self.context.live_regions() {
            let client = self.context.client(region);
            ends.push(Box::pin(client.latest(&self.stream)).await.map_err(request_failed)?.cursor);
        }
        let mut end = ends.pop().expect("there is a region");
        for (lane, offset) in ends.iter().flat_map(Cursor::lanes) {
            end.advance(lane.origin, lane.partition, offset);
        }
        let history = self.history();
        let acknowledged = history.writes.iter().filter(|write| write.outcome == Outcome::Acknowledged);
        acknowledged.filter_map(|write| write.position).for_each(|position| position.include_in(&mut end));
        Ok(end)
    }

    /// Checks every region's table. Returns the events that all readers receive once log compaction has finished, or
    /// `None` if it must wait for a node.
    async fn read_survivors(&self) -> Result<Option<BTreeSet<usize>>, Violation> {
        let (context, end) = (self.context, self.end().await?);
        let is_paused = context.cluster.lost_region.initialized()
            || self.nodes().any(Node::has_stopped_because_of_damage);
        let partition_count = end.lanes().map(|(lane, _)| lane.partition.0 + 1).max().unwrap_or(0);
        let added_region = self.nodes().map(|node| node.region).find(|region| *region == SPARE_REGION);
        let mut readings = Vec::new();
        for region in context.live_regions().into_iter().chain(added_region) {
            let mut scan = Scan::default();
            self.scan(region, &mut scan, Some(&end), DELETE_RETENTION).await?;
            self.report(
                &format!("the final table in {region}"),
                self.history().check_table(&scan.numbers, None),
            );
            let partitions = self.fetch_all(region, partition_count).await?;
            readings.push((region, BTreeSet::from_iter(scan.numbers), partitions));
        }
        if is_paused {
            return Ok(None);
        }
        let (first_region, survivors, _) = &readings[0];
        for (region, native, partitions) in &readings {
            self.history().check_compacted(partitions)?;
            require_same(survivors, native, &format!("in {first_region} and {region}"))?;
            let kafka = BTreeSet::from_iter(partitions.concat());
            require_same(native, &kafka, &format!("of native and Kafka readers in {region}"))?;
            if context.cluster.plan.has_filters() {
                let mut scan = Scan::of_even_numbers();
                self.scan(region, &mut scan, Some(&end), DELETE_RETENTION).await?;
                let even = native.iter().copied().filter(|number| number.is_multiple_of(2)).collect();
                require_same(
                    &even,
                    &BTreeSet::from_iter(scan.numbers),
                    &format!("that match and that a filter delivers in {region}"),
                )
                .map_err(|violation| FiltersAreExact.violated(violation.detail))?;
                context.count("compaction: filtered reader checked");
            }
        }
        if added_region.is_some() {
            context.count("compaction: added region checked");
        }
        Ok(Some(survivors.clone()))
    }

    /// Searches the nodes' files for values that no reader receives. An excluded commit must stay recoverable.
    fn check_files(&self, survivors: &BTreeSet<usize>) -> Result<(), Violation> {
        let history = self.history();
        let may_stay = |number: usize| {
            survivors.contains(&number)
                || (history.may_have_late_events && history.writes[number].writer == PRODUCER)
        };
        let mut has_found_value = false;
        for node in self.nodes() {
            let mut removed = None;
            let path = node.find_block(|block| {
                let values = block.split(self.value_prefix.as_str()).skip(1);
                let numbers = values.filter_map(|rest| rest.split_once(';')?.0.parse::<usize>().ok());
                removed = numbers.inspect(|_| has_found_value = true).find(|&number| !may_stay(number));
                removed.is_some()
            });
            if let Some((path, number)) = path.zip(removed) {
                let detail = format!("the value of event {number} is still in {}", path.display());
                return Err(RemovedValuesAreErased.violated(detail));
            }
        }
        if self.nodes().any(Node::has_freed_blocks) {
            self.context.count("compaction: free blocks searched");
        }
        if has_found_value {
            self.context.count("compaction: only surviving values found on disk");
        }
        Ok(())
    }
}

fn require_same(first: &BTreeSet<usize>, second: &BTreeSet<usize>, which: &str) -> Result<(), Violation> {
    if first == second {
        return Ok(());
    }
    let detail = format!("the events {which} differ: {:?} against {:?}", first - second, second - first);
    Err(RegionsKeepTheSameSurvivors.violated(detail))
}
