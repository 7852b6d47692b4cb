//! Checks liveness: once faults stop, every shard has a leader, publishing works, and replicas and mirrors converge.

/// Fails if any problems remain at the recovery deadline.
pub fn check_cluster_recovered(problems: &[String], waited_us: u64) -> Result<(), String> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(format!("{} s after all faults ended: {}", waited_us / 1_000_000, problems.join("; ")))
}
