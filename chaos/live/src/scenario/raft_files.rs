//! Corrupts a file of the placement Raft group on one node, by flipping a bit or truncating the file (fault 5). That
//! node must refuse to start, the other nodes must keep serving, and nothing may be deleted.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::RngExt as _;

use crate::cluster::DiskKind;
use crate::disk::{flip_bit, truncate_tail};
use crate::error::{ChaosError, Context as _};
use crate::record::PublishLoad;
use crate::scenario::quorum::three_node_cluster_spec;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};
use crate::shell::run_program;

/// The corruption for each round: the file, and whether to truncate it instead of flipping a bit.
const RAFT_FILE_CORRUPTION_CASES: [(&str, bool); 4] =
    [("anchor", false), ("log", true), ("anchor", true), ("log", false)];
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            let mut bad_exits = Vec::new();
            for round in 0..options.repeat_count(8, 2) as usize {
                harness.wait_healthy()?;
                let victim_node_index = round % 3;
                let (name, data_dir) = (
                    harness.cluster.node(victim_node_index).name.clone(),
                    harness.cluster.node(victim_node_index).data_dir(),
                );
                let fault_time = harness.recorder.elapsed();
                harness.cluster.kill(&[victim_node_index])?;
                let (dir, backup) = (data_dir.join("placement"), data_dir.with_extension("aside"));
                run_program("cp", &["-a", &dir.to_string_lossy(), &backup.to_string_lossy()])?;
                let (file_kind, truncate) =
                    RAFT_FILE_CORRUPTION_CASES[round % RAFT_FILE_CORRUPTION_CASES.len()];
                let file = if file_kind == "anchor" {
                    dir.join("anchor")
                } else {
                    newest_wal_file(&dir.join("log"))?
                };
                let file_bytes = std::fs::metadata(&file).context(file.display())?.len();
                let description = if truncate {
                    let truncated_bytes = harness.rng.random_range(1..=file_bytes.min(64));
                    truncate_tail(&file, truncated_bytes)?;
                    format!("{truncated_bytes} bytes are cut off the end")
                } else {
                    format!("a bit flips at {}", flip_bit(&file, &mut harness.rng)?)
                };
                let sizes_after_damage = list_data_files(&dir)?;
                harness
                    .log_fault(format!("{name}: {description} of {} ({file_bytes} bytes)", file.display()));
                harness.cluster.launch(victim_node_index)?;
                let deadline = Instant::now() + EXIT_TIMEOUT;
                while Instant::now() < deadline && harness.cluster.node_mut(victim_node_index).is_running() {
                    if matches!(harness.cluster.admin_get(victim_node_index, "/readyz"), Ok((200, _))) {
                        return Err(ChaosError::violation(format!(
                            "{name} serves with a damaged {file_kind}: {description}"
                        )));
                    }
                    std::thread::sleep(Duration::from_millis(50));
                }
                if harness.cluster.node_mut(victim_node_index).is_running() {
                    return Err(ChaosError::violation(format!(
                        "{name} does not end: {description} of its {file_kind}"
                    )));
                }
                let (log, exit) = (
                    harness.cluster.node(victim_node_index).log_tail(),
                    harness.cluster.node(victim_node_index).last_exit_status(),
                );
                let reason = log.lines().rfind(|line| line.contains("damaged") || line.contains("orrupt"));
                harness.log_step(format!("{exit:?}: {reason:?}"));
                // The node must exit with an exit code rather than a signal, and must log the reason, so that an operator
                // knows what to do.
                if reason.is_none() || exit.is_none_or(|status| status.code().is_none()) {
                    bad_exits.push(format!("{name}: {description} of its {file_kind}: {exit:?}:\n{log}"));
                }
                let shrunk_files: Vec<PathBuf> = sizes_after_damage
                    .iter()
                    .filter(|(path, file_bytes)| file_size_bytes(path) < *file_bytes)
                    .map(|(path, _)| path.clone())
                    .collect();
                if !shrunk_files.is_empty() {
                    return Err(ChaosError::violation(format!("{name} made less of {shrunk_files:?}")));
                }
                let stall_duration = harness.wait_acks_resume(fault_time, RECOVERY_TIMEOUT)?;
                harness.log_ack_stall("the others serve", stall_duration);
                std::fs::remove_dir_all(&dir).context(dir.display())?;
                std::fs::rename(&backup, &dir).context(dir.display())?;
                harness.log_step(format!("{name} has its own file again"));
                harness.restart(&[victim_node_index])?;
            }
            if bad_exits.is_empty() { Ok(()) } else { Err(ChaosError::violation(bad_exits.join("\n"))) }
        },
    )
}

fn file_size_bytes(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |metadata| metadata.len())
}

/// Returns the path and size of every data file under `dir`.
fn list_data_files(dir: &Path) -> Result<Vec<(PathBuf, u64)>, ChaosError> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).context(dir.display())?.flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if path.is_dir() {
            files.extend(list_data_files(&path)?);
        } else if name == "anchor" || name.ends_with(".log") || name.ends_with(".sst") {
            files.push((path.clone(), file_size_bytes(&path)));
        }
    }
    Ok(files)
}

/// Returns the newest non-empty RocksDB write-ahead log.
fn newest_wal_file(dir: &Path) -> Result<PathBuf, ChaosError> {
    let files = std::fs::read_dir(dir).context(dir.display())?.flatten().map(|entry| entry.path());
    let log_files = files.filter(|path| {
        path.extension().is_some_and(|extension| extension == "log") && file_size_bytes(path) > 0
    });
    log_files.max().ok_or_else(|| ChaosError::harness_failure(format!("{} holds no log", dir.display())))
}
