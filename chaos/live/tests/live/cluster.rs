//! Tests that a cluster starts on the power-loss file system.

use meridian_chaos_live::cluster::{ClusterSpec, DiskKind, LiveCluster};
use meridian_chaos_live::{print_uncaptured_line, unwrap_or_skip};

#[test]
fn cluster_starts_on_power_loss_disk() {
    let spec = ClusterSpec { disk: DiskKind::PowerLossFs, has_fake_clocks: false, ..ClusterSpec::default() };
    let started = std::time::Instant::now();
    let Some(cluster) = unwrap_or_skip("cluster_starts_on_power_loss_disk", LiveCluster::start(&spec)) else {
        return;
    };
    let sync_count: u64 = (0..cluster.node_count())
        .map(|index| cluster.node(index).power_loss_fs().unwrap().sync_count())
        .sum();
    assert!(sync_count > 0 && cluster.metric_sum(0, "meridian_memory_bound_bytes", "").is_some());
    print_uncaptured_line(&format!(
        "cluster: three regions ready after {:.1?}, {sync_count} syncs",
        started.elapsed()
    ));
}
