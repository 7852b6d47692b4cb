//! Records each start of a node in the placement group, which reveals a disk that is later rolled back to a snapshot.

use std::time::Duration;

use meridian_metadata::placement::{Command, PlacementChange};
use meridian_types::Boot;

use crate::region::Region;

const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);
const PLACEMENT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Waits for the placement group, and returns this node's recorded boot number if it is above `reported_boot`, the
/// last one that the disk remembers. The node responds to no fence until this function has returned `None`.
pub async fn check_for_disk_rollback(region: &Region, reported_boot: Boot) -> Option<Boot> {
    while region.0.placement.read_barrier(PLACEMENT_TIMEOUT).await.is_err() {
        tokio::time::sleep(PLACEMENT_RETRY_DELAY).await;
    }
    let recorded_boot = region.placement().node(region.0.identity.node).map(|row| row.last_boot);
    let forgotten_boot = recorded_boot.filter(|boot| *boot > reported_boot);
    if forgotten_boot.is_none() {
        region.0.rollback_check_passed.cancel();
    }
    forgotten_boot
}

/// Records this start in the placement group. The disk must already remember it. Requires feature level 14.
pub async fn record_boot(region: &Region) {
    let (node, boot_number) = (region.0.identity.node, region.0.identity.boot_number);
    let command = || Command { changes: vec![PlacementChange::RecordBoot { node, boot_number }] }.to_bytes();
    while region.0.placement.propose_bytes(command(), PLACEMENT_TIMEOUT).await.is_err() {
        tokio::time::sleep(PLACEMENT_TIMEOUT).await;
    }
}
