//! Issues receipts for the shards and mirrors that this node leads, and exchanges them with all other nodes. Nothing is
//! sent unless a failover domain exists.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use meridian_metadata::catalog::Catalog;
use meridian_shard::ReplicaProgress;
use meridian_types::{Hlc, LeaderEpoch, NodeId, Seq, ShardId};
use meridian_wire::{parse_origin, v1};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::StreamMap;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use crate::reads::ReadRouter;
use crate::receipts::{Receipt, ReceiptMap};

/// A busy node combines its receipts for this long. The first receipt after a pause is sent at once.
const MIN_SEND_INTERVAL: Duration = Duration::from_millis(3);
/// How often a node passes on other nodes' receipts, for peers that cannot reach their issuers.
const RELAY_INTERVAL: Duration = Duration::from_millis(500);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);

/// Never returns.
pub async fn run_receipt_exchange(reads: ReadRouter) {
    let mut applied = reads.catalog().watch_applied_entry_count();
    while applied.wait_for(|_| reads.catalog().state().homes().has_domains()).await.is_ok() {
        exchange_while_domains_exist(&reads).await;
        reads.receipts().wake_waiters(true);
    }
    std::future::pending().await
}

async fn exchange_while_domains_exist(reads: &ReadRouter) {
    let mut applied = reads.catalog().watch_applied_entry_count();
    let (mut progress, mut issuer) = (StreamMap::new(), ReceiptIssuer::default());
    let (mut tasks, mut receivers) = (JoinSet::new(), BTreeMap::<NodeId, AbortHandle>::new());
    let (mut revision, mut catalog_revision, mut next_refresh) = (0, 0, Instant::now());
    loop {
        let catalog = reads.catalog().state();
        if !catalog.homes().has_domains() {
            return;
        }
        let has_domain_changed = revision != catalog.homes().domain_revision();
        if has_domain_changed || Instant::now() >= next_refresh {
            (revision, next_refresh) = (catalog.homes().domain_revision(), Instant::now() + REFRESH_INTERVAL);
            reads.receipts().wake_waiters(has_domain_changed);
            if catalog_revision != catalog.revision() {
                (catalog_revision, issuer.needed_shards) =
                    (catalog.revision(), shards_needing_receipts(&catalog));
            }
            // A new watch starts with the shard's current progress. The other shards report only that, so that their
            // leaders have passed the barrier before a move needs them.
            progress.clear();
            for shard in reads.shard_host().all_shards() {
                let updates = if issuer.needed_shards.contains(&shard.id) { usize::MAX } else { 1 };
                progress.insert(shard.id, WatchStream::new(shard.watch_progress()).take(updates));
            }
            let nodes = reads.nodes_in(|_| true);
            receivers.extract_if(.., |node, _| !nodes.contains(node)).for_each(|(_, task)| task.abort());
            for node in nodes.into_iter().filter(|node| *node != reads.local_node().node) {
                receivers.entry(node).or_insert_with(|| tasks.spawn(receive_receipts(reads.clone(), node)));
            }
        }
        tokio::select! {
            Some((shard, progress)) = progress.next() => issuer.issue(reads, shard, &progress),
            Some(Ok(Some(epochs))) = issuer.barrier.join_next() => (issuer.epochs, next_refresh) = (epochs, Instant::now()),
            Ok(()) = applied.changed() => {}
            () = sleep_until(next_refresh) => {}
        }
    }
}

/// Returns each domain's shards in its home or, if it is moving, in all origins.
fn shards_needing_receipts(catalog: &Catalog) -> BTreeSet<ShardId> {
    let mut shards = BTreeSet::new();
    for domain in catalog.homes().domains() {
        let uses_all_origins = domain.pending_move.is_some();
        let origins = catalog.regions().flat_map(|region| region.origins());
        for origin in origins.filter(|origin| uses_all_origins || *origin == domain.home) {
            shards.extend(catalog.shards_of_domain(domain.tenant, origin));
        }
    }
    shards
}

/// An earlier leader may have reported its log's end to a cut. A leader therefore issues no receipt until a read barrier
/// has brought its catalog up to date, after which its receipts reveal that cut's move.
#[derive(Default)]
struct ReceiptIssuer {
    needed_shards: BTreeSet<ShardId>,
    /// The epochs in which this node led before the last barrier.
    epochs: BTreeMap<ShardId, LeaderEpoch>,
    barrier: JoinSet<Option<BTreeMap<ShardId, LeaderEpoch>>>,
}

