//! Starts Kafka consumers in a region that has not mirrored their global group. They must not skip its backlog.

use std::time::Duration;

use kafka_protocol::ResponseError::GroupIdNotFound;
use meridian_sdk::Event;
use meridian_sim_hosts::control::{Fault, Impairment, inject};
use tokio::time::{Instant, sleep, sleep_until};

use super::{SETTLING_TIME, operate, publish};
use crate::context::Context;
use crate::kafka::{Client, Error, Member, RETRY_BACKOFF, TopicPartition};
use crate::violation::Invariant::*;
use crate::violation::Violation;

const STREAM: &str = "unmirrored";
/// The offset that each global group has committed.
const PROCESSED: i64 = 2;
/// The offset at which a new consumer with `auto.offset.reset=latest` starts.
const END: i64 = 6;
const ISOLATION_TIME: Duration = Duration::from_secs(50);
/// The time in which a reconnected region must have given up its own group.
const REPLACEMENT_TIME: Duration = Duration::from_secs(30);

struct Scenario<'a> {
    context: &'a Context,
    /// The region that creates the global groups.
    active: &'static str,
    /// The region that has not mirrored them.
    unaware: &'static str,
    partition: TopicPartition,
}

pub async fn run(context: &Context) -> Result<(), Violation> {
    // Ties between regions depend on their order.
    let first = usize::from(rand::random::<bool>());
    let (active, unaware) = (context.regions()[first], context.regions()[1 - first]);
    let partition = TopicPartition { topic: format!("{active}.{STREAM}"), index: 0 };
    let scenario = Scenario { context, active, unaware, partition };
    context.command(active, &format!("stream create {STREAM} --partitions 1")).await?;
    publish(context.client(active), STREAM, (0..END).map(|number| Event::new(number.to_string()))).await?;
    Box::pin(scenario.behind_a_paused_link()).await?;
    Box::pin(scenario.in_an_isolated_region()).await?;
    Box::pin(scenario.after_an_overwritten_deletion()).await?;
    Box::pin(scenario.with_changes_in_all_regions()).await?;
    Box::pin(scenario.with_an_interrupted_rewind()).await?;
    Box::pin(scenario.with_an_interrupted_deletion()).await
}

fn failed(error: Error) -> Violation {
    Progress.violated(format!("a Kafka request for a group of {STREAM} failed: {error}"))
}

fn check_resumes_at(group: &str, offset: i64, expected: i64) -> Result<(), Violation> {
    if offset == expected {
        return Ok(());
    }
    Err(LossesAreReported.violated(format!("group {group} resumes at offset {offset}, not at {expected}")))
}

