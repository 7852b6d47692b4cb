//! Kafka transactions that move money: each writes a debit to one stream and a credit to another.
//!
//! Tellers invent their transfers. The processor reads transfer requests, and commits its offset with each transfer.
//! An auditor reads during the faults, and every region is read in full afterwards.

mod backup;
mod history;
mod survival;
mod takeovers;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use kafka_protocol::ResponseError;
use tokio::time::{Instant, sleep, timeout};

use self::history::{Entry, History, Ledger, Outcome, Transfer};
use super::lag::{ExpectedLag, LAG_TIMEOUT, wait_for_lag};
use crate::context::Context;
use crate::kafka::{Client, Error, Member, Producer, RETRY_BACKOFF, TopicPartition};
use crate::plan::StreamKind;
use crate::violation::{Invariant, Violation};

/// More than the processor can handle during the faults.
const REQUEST_COUNT: usize = 150;
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(60);
const HOME_READ_TIMEOUT: Duration = Duration::from_secs(20);
const LISTING_RETRY_DELAY: Duration = Duration::from_secs(2);
const END_MARKER_PREFIX: &str = "end ";
const PROCESSOR: &str = "processor";
/// Batches of 1 KiB, which take about 25 s to mirror at [`LINK_LIMIT`].
const BACKLOG_BATCHES: usize = 180;
const LINK_LIMIT: &str = "8KiB";
/// Enough for a random partition to be in any shard.
const BACKLOG_PARTITIONS: i32 = 16;
/// Transfers run for this long behind the backlog, because the first fault usually stops all mirroring.
const LAG_BEFORE_FAULTS: Duration = Duration::from_secs(4);

struct Bank<'a> {
    context: &'a Context,
    debits: String,
    credits: String,
    partition_count: i32,
    input: TopicPartition,
    history: RefCell<History>,
    /// The name and region of every producer that may have an open transaction.
    producers: RefCell<BTreeSet<(&'static str, &'static str)>>,
    /// The names of the producers that have sent an InitProducerId that a broker may still execute.
    delayed_inits: RefCell<BTreeSet<&'static str>>,
}

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let partition_count: u32 = rand::random_range(1..=2);
    let bank = Bank {
        context,
        debits: context.create_stream("debits", partition_count).await?,
        credits: context.create_stream("credits", partition_count).await?,
        partition_count: partition_count.cast_signed(),
        input: TopicPartition { topic: context.create_stream("requests", 1).await?, index: 0 },
        history: RefCell::default(),
        producers: RefCell::default(),
        delayed_inits: RefCell::default(),
    };
    if context.kind() != StreamKind::Regional && !context.cluster.plan.survives_throughout() {
        let (home, group) = (context.regions()[0], context.name(PROCESSOR));
        context.command(home, &format!("group create {} {group} --scope global", bank.input.topic)).await?;
    }
    let input_end = timeout(PREPARATION_TIMEOUT, Box::pin(bank.publish_requests()))
        .await
        .map_err(|_| {
            Invariant::Progress
                .violated("the transfer requests did not reach every region of a healthy cluster")
        })?
        .map_err(|error| {
            Invariant::Progress
                .violated(format!("cannot publish transfer requests to a healthy cluster: {error}"))
        })?;
    let has_lagging_shard = context.cluster.plan.lagging_shard;
    if has_lagging_shard {
        Box::pin(bank.delay_one_shard()).await?;
    } else {
        context.ready().await;
    }
    let lag = Box::pin(async {
        if has_lagging_shard {
            sleep(LAG_BEFORE_FAULTS).await;
            context.ready().await;
            context.healed().await;
            while bank.limit_links("none").await.is_err() {
                sleep(RETRY_BACKOFF).await;
            }
        }
    });

    let survives = context.cluster.plan.survives;
    let tellers = ["teller-1", "teller-2"].into_iter().take(rand::random_range(usize::from(survives)..=2));
    let tellers = join_all(tellers.map(|name| bank.run_teller(name)));
    let processor = Box::pin(bank.run_processor(context.regions()[0], input_end));
    let audited_regions = if survives { context.live_regions() } else { vec![context.random_region()] };
    let auditors = join_all(audited_regions.into_iter().map(|region| bank.run_auditor(region)));
    let backups = Box::pin(bank.back_up_during_faults());
    let (_, region, _, (), backups) = context
        .within_bound("the transfers", futures::future::join5(tellers, processor, auditors, lag, backups))
        .await?;
    context.within_bound("resolving open transactions", bank.resolve_transactions()).await?;
    // A restarted processor repeats input if its last offset commit was lost.
    let region = context
        .within_bound("the restarted processor", Box::pin(bank.run_processor(region, input_end)))
        .await?;
    let ledgers =
        context.within_bound("reading the transfers", Box::pin(bank.read_ledgers(region, input_end))).await?;
    let mut listed = Ok(());
    if bank.is_home() {
        bank.history.borrow_mut().may_exclude_commits =
            context.cluster.plan.min_regions == 1 && !context.is_strict();
        let listing = Box::pin(bank.wait_for_excluded_commits(&ledgers[0]));
        listed = context.within_bound("listing the excluded commits", listing).await;
    }
    if context.kind() == StreamKind::Ordered {
        let takeovers =
            context.within_bound("listing the takeovers", Box::pin(bank.reported_takeovers())).await?;
        bank.history.borrow_mut().takeovers = takeovers;
    }
    let excluded = bank.history.borrow().excluded.first().cloned();
    if let Some(entries) = excluded.filter(|_| context.is_strict()) {
        bank.report(
            Invariant::FailoversAreTransparent,
            format!("the commit {entries:?} is listed as excluded"),
        );
    }
    let mut restore_violations = Vec::new();
    if let Some(backups) = backups {
        let restore = Box::pin(bank.restore_and_check(backups, &ledgers[0]));
        let result = context.within_bound("backing up and restoring the bank", restore).await;
        restore_violations = result.unwrap_or_else(|violation| vec![violation]);
    }
    let reported_lag = Box::pin(bank.check_lag(input_end)).await;
    let history = bank.history.take();
    history.excluded.iter().for_each(|_| context.count("bank: commit excluded by a forced move"));
    let mut violations = history.check(&ledgers);
    violations.extend(listed.err());
    violations.extend(reported_lag.err());
    violations.extend(restore_violations);
    Ok(violations)
}

