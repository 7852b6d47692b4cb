//! The faults and operations that a stream meets once its events are only in the buckets.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join;
use tokio::time::{sleep, timeout};

use super::{CHECK_INTERVAL, CHECK_TIMEOUT, TieredStream, eventually};
use crate::node::{BUCKET_REQUEST_TIMEOUT, MASTER_KEYS, Node};
use crate::plan::tiering::{BucketFault, Scenario};
use crate::violation::Invariant::*;
use crate::violation::Violation;

/// Outlasts the local retention and two bucket requests.
const OUTAGE_TIME: Duration = Duration::from_secs(8);
/// Covers reading a manifest, writing and verifying a segment and a new manifest, and deleting the old one.
const CRASH_POINTS: u32 = 12;

impl TieredStream<'_> {
    pub(super) async fn run_scenario(&mut self, scenario: Scenario) -> Result<(), Violation> {
        match scenario {
            Scenario::HungBucket => Box::pin(self.hang_buckets()).await,
            Scenario::CrashSweep => Box::pin(self.crash_at_each_request()).await,
            Scenario::KeyRotation => Box::pin(self.rotate_keys()).await,
            Scenario::DamagedObject => Box::pin(self.damage_object()).await,
            Scenario::MovedStream => Box::pin(self.move_to_second_region()).await,
        }
    }

    /// Reads the stream during an outage, which `recover` ends.
    async fn read_through_outage(
        &self,
        region: &'static str,
        recover: impl FnOnce(),
    ) -> Result<(), Violation> {
        let outage = async {
            sleep(OUTAGE_TIME).await;
            recover();
        };
        join(self.read_in_every_way(region), outage).await.0
    }

    async fn hang_buckets(&mut self) -> Result<(), Violation> {
        let fault =
            self.context.cluster.buckets.inject(BucketFault::Hang, "", None, rand::random_range(0..4));
        for _ in 0..3 {
            let end = timeout(BUCKET_REQUEST_TIMEOUT, self.writer.mark_end()).await;
            self.end = end.map_err(|_| {
                PublishesIgnoreBuckets.violated("a publish or an end lookup waited for a hung bucket")
            })?;
            sleep(CHECK_INTERVAL).await;
        }
        self.read_through_outage(self.context.random_region(), || drop(fault)).await
    }

    /// Each attempt to upload gets one request further than the last.
    async fn crash_at_each_request(&mut self) -> Result<(), Violation> {
        let directory = self.directory_in(self.context.random_region_with_bucket());
        let fault = if rand::random_bool(0.5) { BucketFault::CrashBefore } else { BucketFault::CrashAfter };
        for skipped_requests in 0..CRASH_POINTS {
            let active = self.context.cluster.buckets.inject(fault, &directory, None, skipped_requests);
            while timeout(CHECK_INTERVAL, active.has_struck.notified()).await.is_err() {
                self.writer.publish_markers().await;
            }
        }
        sleep(OUTAGE_TIME).await;
        self.publish_cold_events(0).await;
        self.evict().await
    }

    /// Replaces the master key. Events are then readable only if the rotation has replaced the tenant's key everywhere.
    async fn rotate_keys(&self) -> Result<(), Violation> {
        let [old, new] = MASTER_KEYS;
        self.restart_with_master_keys(&[new, old]).await;
        let args = format!("tenant rotate-key {} --wait", self.context.tenant);
        self.context.cluster.command(self.context.random_region(), &args).await.require_success()?;
        self.restart_with_master_keys(&[new]).await;
        Ok(())
    }

    async fn restart_with_master_keys(&self, keys: &[char]) {
        self.context.cluster.add_to_timeline(format_args!("all nodes restart with the master keys {keys:?}"));
        for node in self.context.cluster.nodes.iter().filter(|node| !node.is_being_removed.get()) {
            node.write_master_keys(keys).expect("the disk is accessible");
            node.kill();
        }
        sleep(OUTAGE_TIME).await;
    }

    /// Another region must repair the damage. In a cluster with one region, the operator restores the object.
    async fn damage_object(&self) -> Result<(), Violation> {
        let (cluster, region) = (&self.context.cluster, self.context.random_region());
        // Superseded manifests are deleted meanwhile, so that readers need every remaining object.
        sleep(2 * OUTAGE_TIME).await;
        let paths = Vec::from_iter(self.objects_in(region));
        if paths.is_empty() {
            return Err(
                TieredEventsAreReadable.violated(format!("the bucket of {region} lacks the evicted events"))
            );
        }
        let path = &paths[rand::random_range(0..paths.len())];
        let store = |object: Vec<u8>| _ = cluster.buckets.objects.borrow_mut().insert(path.clone(), object);
        let original = cluster.buckets.objects.borrow_mut().remove(path).expect("the object is listed");
        let (mut damaged, position) = (original.clone(), rand::random_range(0..original.len()));
        damaged[position] ^= 1;
        let (damage, length) =
            [("lost", None), ("truncated", Some(position)), ("corrupted", Some(damaged.len()))]
                [rand::random_range(0..3)];
        if let Some(length) = length {
            store(damaged[..length].to_vec());
        }
        cluster.add_to_timeline(format_args!("{path} is {damage}"));
        if cluster.plan.regions == 1 {
            return self.read_through_outage(region, || store(original)).await;
        }
        self.read_in_every_way(region).await?;
        sleep(2 * OUTAGE_TIME).await;
        let others = BTreeSet::from_iter(
            cluster.nodes.iter().map(|node| node.region).filter(|other| *other != region),
        );
        let deny = |other| {
            cluster.buckets.inject(BucketFault::ExpireCredentials, &self.directory_in(other), None, 0)
        };
        let _faults = Vec::from_iter(others.into_iter().map(deny));
        let read = timeout(CHECK_TIMEOUT, Box::pin(self.read_natively(region))).await;
        read.map_err(|_| {
            GapsAreHealed
                .violated(format!("{region} still needs another region, because {path} was {damage}"))
        })?
    }

    /// The second region receives checkpoints instead of the events, and must fill that gap before the first erases them.
    async fn move_to_second_region(&mut self) -> Result<(), Violation> {
        let (context, stream) = (self.context, &self.writer.stream);
        let (first, second) = (context.regions()[0], context.regions()[1]);
        // A mirror could otherwise fetch the evicted frames from memory.
        context.cluster.nodes_in(first).for_each(Node::kill);
        sleep(OUTAGE_TIME).await;
        if rand::random_bool(0.7) {
            // A stream that is no longer tiered is filled only on request.
            let is_tiered = rand::random_bool(0.5);
            let flag = if is_tiered { "" } else { "--no-tiering" };
            context
                .command(first, &format!("stream update {stream} --regions {first},{second} {flag} --yes"))
                .await?;
            if !is_tiered {
                context.command(first, &format!("stream fill {stream} --into {second} --wait")).await?;
                self.writer.count("gap filled on request");
            }
            eventually(GapsAreHealed, || {
                self.objects_in(second).is_empty().then(|| format!("{second} has uploaded nothing"))
            })
            .await?;
        }
        context.command(first, &format!("stream update {stream} --regions {second} --yes --wait")).await?;
        if let Some(path) = self.objects_in(first).first() {
            return Err(
                DeletedDataLeavesBuckets.violated(format!("{first} has erased {stream}, but left {path}"))
            );
        }
        self.writer.clients = [(second, context.client(second))].into();
        Ok(())
    }
}
