//! Crashes the node that compacts a bucket, at each request that changes the bucket.

use std::time::Duration;

use meridian_sdk::PublisherOptions;
use tokio::time::{sleep, timeout};

use super::{Table, request_failed};
use crate::buckets::stream_directory;
use crate::plan::tiering::BucketFault::{self, CrashAfter, CrashBefore};
use crate::plan::tiering::Operation::{self, Delete, Put};
use crate::violation::{Invariant, Violation};

/// A pass writes a segment, a page and a root, commits them, and deletes the replaced objects. The number counts the
/// matching requests that succeed first.
const CRASH_POINTS: [(BucketFault, Operation, u32); 6] = [
    (CrashBefore, Put, 0),
    (CrashAfter, Put, 0),
    (CrashAfter, Put, 1),
    (CrashAfter, Put, 2),
    (CrashBefore, Delete, 0),
    (CrashAfter, Delete, 0),
];
/// Enough to repeat a key.
const BATCHES_PER_PASS: usize = 8;
/// Covers a restart or an upload.
const SETTLING_TIME: Duration = Duration::from_secs(6);
const PASS_TIMEOUT: Duration = Duration::from_secs(60);

impl Table<'_> {
    pub(super) async fn crash_at_each_step(&self) -> Result<(), Violation> {
        let (context, region) = (self.context, self.context.random_region_with_bucket());
        let directory = format!("{region}/{}", stream_directory(self.end().await?.stream));
        let client = context.client(region);
        let publisher = Box::pin(client.publisher(&self.stream, PublisherOptions::default()))
            .await
            .map_err(request_failed)?;
        let [pause, resume] = ["off", "on"]
            .map(|state| format!("stream update {} --log-compaction {state} --yes", self.stream));
        for (fault, operation, skipped_requests) in CRASH_POINTS {
            // The pause lets the uploads finish first, so that they do not meet the fault.
            context.command(region, &pause).await?;
            for _ in 0..BATCHES_PER_PASS {
                self.publish_batch(region, region, &publisher).await;
            }
            sleep(SETTLING_TIME).await;
            let active = context.cluster.buckets.inject(fault, &directory, Some(operation), skipped_requests);
            context.command(region, &resume).await?;
            timeout(PASS_TIMEOUT, active.has_struck.notified()).await.map_err(|_| {
                Invariant::Progress.violated(format!(
                    "the compaction of {directory} did not reach {operation:?} {skipped_requests}"
                ))
            })?;
            sleep(SETTLING_TIME).await;
        }
        context.count("compaction: crashed at each step");
        Ok(())
    }
}