fn established_epoch(progress: &ReplicaProgress) -> Option<LeaderEpoch> {
    progress.leader_epoch.filter(|_| progress.has_majority_caught_up)
}

/// Runs a read barrier, and returns the epochs in which this node led before it.
async fn sync_catalog_for_leaders(reads: ReadRouter) -> Option<BTreeMap<ShardId, LeaderEpoch>> {
    let mut epochs = BTreeMap::new();
    for shard in reads.shard_host().all_shards() {
        epochs.extend(established_epoch(&shard.progress()).map(|epoch| (shard.id, epoch)));
    }
    reads.catalog().read_barrier(BARRIER_TIMEOUT).await.ok()?;
    for (&shard, &epoch) in &epochs {
        if let Some(leader) = reads.shard_host().get(shard) {
            leader.notify_catalog_synced(epoch).await;
        }
    }
    Some(epochs)
}

impl ReceiptIssuer {
    fn issue(&mut self, reads: &ReadRouter, shard: ShardId, progress: &ReplicaProgress) {
        let Some(epoch) = established_epoch(progress) else { return };
        if self.epochs.get(&shard) != Some(&epoch) {
            if self.barrier.is_empty() {
                self.barrier.spawn(sync_catalog_for_leaders(reads.clone()));
            }
            return;
        }
        // The catalog must be read after the progress.
        let (catalog, issuer) = (reads.catalog().state(), reads.shard_host().local_origin());
        let receipt = Receipt {
            seq: progress.majority_durable_seq,
            domain_revision: catalog.homes().domain_revision(),
            shard_era: catalog.shard_era(shard),
            last_applied: (progress.applied_seq, progress.applied_hlc),
        };
        if self.needed_shards.contains(&shard) && reads.receipts().record(shard, issuer, receipt) {
            reads.receipts().issued.send_modify(|issued| issued.extend([((shard, issuer), receipt)]));
        }
    }
}

async fn receive_receipts(reads: ReadRouter, node: NodeId) {
    loop {
        if let Ok(Ok(mut responses)) = timeout(SILENCE_TIMEOUT, reads.peers().watch_receipts(node)).await {
            while let Ok(Ok(Some(response))) = timeout(SILENCE_TIMEOUT, responses.message()).await {
                for receipt in response.receipts {
                    let last_applied = (Seq(receipt.applied_seq), Hlc(receipt.applied_hlc));
                    let v1::ShardReceipt { shard, issuer, seq, domain_revision, shard_era, .. } = receipt;
                    if let (Some(Ok(shard)), Ok(issuer)) =
                        (shard.as_ref().map(ShardId::try_from), parse_origin(issuer.as_ref()))
                    {
                        reads.receipts().record(
                            shard,
                            issuer,
                            Receipt { seq: Seq(seq), domain_revision, shard_era, last_applied },
                        );
                    }
                }
            }
        }
        sleep(RECONNECT_DELAY).await;
    }
}

/// Implements `WatchReceipts`, until the peer disconnects.
pub async fn send_receipts(
    reads: ReadRouter,
    responses: mpsc::Sender<Result<v1::WatchReceiptsResponse, Status>>,
) {
    let (mut issued, mut sent, mut next_relay) =
        (reads.receipts().issued.subscribe(), ReceiptMap::new(), Instant::now());
    loop {
        let (mut known, is_relay) = tokio::select! {
            () = sleep_until(next_relay) => (reads.receipts().all(), true),
            Ok(()) = issued.changed() => (issued.borrow_and_update().clone(), false),
            () = responses.closed() => return,
        };
        known.retain(|key, receipt| {
            sent.get(key).is_none_or(|sent| {
                (sent.shard_era, sent.seq) < (receipt.shard_era, receipt.seq)
                    || (sent.shard_era, sent.last_applied.1) < (receipt.shard_era, receipt.last_applied.1)
            })
        });
        sent.extend(&known);
        let receipts = known.into_iter().map(|((shard, issuer), receipt)| v1::ShardReceipt {
            shard: Some(shard.into()),
            issuer: Some(issuer.into()),
            seq: receipt.seq.0,
            domain_revision: receipt.domain_revision,
            shard_era: receipt.shard_era,
            applied_seq: receipt.last_applied.0.0,
            applied_hlc: receipt.last_applied.1.0,
        });
        if responses.send(Ok(v1::WatchReceiptsResponse { receipts: receipts.collect() })).await.is_err() {
            return;
        }
        if is_relay {
            next_relay = Instant::now() + RELAY_INTERVAL;
        } else {
            sleep(MIN_SEND_INTERVAL).await;
        }
    }
}