impl Scenario<'_> {
    fn kafka(&self, region: &'static str) -> Client<'_> {
        Client::new(self.context, region)
    }

    async fn create_global(&self, region: &'static str, group: &str, offset: i64) -> Result<(), Violation> {
        self.context.command(region, &format!("group create {STREAM} {group} --scope global")).await?;
        self.commit(region, group, offset).await
    }

    async fn commit(&self, region: &'static str, group: &str, offset: i64) -> Result<(), Violation> {
        self.kafka(region).commit_offset(group, &self.partition, offset).await.map_err(failed)
    }

    /// Returns whether the region reports that the group is gone, rather than asking for a retry.
    async fn delete(&self, region: &'static str, group: &str) -> Result<bool, Violation> {
        match self.kafka(region).delete_group(group).await {
            Ok(()) | Err(Error::Broker(GroupIdNotFound)) => Ok(true),
            Err(error) if error.is_retriable() => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    /// Looks only at the region's own copy.
    async fn is_listed(&self, region: &str, group: &str) -> Result<bool, Violation> {
        let groups = self.context.client(region).admin().list_groups(Some(STREAM)).await;
        let groups = groups.map_err(|error| Progress.violated(format!("cannot list groups: {error}")))?;
        Ok(groups.iter().any(|listed| listed.group == group))
    }

    async fn check_offset(&self, group: &str, expected: i64) -> Result<(), Violation> {
        let offset = self.kafka(self.unaware).committed_offset(group, &self.partition).await;
        check_resumes_at(group, offset.map_err(failed)?, expected)
    }

    /// Joins in the unaware region, as soon as the group is active there.
    async fn join(&self, group: &str) -> Member<'_> {
        loop {
            match Member::join(self.kafka(self.unaware), group, self.partition.clone()).await {
                Ok(member) => return member,
                Err(_) => sleep(RETRY_BACKOFF).await,
            }
        }
    }

    async fn set_links(&self, verb: &str) -> Result<(), Violation> {
        for from in self.context.regions().iter().filter(|region| **region != self.unaware) {
            operate(self.context, Progress, &format!("link {verb} {from} {}", self.unaware)).await?;
        }
        sleep(SETTLING_TIME).await;
        Ok(())
    }

    /// The region can ask the others, so it must not start a group of its own.
    async fn behind_a_paused_link(&self) -> Result<(), Violation> {
        self.set_links("pause").await?;
        self.create_global(self.active, "paused", PROCESSED).await?;
        self.check_offset("paused", PROCESSED).await?;
        let (member, resumed) = tokio::join!(self.join("paused"), async {
            sleep(SETTLING_TIME).await;
            self.set_links("resume").await
        });
        resumed?;
        self.context.count("unmirrored groups: found in another region");
        check_resumes_at("paused", member.position, PROCESSED)
    }

    /// Isolates the unaware region, and returns when that ends.
    fn isolate(&self) -> Instant {
        let cluster = &self.context.cluster;
        let inside = cluster.hosts(|node| node.region == self.unaware);
        let outside = cluster.hosts(|node| node.region != self.unaware);
        cluster.add_to_timeline(format_args!("{} is isolated", self.unaware));
        for (from, to) in [(&inside, &outside), (&outside, &inside)] {
            let impairment = Impairment { from: from[..].into(), to: to[..].into(), added_latency: None };
            inject(Fault::Network(impairment, ISOLATION_TIME));
        }
        Instant::now() + ISOLATION_TIME
    }

    /// The region starts groups of its own, and must give them up for the older global ones.
    async fn in_an_isolated_region(&self) -> Result<(), Violation> {
        let (context, cluster) = (self.context, &self.context.cluster);
        let healed_at = self.isolate();
        for group in ["regional", "global", "deleted"] {
            self.create_global(self.active, group, PROCESSED).await?;
        }
        context.command(self.active, &format!("group delete {STREAM} deleted --yes")).await?;
        self.create_global(self.unaware, "global", END).await?;
        self.commit(self.unaware, "regional", END).await?;
        self.commit(self.unaware, "deleted", END).await?;
        let mut member = self.join("regional").await;
        assert!(Instant::now() < healed_at, "the groups are created during the isolation");

        while member.position == END && Instant::now() < healed_at + REPLACEMENT_TIME {
            if member.poll(1).await.is_err() {
                member = self.join("regional").await;
            }
            sleep(RETRY_BACKOFF).await;
        }
        check_resumes_at("regional", member.position, PROCESSED)?;
        sleep_until(healed_at + REPLACEMENT_TIME).await;
        for is_restarted in [false, true] {
            if is_restarted {
                cluster.nodes_in(self.unaware).for_each(|node| node.kill());
                sleep(2 * SETTLING_TIME).await;
            }
            self.check_offset("global", PROCESSED).await?;
            self.check_offset("deleted", END).await?;
        }

        // The replaced group must not return when the global one is deleted.
        context.command(self.active, &format!("group delete {STREAM} global --yes")).await?;
        sleep(SETTLING_TIME).await;
        context.count("unmirrored groups: replaced after an isolation");
        self.check_offset("global", -1).await
    }

    /// One region takes a group over, deletes it, and reuses its name before the other has read the tombstone.
    async fn after_an_overwritten_deletion(&self) -> Result<(), Violation> {
        self.create_global(self.unaware, "reused", END).await?;
        let delete = format!("group delete {STREAM} reused --yes");
        while self.context.command(self.active, &delete).await.is_err() {
            sleep(SETTLING_TIME).await;
        }
        self.commit(self.active, "reused", END).await?;
        sleep(SETTLING_TIME).await;
        self.check_offset("reused", -1).await?;
        self.commit(self.unaware, "reused", PROCESSED).await?;
        self.context.count("unmirrored groups: name reused after a deletion");
        self.check_offset("reused", PROCESSED).await
    }

    /// A confirmed rewind must survive a failover, and an isolated region must not start a group of its own.
    async fn with_changes_in_all_regions(&self) -> Result<(), Violation> {
        let context = self.context;
        let update = format!("stream update {STREAM} --label meridian.group-changes=all-regions");
        context.command(self.active, &update).await?;
        self.create_global(self.active, "rewound", END).await?;
        sleep(SETTLING_TIME).await;
        self.set_links("pause").await?;
        let rewind = || self.commit(self.active, "rewound", PROCESSED);
        if rewind().await.is_err() {
            self.set_links("resume").await?;
            rewind().await?;
            self.set_links("pause").await?;
        }
        self.create_global(self.active, "hidden", PROCESSED).await?;

        let healed_at = self.isolate();
        check_resumes_at("rewound", self.join("rewound").await.position, PROCESSED)?;
        assert!(Instant::now() < healed_at, "the group fails over during the isolation");
        // A consumer that uses `assign` reads its offset only once.
        if let Ok(offset) = self.kafka(self.unaware).committed_offset("hidden", &self.partition).await {
            check_resumes_at("hidden", offset, PROCESSED)?;
        }
        if self.delete(self.unaware, "hidden").await? {
            return Err(LossesAreReported.violated("an isolated region reports an unmirrored group as gone"));
        }
        sleep_until(healed_at + REPLACEMENT_TIME).await;
        self.set_links("resume").await?;
        context.count("unmirrored groups: changed in all regions");
        self.check_offset("hidden", PROCESSED).await
    }

    /// The regions are separated just after a rewind has taken effect. No coordinator may confirm its repetition.
    async fn with_an_interrupted_rewind(&self) -> Result<(), Violation> {
        let group = "interrupted";
        self.create_global(self.active, group, END).await?;
        let (result, healed_at) = tokio::join!(self.commit(self.active, group, PROCESSED), async {
            let mut client = self.kafka(self.active);
            while client.committed_offset(group, &self.partition).await.ok() != Some(PROCESSED) {}
            self.isolate()
        });
        if result.is_err() {
            self.context.cluster.nodes_in(self.active).for_each(|node| node.kill());
            sleep(2 * SETTLING_TIME).await;
            // A reset to a time resolves to a later offset when it is repeated.
            if self.commit(self.active, group, PROCESSED + 1).await.is_ok() && Instant::now() < healed_at {
                return Err(LossesAreReported.violated("a rewind is confirmed while a region is isolated"));
            }
            self.context.count("unmirrored groups: rewind interrupted");
        }
        sleep_until(healed_at + REPLACEMENT_TIME).await;
        self.commit(self.active, group, PROCESSED + 1).await
    }

    /// The regions are separated just after a deletion has taken effect. Its retry must not report that the group is gone.
    async fn with_an_interrupted_deletion(&self) -> Result<(), Violation> {
        let group = "half-deleted";
        self.create_global(self.active, group, END).await?;
        let (is_gone, healed_at) = tokio::try_join!(self.delete(self.active, group), async {
            while self.is_listed(self.active, group).await? {}
            Ok(self.isolate())
        })?;
        if !is_gone {
            self.context.count("unmirrored groups: deletion interrupted");
            sleep_until(healed_at + REPLACEMENT_TIME).await;
            if !self.delete(self.active, group).await? {
                return Err(
                    Progress.violated("a deletion stays unconfirmed after the regions have reconnected")
                );
            }
        }
        if self.is_listed(self.unaware, group).await? {
            return Err(LossesAreReported.violated("a group that was reported as gone can still fail over"));
        }
        sleep_until(healed_at + REPLACEMENT_TIME).await;
        self.check_offset(group, -1).await
    }
}
