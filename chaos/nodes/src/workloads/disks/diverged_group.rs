//! A global group whose commit the mirrors erase before their origin is rolled back to it. The repair must bring it back.

use meridian_sdk::Event;
use meridian_sdk::types::Partition;
use tokio::time::sleep;

use super::{ERASURE_TIME, SETTLING_TIME, publish};
use crate::context::Context;
use crate::kafka::{Client, TopicPartition};
use crate::violation::Invariant::*;
use crate::violation::Violation;

pub const FIRST_DIVERGED_GROUP_SEED: u64 = 2_162_000;
const NAME: &str = "diverged";
/// Enough for every shard to have one.
const PARTITIONS: u32 = 32;
const KEPT_OFFSET: i64 = 1;

pub struct DivergedGroup<'a> {
    context: &'a Context,
    partition: TopicPartition,
}

impl<'a> DivergedGroup<'a> {
    pub async fn create(context: &'a Context) -> Result<Self, Violation> {
        let origin = context.regions()[0];
        context.command(origin, &format!("stream create {NAME} --partitions {PARTITIONS}")).await?;
        context.command(origin, &format!("group create {NAME} {NAME} --scope global")).await?;
        let group =
            Self { context, partition: TopicPartition { topic: format!("{origin}.{NAME}"), index: 0 } };
        group.commit(KEPT_OFFSET).await?;
        sleep(ERASURE_TIME).await;
        // Without later events, the commit's checkpoint would span the divergence, and the mirrors would fetch it again.
        let events = (0..PARTITIONS).map(|partition| Event::new("kept").to_partition(Partition(partition)));
        publish(context.client(origin), NAME, events).await?;
        // A purge after the rollback would also bring the commit back.
        context.cluster.nodes[0].stop_erasing_quickly().expect("the configuration is rewritten");
        Ok(group)
    }

    /// Waits until all regions have erased the earlier commit.
    pub async fn replace_commit(&self) -> Result<(), Violation> {
        self.commit(KEPT_OFFSET + 1).await?;
        sleep(ERASURE_TIME).await;
        Ok(())
    }

    /// Stops the origin, so that the other regions can answer only from their mirrors.
    pub async fn check_mirrors(&self) -> Result<(), Violation> {
        let (context, origin) = (self.context, &self.context.cluster.nodes[0]);
        sleep(SETTLING_TIME).await;
        origin.holds.update(|holds| holds + 1);
        origin.kill();
        for &region in &context.regions()[1..] {
            let offset = Client::new(context, region).committed_offset(NAME, &self.partition).await;
            if offset.as_ref().ok() != Some(&KEPT_OFFSET) {
                let detail =
                    format!("{region} has offset {offset:?} for a group that committed {KEPT_OFFSET}");
                return Err(MirrorsAreRepaired.violated(detail));
            }
        }
        origin.holds.update(|holds| holds - 1);
        sleep(2 * SETTLING_TIME).await;
        context.count("mirrors: erased commit restored");
        Ok(())
    }

    async fn commit(&self, offset: i64) -> Result<(), Violation> {
        let mut client = Client::new(self.context, self.context.regions()[0]);
        let result = client.commit_offset(NAME, &self.partition, offset).await;
        result.map_err(|error| Progress.violated(format!("cannot commit for group {NAME}: {error}")))
    }
}