impl<'a> Bank<'a> {
    /// Publishes all input, waits until every region has it, and returns the offset after the last request.
    async fn publish_requests(&self) -> Result<i64, Error> {
        let home = self.context.regions()[0];
        let requests: Vec<String> = (0..REQUEST_COUNT).map(|number| format!("request {number}")).collect();
        let mut producer = self.init_producer(PROCESSOR, home).await?;
        producer.begin(std::slice::from_ref(&self.input)).await?;
        for batch in requests.chunks(50) {
            producer.send(&self.input, batch).await?;
        }
        producer.commit().await?;
        let (input, mut end) = (self.reader_partition(&self.input, home), 0);
        for &region in self.context.regions() {
            let events = self.read_until(&mut Client::new(self.context, region), &input, &requests).await;
            end = events.last().map_or(0, |(offset, _)| offset + 1);
        }
        self.history.borrow_mut().requests = requests;
        Ok(end)
    }

    /// Checks that the processor has no lag, even if a topic that it does not read has events.
    async fn check_lag(&self, input_end: i64) -> Result<(), Violation> {
        let (context, stream, name) = (self.context, &self.input.topic, self.context.name(PROCESSOR));
        let regions = context.live_regions();
        let region = regions[0];
        if let Some(&other) = regions.get(1).filter(|_| context.kind() == StreamKind::Regional) {
            let values = ["unsubscribed".to_owned()];
            let session = async |mut producer: Producer<'a>| -> Result<bool, Error> {
                producer.begin(std::slice::from_ref(&self.input)).await?;
                producer.send(&self.input, &values).await?;
                producer.commit().await.map(|()| true)
            };
            let mirror = Box::pin(async {
                self.run_sessions("marker", other, false, session).await;
                let partition = self.reader_partition(&self.input, other);
                self.read_until(&mut Client::new(context, region), &partition, &values).await;
            });
            timeout(LAG_TIMEOUT, mirror).await.map_err(|_| {
                Invariant::Progress.violated(format!("an event of {other} did not reach {region}"))
            })?;
            context.count("bank: unsubscribed topic written");
        }
        // A takeover can have undone the stopped processor's last commits.
        let group = Box::pin(context.client(region).admin().get_group(stream, &name)).await;
        if group.is_ok_and(|group| group.committed.iter().any(|lane| lane.next >= input_end.cast_unsigned()))
        {
            wait_for_lag(context, region, stream, &name, ExpectedLag::Zero).await?;
            context.count("bank: lag checked");
        }
        Ok(())
    }

    /// Limits the home's links, and writes a backlog to one shard. Shards take turns on a link, so the others keep up.
    async fn delay_one_shard(&self) -> Result<(), Violation> {
        let (home, topic) = (self.context.regions()[0], self.context.name("backlog"));
        self.limit_links(LINK_LIMIT).await?;
        self.context
            .command(home, &format!("stream create {topic} --partitions {BACKLOG_PARTITIONS}"))
            .await?;
        let partition = TopicPartition { topic, index: rand::random_range(0..BACKLOG_PARTITIONS) };
        let publish = Box::pin(async {
            let mut producer = self.init_producer(PROCESSOR, home).await?;
            producer.begin(std::slice::from_ref(&partition)).await?;
            for _ in 0..BACKLOG_BATCHES {
                producer.send(&partition, &["x".repeat(1024)]).await?;
            }
            producer.commit().await
        });
        self.context.count("bank: shard delayed");
        publish.await.map_err(|error| {
            Invariant::Progress.violated(format!("cannot publish a backlog to a healthy cluster: {error}"))
        })
    }

    /// Sets the bandwidth limit of all links from the first region.
    async fn limit_links(&self, limit: &str) -> Result<(), Violation> {
        let regions = self.context.regions();
        for region in &regions[1..] {
            let args = format!("link set --limit {limit} {} {region} --yes", regions[0]);
            self.context.cluster.command(region, &args).await.require_success()?;
        }
        Ok(())
    }

    async fn init_producer(&self, name: &'static str, region: &'static str) -> Result<Producer<'a>, Error> {
        let result = Box::pin(Producer::init(Client::new(self.context, region), name)).await;
        if !matches!(result, Ok(Producer { may_be_fenced: false, .. })) {
            self.delayed_inits.borrow_mut().insert(name);
        }
        let mut producer = result?;
        producer.may_be_fenced = self.delayed_inits.borrow().contains(name);
        self.producers.borrow_mut().insert((name, region));
        Ok(producer)
    }

    /// Runs `session` with a new producer until it returns `true`, and returns the last region.
    /// With `may_move`, it changes region when its region rejects it or is unavailable. Under `--survive region`, its
    /// sessions start in random regions during the faults.
    async fn run_sessions(
        &self,
        name: &'static str,
        mut region: &'static str,
        may_move: bool,
        session: impl AsyncFn(Producer<'a>) -> Result<bool, Error>,
    ) -> &'static str {
        let (regions, mut move_count) = (self.context.regions(), 0_usize);
        loop {
            let may_start_anywhere = may_move && self.context.is_surviving() && !self.context.is_healed();
            if may_start_anywhere || self.context.cluster.is_lost(region) {
                region = self.context.random_region();
            }
            let result = match self.init_producer(name, region).await {
                Ok(producer) => Box::pin(session(producer)).await,
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(true) => return region,
                Ok(false) => continue,
                Err(error) => error,
            };
            self.context.log(format!("{name} in {region} restarts after an error: {error}"));
            self.context.count("bank: producer restarted after an error");
            let is_outside_home = matches!(error, Error::Broker(ResponseError::PolicyViolation));
            if may_move && regions.len() > 1 && (is_outside_home || error.is_retriable()) {
                let index = regions.iter().position(|other| *other == region).expect("the region exists");
                region = regions[(index + 1) % regions.len()];
                self.context.count("bank: producer changed region");
                move_count += 1;
                if is_outside_home && self.context.is_healed() && move_count.is_multiple_of(regions.len()) {
                    Box::pin(self.reunite_homes(region)).await;
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// An interrupted failover can leave the two streams with different homes, so that no region accepts a transfer.
    async fn reunite_homes(&self, region: &str) {
        let description = self.context.command(region, &format!("stream get {} --json", self.debits)).await;
        let description: serde_json::Value =
            serde_json::from_str(&description.unwrap_or_default()).unwrap_or_default();
        if let Some(home) = description["home"]["region"].as_str() {
            let result =
                self.context.command(home, &format!("stream move {} --to {home}", self.credits)).await;
            self.context.log(format!("move of {} to {home}: {result:?}", self.credits));
        }
    }

    async fn run_teller(&self, name: &'static str) {
        let region = if self.context.requested_kind() == StreamKind::Home {
            self.context.regions()[0]
        } else {
            self.context.random_region()
        };
        let session = async |mut producer: Producer<'a>| -> Result<bool, Error> {
            while !self.context.is_healed() {
                if self.transfer(&mut producer, Vec::new(), None).await? == Outcome::Abandoned {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        self.run_sessions(name, region, true, session).await;
    }

    /// Processes the input to its end, and returns the processor's last region.
    async fn run_processor(&self, region: &'static str, input_end: i64) -> &'static str {
        let session = async |mut producer: Producer<'a>| -> Result<bool, Error> {
            // A global group follows its members, so join only in a region that has accepted a transfer.
            if self.is_home() && self.transfer(&mut producer, Vec::new(), None).await? == Outcome::Abandoned {
                return Ok(false);
            }
            let client = Client::new(self.context, producer.region());
            let mut member = Member::join(client, &self.context.name(PROCESSOR), self.input.clone()).await?;
            while member.position < input_end {
                let max_requests =
                    if self.context.is_healed() { REQUEST_COUNT } else { rand::random_range(1..=3) };
                let requests = member.poll(max_requests).await?;
                match self.transfer(&mut producer, requests, Some(&member)).await? {
                    Outcome::Committed => self.context.count("bank: input offset committed"),
                    Outcome::Aborted => member.rewind().await?,
                    Outcome::Abandoned | Outcome::Unknown => return Ok(false),
                }
            }
            Ok(true)
        };
        // The members of a regional group must stay in one region.
        self.run_sessions(PROCESSOR, region, self.context.kind() != StreamKind::Regional, session).await
    }

    /// Runs one transaction, which settles `requests`, and records it in the history.
    async fn transfer(
        &self,
        producer: &mut Producer<'_>,
        requests: Vec<String>,
        member: Option<&Member<'_>>,
    ) -> Result<Outcome, Error> {
        let partitions = [&self.debits, &self.credits].map(|topic| TopicPartition {
            topic: topic.clone(),
            index: rand::random_range(0..self.partition_count),
        });
        let started_at = Instant::now();
        let begun = producer.begin(&partitions).await;
        begun.inspect_err(|error| self.check_error(producer, started_at, error))?;

        let (id, region) = (self.history.borrow().transfers.len(), producer.region());
        let amount: i32 = rand::random_range(1..100);
        let values = [-amount, amount].map(|change| format!("transfer {id}: {change:+}"));
        let entries =
            [0_usize, 1].map(|side| (self.reader_partition(&partitions[side], region), values[side].clone()));
        self.context.log(format!("transfer {id} starts in {region}: {entries:?}, for {requests:?}"));
        self.history.borrow_mut().transfers.push(Transfer {
            region,
            entries,
            requests,
            outcome: Outcome::Abandoned,
        });
        let record = |outcome: Outcome, step: &str| {
            self.history.borrow_mut().transfers[id].outcome = outcome;
            self.context.log(format!("transfer {id}: {step}"));
            self.context.count(&format!("bank: {step}"));
            outcome
        };

        let writes = Box::pin(async {
            for (partition, value) in partitions.iter().zip(values) {
                producer.send(partition, &[value]).await?;
                self.think(if rand::random_bool(0.03) { 1_000..4_000 } else { 0..100 }).await;
            }
            match member {
                Some(member) => producer.send_offset(member).await,
                None => Ok(()),
            }
        });
        let written: Result<(), Error> = writes.await;
        let written = written.inspect_err(|error| self.check_error(producer, started_at, error));
        if written.as_ref().is_err_and(Error::is_abortable) && producer.abort().await.is_ok() {
            record(Outcome::Aborted, "aborted after an error");
        }
        written?;
        self.think(if rand::random_bool(0.2) { 1_000..5_000 } else { 0..300 }).await;

        if self.context.is_surviving() && !self.context.is_healed() && rand::random_bool(0.08) {
            record(
                Box::pin(self.commit_after_replacement(producer)).await?,
                "replaced producer tried to commit",
            );
            return Ok(Outcome::Abandoned);
        }
        let outcome = if self.context.is_healed() || rand::random_bool(0.8) {
            record(Outcome::Unknown, "commit requested");
            if let Err(error) = producer.commit().await {
                self.check_error(producer, started_at, &error);
                if self.is_final_refusal(producer, &error) {
                    record(Outcome::Aborted, "commit refused");
                }
                return Err(error);
            }
            self.context.on_confirmation();
            record(Outcome::Committed, "commit confirmed")
        } else if rand::random_bool(0.6) {
            producer.abort().await?;
            record(Outcome::Aborted, "abort confirmed")
        } else {
            record(Outcome::Abandoned, "transaction abandoned")
        };
        self.think(0..1_200).await;
        Ok(outcome)
    }

    /// Waits for a random time, or until the faults end.
    async fn think(&self, milliseconds: Range<u64>) {
        timeout(Duration::from_millis(rand::random_range(milliseconds)), self.context.healed()).await.ok();
    }

    /// Follows the partitions of recent transfers in one region, while their transactions may still be open.
    async fn run_auditor(&self, region: &'static str) {
        let mut client = Client::new(self.context, region);
        let mut positions = BTreeMap::<TopicPartition, i64>::new();
        while !self.context.is_healed() {
            let side: usize = rand::random_range(0..2);
            let partition =
                self.history.borrow().transfers.last().map(|transfer| transfer.entries[side].0.clone());
            if let Some(partition) = partition {
                let position = positions.entry(partition.clone()).or_default();
                let result = client.fetch(&partition, position).await;
                if matches!(result, Err(Error::Broker(ResponseError::OffsetOutOfRange))) {
                    if self.context.is_strict() {
                        let detail =
                            format!("offset {position} of {partition:?} is out of range in {region}");
                        self.report(Invariant::FailoversAreTransparent, detail);
                    }
                    *position = 0;
                }
                let events = result.unwrap_or_default();
                self.record_offsets(&partition, &events);
                for (offset, value) in events {
                    self.context.log(format!("the auditor in {region} read {value:?} at offset {offset}"));
                    self.context.count("bank: entry read during the faults");
                    self.history.borrow_mut().audited.insert((partition.clone(), value));
                }
            }
            self.think(500..1_500).await;
        }
    }

    async fn resolve_transactions(&self) {
        let producers = self.producers.take().into_iter();
        join_all(producers.map(|(name, region)| self.run_sessions(name, region, false, async |_| Ok(true))))
            .await;
    }

    /// Lists the excluded commits until they explain what `ledger` lacks. They appear with the old home's late events.
    async fn wait_for_excluded_commits(&self, ledger: &Ledger) {
        let flag = if self.context.is_strict() { "--allow-incomplete" } else { "" };
        let command = format!("transaction excluded {} --events {flag}", self.debits);
        loop {
            let result = self.context.command(self.context.random_region(), &command).await;
            self.context.log(format!("{command}: {result:?}"));
            if let Ok(output) = result {
                let commits = output.lines().map(|line| self.parse_excluded_commit(line));
                let is_transfer = |entries: &Vec<Entry>| {
                    !entries.iter().any(|(_, value)| value.starts_with(END_MARKER_PREFIX))
                };
                let mut history = self.history.borrow_mut();
                history.excluded = commits.filter(is_transfer).collect();
                if !history.may_exclude_commits
                    || !history.transfers.iter().any(|transfer| history.is_lost(transfer, ledger))
                {
                    return;
                }
            }
            sleep(LISTING_RETRY_DELAY).await;
        }
    }

    fn parse_excluded_commit(&self, line: &str) -> Vec<Entry> {
        let commit: serde_json::Value = serde_json::from_str(line).expect("the command prints JSON lines");
        let mut entries = Vec::new();
        for topic in [&self.debits, &self.credits] {
            for event in commit["events"][topic.as_str()].as_array().into_iter().flatten() {
                let index = event["partition"].as_i64().unwrap_or(-1) as i32;
                let value = event["value"].as_str().unwrap_or_default().to_owned();
                entries.push((TopicPartition { topic: topic.clone(), index }, value));
            }
        }
        entries
    }

    /// Writes an end marker behind all transfers, and reads every region up to the markers.
    async fn read_ledgers(&self, mut home: &'static str, input_end: i64) -> Vec<Ledger> {
        if !self.is_home() {
            let origins: BTreeSet<&'static str> =
                self.history.borrow().transfers.iter().map(|transfer| transfer.region).collect();
            let markers: Vec<_> =
                origins.into_iter().map(|origin| (origin, format!("{END_MARKER_PREFIX}{origin}"))).collect();
            join_all(markers.iter().map(|(origin, marker)| self.write_marker(origin, marker))).await;
            return self.read_regions(&markers).await;
        }
        // Just after the faults, a region may not know of a forced move yet. It can then accept a marker that is cut off,
        // and serve events past the cut. So the result comes from a second read, after every region has shown the marker.
        let mut attempt = 0;
        loop {
            attempt += 1;
            let marker = format!("{END_MARKER_PREFIX}{attempt}");
            let markers = [(self.write_marker(home, &marker).await, marker)];
            if markers[0].0 == home && timeout(HOME_READ_TIMEOUT, self.read_regions(&markers)).await.is_ok() {
                return self.read_regions(&markers).await;
            }
            self.context.count("bank: end marker written again");
            // The processor finished in a replaced home, so the move has excluded its last commits.
            home = Box::pin(self.run_processor(markers[0].0, input_end)).await;
        }
    }

    async fn write_marker(&self, region: &'static str, marker: &str) -> &'static str {
        let session = async |mut producer: Producer<'a>| -> Result<bool, Error> {
            let partitions = self.partitions();
            producer.begin(&partitions).await?;
            for partition in &partitions {
                producer.send(partition, &[marker.to_owned()]).await?;
            }
            producer.commit().await.map(|()| true)
        };
        self.run_sessions("marker", region, self.is_home(), session).await
    }

    /// Each marker is paired with the region in which it was written.
    async fn read_regions(&self, markers: &[(&'static str, String)]) -> Vec<Ledger> {
        let mut expected = BTreeMap::<TopicPartition, Vec<String>>::new();
        for partition in self.partitions() {
            for (origin, marker) in markers {
                expected.entry(self.reader_partition(&partition, origin)).or_default().push(marker.clone());
            }
        }
        let expected = &expected;
        let reads = self.context.live_regions().into_iter().map(|region| async move {
            let (mut client, mut entries) = (Client::new(self.context, region), Vec::new());
            for (partition, markers) in expected {
                let mut events = self.read_until(&mut client, partition, markers).await;
                self.context.log(format!("{region} has in {partition:?}: {events:?}"));
                events.retain(|(_, value)| !value.starts_with(END_MARKER_PREFIX));
                self.record_offsets(partition, &events);
                entries
                    .extend(events.into_iter().map(|(offset, value)| (offset, (partition.clone(), value))));
            }
            Ledger { region, entries }
        });
        join_all(reads).await
    }

    /// Reads a partition from its start until all `values` have appeared.
    async fn read_until(
        &self,
        client: &mut Client<'_>,
        partition: &TopicPartition,
        values: &[String],
    ) -> Vec<(i64, String)> {
        let (mut events, mut position) = (Vec::<(i64, String)>::new(), 0);
        while !values.iter().all(|expected| events.iter().any(|(_, value)| value == expected)) {
            let start = position;
            events.extend(client.fetch(partition, &mut position).await.unwrap_or_default());
            if position == start {
                self.context.log(format!("a reader of {partition:?} is waiting at offset {position}"));
                sleep(RETRY_BACKOFF).await;
            }
        }
        events
    }

    fn partitions(&self) -> Vec<TopicPartition> {
        let topics = [&self.debits, &self.credits].into_iter();
        topics
            .flat_map(|topic| {
                (0..self.partition_count).map(move |index| TopicPartition { topic: topic.clone(), index })
            })
            .collect()
    }

    /// The partition in which readers of any region find what was written to `partition` in `origin`.
    fn reader_partition(&self, partition: &TopicPartition, origin: &str) -> TopicPartition {
        match self.context.kind() {
            StreamKind::Regional => {
                TopicPartition { topic: format!("{origin}.{}", partition.topic), index: partition.index }
            }
            StreamKind::Home | StreamKind::Ordered => partition.clone(),
        }
    }

    fn is_home(&self) -> bool {
        self.context.kind() == StreamKind::Home
    }
}
