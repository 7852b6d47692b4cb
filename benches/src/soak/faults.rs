//! Injects the soak test's faults, and counts the faults and the background work that really happened.

use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep, timeout};

use crate::error::BenchError;
use crate::figures::BenchMeasurement;
use crate::links::Proxy;
use crate::meridian::MeridianCluster;
use crate::plan::TargetBound;
use crate::text::format_count;

/// Index of the only node that is killed, and of its region.
pub const KILLED_NODE_INDEX: usize = 1;
const FAULT_CYCLE: [Fault; 4] = [Fault::Pause(0), Fault::CutLinks, Fault::Pause(1), Fault::Kill];
const FAULT_DURATION: Duration = Duration::from_secs(3);
const LINK_CUT_INTERVAL: Duration = Duration::from_millis(10);
/// Counters that must grow on every node.
const WORK_METRICS: [&str; 6] = [
    "meridian_log_compaction_removed_bytes_total",
    "meridian_tier_uploaded_bytes_total",
    "meridian_tier_evicted_bytes_total",
    "meridian_tier_read_bytes_total",
    "meridian_tier_deleted_objects_total",
    "meridian_settled_files_total",
];

#[derive(Clone, Copy)]
enum Fault {
    /// Stops the node with this index with SIGSTOP, and resumes it.
    Pause(usize),
    /// Keeps closing all connections between the nodes.
    CutLinks,
    /// Kills a node with SIGKILL, and restarts it.
    Kill,
}

/// Injects the faults of [`FAULT_CYCLE`] in turn.
pub struct FaultInjector {
    binary: PathBuf,
    proxies: Vec<Proxy>,
    injected_count: usize,
    /// The sums of [`WORK_METRICS`] over the killed processes, because a restart resets the counters.
    work_of_killed_processes: [f64; WORK_METRICS.len()],
}

impl FaultInjector {
    pub fn new(binary: PathBuf, proxies: Vec<Proxy>) -> Self {
        Self { binary, proxies, injected_count: 0, work_of_killed_processes: [0.0; WORK_METRICS.len()] }
    }

    /// Injects the next fault, and returns once it has ended.
    ///
    /// # Errors
    /// Fails if the fault has no effect, or a killed node does not restart.
    pub async fn inject_next(&mut self, cluster: &mut MeridianCluster) -> Result<(), BenchError> {
        match FAULT_CYCLE[self.injected_count % FAULT_CYCLE.len()] {
            Fault::Pause(index) => {
                let node = &cluster.all_nodes()[index];
                node.signal(Signal::SIGSTOP)?;
                sleep(FAULT_DURATION / 2).await;
                let has_responded =
                    timeout(FAULT_DURATION / 2, node.fetch_metrics(WORK_METRICS)).await.is_ok();
                node.signal(Signal::SIGCONT)?;
                if has_responded {
                    let name = node.node_process().name;
                    return Err(BenchError::other(format!("node {name} did not pause on SIGSTOP")));
                }
            }
            Fault::CutLinks => {
                let (count_before, started) = (self.cut_connection_count(), Instant::now());
                while started.elapsed() < FAULT_DURATION {
                    self.proxies.iter().for_each(Proxy::cut_connections);
                    sleep(LINK_CUT_INTERVAL).await;
                }
                if self.cut_connection_count() == count_before {
                    return Err(BenchError::other("cannot cut the links: no connection passes the proxies"));
                }
            }
            Fault::Kill => {
                let node = cluster.node_mut(KILLED_NODE_INDEX);
                let work = node.fetch_metrics(WORK_METRICS).await?;
                for (sum, value) in self.work_of_killed_processes.iter_mut().zip(work) {
                    *sum += value;
                }
                node.kill().await?;
                sleep(FAULT_DURATION).await;
                node.restart(&self.binary)?;
                node.wait_until_ready().await?;
            }
        }
        self.injected_count += 1;
        Ok(())
    }

    fn cut_connection_count(&self) -> u64 {
        self.proxies.iter().map(Proxy::cut_connection_count).sum()
    }

    /// Returns the counts of the faults and of each node's background work. A count of zero misses its target.
    pub async fn count_activity(
        &self,
        cluster: &MeridianCluster,
    ) -> Result<Vec<BenchMeasurement>, BenchError> {
        let figure = |label: String, count: f64| BenchMeasurement {
            label,
            measured_text: format_count(count as u64),
            baseline_text: String::new(),
            value_checked_against_target: count,
            target_bound: Some(TargetBound::AtLeast(1.0)),
        };
        let cycle_count = self.injected_count / FAULT_CYCLE.len();
        let label = "Fault cycles, each with a pause of both nodes, a link cut and a kill";
        let mut figures = vec![figure(label.to_owned(), cycle_count as f64)];
        for (index, node) in cluster.all_nodes().iter().enumerate() {
            let work = node.fetch_metrics(WORK_METRICS).await?;
            for ((metric, value), earlier) in
                WORK_METRICS.into_iter().zip(work).zip(self.work_of_killed_processes)
            {
                let count = if index == KILLED_NODE_INDEX { earlier + value } else { value };
                figures.push(figure(format!("`{metric}`, {}", node.node_process().name), count));
            }
        }
        Ok(figures)
    }
}
