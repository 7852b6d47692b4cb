//! Diagnoses a node's disk: the problems found, whether the node can start, and the recommended action. Performs no
//! I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use meridian_node::config::NodeConfig;
use meridian_terminal::colour::Severity;
use meridian_terminal::human;
use meridian_terminal::output::TextPage;
use meridian_types::{ShardId, listed};
use serde::Serialize;

use super::names::RegionAndStreamNames;
use crate::inspect::{
    DamageKind, DataDirContents, DataDirInspector, FinishedFilesReport, IdentityError, InspectedVolume,
    ShardOpenPlan, StoreError, VolumeDamage, VolumeError,
};

const STARTUP_MANUAL_LINK: &str = "docs/operate/failures.md#a-node-does-not-start";
const LOST_DISK_MANUAL_LINK: &str = "docs/operate/nodes.md#replace-a-dead-node";
const DAMAGE_MANUAL_LINK: &str = "docs/operate/failures.md#data-is-damaged";
const FULL_DISK_MANUAL_LINK: &str = "docs/operate/failures.md#a-disk-is-full";
const FORMATS_MANUAL_LINK: &str = "docs/operate/upgrading.md#formats-on-disk";

/// Width of the verdict column, which fits the longest label.
const VERDICT_COLUMN_WIDTH: usize = 9;
/// Maximum number of findings with the same advice in the text output.
const MAX_FINDINGS_WITH_SAME_ADVICE: usize = 10;
/// Free space that a node needs for its writes during startup.
const MIN_FREE_DISK_BYTES: u64 = 32 << 20;

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    /// The finding is informational and needs no action.
    Ok,
    /// An operator should investigate.
    Warning,
    /// The node starts, but lacks some data until it is repaired from other replicas.
    Problem,
    /// The node cannot start.
    #[serde(rename = "refused")]
    CannotStart,
}

/// One result of the disk check.
#[derive(Debug, Serialize)]
struct Finding {
    verdict: Verdict,
    #[serde(rename = "found")]
    description: String,
    /// Recommended action. Empty if none is needed or the message already includes it.
    advice: &'static str,
    /// Link to the relevant section of the manual.
    #[serde(rename = "manual")]
    manual_link: Option<&'static str>,
}

/// All findings for a disk, and the overall verdict.
#[derive(Debug, Serialize)]
pub struct DiagnosisReport {
    node: u32,
    /// The process that currently holds the data directory, if any.
    #[serde(rename = "running")]
    lock_holder: Option<String>,
    /// Whether the node can start with this disk. `None` if that cannot be determined while the node is running.
    #[serde(rename = "starts")]
    can_start: Option<bool>,
    verdict: Verdict,
    findings: Vec<Finding>,
}

/// Diagnoses the disk of a stopped node.
pub fn diagnose_data_dir(
    data_dir: &DataDirInspector,
    contents: &DataDirContents,
    config: Option<&NodeConfig>,
    names: &RegionAndStreamNames,
) -> DiagnosisReport {
    let mut findings = Findings::default();
    findings.check_data_dir(data_dir, config);
    for part in &contents.lost_subdirectories {
        findings.add_with_advice(Verdict::CannotStart, part.to_string(), "", LOST_DISK_MANUAL_LINK);
    }
    findings.check_raft_group(contents.catalog.as_ref().err());
    findings.check_raft_group(contents.placement.as_ref().err());
    match &contents.index {
        Ok(index)
            if index.format_version.is_none()
                && data_dir.boot_count.as_ref().is_ok_and(|boot| boot.0 > 0) =>
        {
            findings.add(
                Verdict::Ok,
                "there is no index; the next start rebuilds it by reading the whole volume",
            );
        }
        Ok(_) => {}
        Err(error) => {
            findings.add_with_advice(Verdict::CannotStart, error.to_string(), "", FORMATS_MANUAL_LINK)
        }
    }
    match &contents.volume {
        Ok(volume) => {
            findings.check_volume(volume, names);
            findings.check_shards(&contents.shard_startup_states, names);
        }
        Err(error) => findings.add_volume_error(error),
    }
    findings.into_report(data_dir)
}

/// Diagnoses the disk of a running node, from its completed writes only.
pub fn diagnose_running_node(
    data_dir: &DataDirInspector,
    sealed_files: &Result<FinishedFilesReport, VolumeError>,
    config: Option<&NodeConfig>,
) -> DiagnosisReport {
    let mut findings = Findings::default();
    findings.check_data_dir(data_dir, config);
    match sealed_files {
        Ok(sealed_files) => findings.check_sealed_files(sealed_files),
        Err(error) => findings.add_volume_error(error),
    }
    findings.add(
        Verdict::Ok,
        format!(
            "the node is running ({}), so this check is partial. Stop the node to also check the newest \
             volume file, the index, the Raft logs and whether the node can restart",
            data_dir.lock_holder.as_deref().unwrap_or("another process")
        ),
    );
    findings.into_report(data_dir)
}

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, verdict: Verdict, message: impl Into<String>) {
        self.0.push(Finding { verdict, description: message.into(), advice: "", manual_link: None });
    }

    fn add_with_advice(
        &mut self,
        verdict: Verdict,
        message: impl Into<String>,
        advice: &'static str,
        manual: &'static str,
    ) {
        self.0.push(Finding { verdict, description: message.into(), advice, manual_link: Some(manual) });
    }

    fn check_data_dir(&mut self, data_dir: &DataDirInspector, config: Option<&NodeConfig>) {
        if data_dir.is_node_removed {
            let message = format!("node {} was permanently removed from its cluster", data_dir.identity.node);
            self.add_with_advice(
                Verdict::CannotStart,
                message,
                "Delete this data directory, and use a new ID for a new node",
                LOST_DISK_MANUAL_LINK,
            );
        }
        if let Some(config) = config
            && let Err(error) = data_dir.identity.check_owner(config.cluster.uuid, config.node.id)
        {
            self.add_with_advice(Verdict::CannotStart, error.to_string(), "", STARTUP_MANUAL_LINK);
        }
        if let Err(error) = &data_dir.boot_count {
            self.add_with_advice(Verdict::CannotStart, error.to_string(), "", LOST_DISK_MANUAL_LINK);
        }
        if data_dir.disk_usage.free_bytes < MIN_FREE_DISK_BYTES {
            let message =
                format!("the disk has only {} free", human::format_bytes(data_dir.disk_usage.free_bytes));
            self.add_with_advice(
                Verdict::Warning,
                message,
                "Free up disk space; until then the node rejects new events",
                FULL_DISK_MANUAL_LINK,
            );
        }
    }

    fn check_raft_group(&mut self, error: Option<&StoreError>) {
        if let Some(error) = error {
            let manual = if matches!(error, StoreError::Damaged { .. }) {
                LOST_DISK_MANUAL_LINK
            } else {
                STARTUP_MANUAL_LINK
            };
            self.add_with_advice(Verdict::CannotStart, error.to_string(), "", manual);
        }
    }

    fn check_sealed_files(&mut self, sealed_files: &FinishedFilesReport) {
        for damage in &sealed_files.damage {
            let advice = "The node repairs the damage when it reads or scrubs the data, and this check \
                          passes once it has deleted the file. Replace the disk if this happens again";
            self.add_with_advice(Verdict::Problem, format!("damaged: {damage}"), advice, DAMAGE_MANUAL_LINK);
        }
        if !sealed_files.missing_files.is_empty() {
            let message = format!("missing: {}", format_volume_file_ranges(&sealed_files.missing_files));
            let advice = "Stop the node and run this check again to see which data is affected";
            self.add_with_advice(Verdict::Problem, message, advice, DAMAGE_MANUAL_LINK);
        }
        let file_count_text = human::format_count_with_noun(sealed_files.file_count as u64, "file");
        let checked_summary =
            format!("{file_count_text} ({})", human::format_bytes(sealed_files.total_bytes));
        self.add(
            Verdict::Ok,
            format!("checked the volume files that the node has finished writing: {checked_summary}"),
        );
    }

    fn into_report(self, data_dir: &DataDirInspector) -> DiagnosisReport {
        let mut findings = self.0;
        // The sort is stable, so findings with the same verdict keep their order.
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        let verdict = findings.first().map_or(Verdict::Ok, |worst| worst.verdict);
        let lock_holder = data_dir.lock_holder.clone();
        let can_start = match verdict {
            Verdict::CannotStart => Some(false),
            _ => lock_holder.is_none().then_some(true),
        };
        DiagnosisReport { node: data_dir.identity.node.0, lock_holder, can_start, verdict, findings }
    }

    fn add_volume_error(&mut self, error: &VolumeError) {
        let manual = match error {
            VolumeError::FilesMissing
            | VolumeError::Identity(IdentityError::DamagedFile(_) | IdentityError::MissingFile(_)) => {
                LOST_DISK_MANUAL_LINK
            }
            _ => STARTUP_MANUAL_LINK,
        };
        self.add_with_advice(Verdict::CannotStart, error.to_string(), "", manual);
    }

    fn check_volume(&mut self, volume: &InspectedVolume, names: &RegionAndStreamNames) {
        for damage in &volume.full_recovery_result.damage {
            if let Some(message) = describe_missing_files(volume, damage) {
                let advice = "Restore the missing files before the next start. Otherwise the node recovers their \
                 data from other nodes, or refuses to start if it had the only copy";
                self.add_with_advice(Verdict::Problem, message, advice, DAMAGE_MANUAL_LINK);
                continue;
            }
            let is_read_at_startup = volume.startup_recovery_result.damage.contains(damage);
            let advice = if is_read_at_startup {
                "Replace the disk if this happens again"
            } else {
                "The damage does not affect startup. The node repairs the damaged data the next time it is read"
            };
            self.add_with_advice(Verdict::Problem, format!("damaged: {damage}"), advice, DAMAGE_MANUAL_LINK);
        }
        for (shard, seq, location) in &volume.contents.corrupt_frames {
            let message = format!(
                "frame {seq} of shard {} is corrupt (file {}, byte {}); the damage occurred before the \
                 frame was written to disk",
                names.format_shard(*shard),
                location.file_number,
                location.byte_offset
            );
            self.add_with_advice(Verdict::Problem, message, "Test the machine's memory", DAMAGE_MANUAL_LINK);
        }
        for (shard, stored_shard) in &volume.contents.shards {
            if stored_shard.chain_hash_matches_index == Some(false) {
                let message =
                    format!("the index does not match the log of shard {}", names.format_shard(*shard));
                let advice = "Run `meridian node rebuild-index`; the next start then rebuilds the index by reading \
                 the whole volume";
                self.add_with_advice(Verdict::Problem, message, advice, FORMATS_MANUAL_LINK);
            }
        }
        for file in volume.contents.files.iter().filter(|file| file.is_truncated) {
            let message = format!("file {} is truncated", file.file_number);
            self.add_with_advice(
                Verdict::Warning,
                message,
                "The node still reads the file but no longer writes to it. Find out why the file was truncated",
                DAMAGE_MANUAL_LINK,
            );
        }
        if volume.startup_recovery_result.has_discarded_tail {
            let place = (volume.startup_recovery_result.torn_tail)
                .map(|tail| format!(" (file {}, byte {})", tail.file_number, tail.byte_offset));
            self.add_with_advice(
                Verdict::Warning,
                format!("the last write{} is incomplete or damaged", place.unwrap_or_default()),
                "This is normal after a power loss. The node discards the write, and recovers any acknowledged \
                 events from the other replicas, so start all nodes of the region",
                DAMAGE_MANUAL_LINK,
            );
        }
    }

    fn check_shards(&mut self, open_plans: &BTreeMap<ShardId, ShardOpenPlan>, names: &RegionAndStreamNames) {
        let plans_with_shard_names =
            || open_plans.iter().map(|(shard, open_plan)| (names.format_shard(*shard), open_plan));
        for (shard, open_plan) in
            plans_with_shard_names().filter(|(_, open_plan)| !open_plan.damaged_seqs.is_empty())
        {
            let damaged_ranges =
                open_plan.damaged_seqs.iter().map(|range| format_range(*range.start(), *range.end()));
            let message = format!("shard {shard} has missing or damaged frames: {}", listed(damaged_ranges));
            let advice = "The node can start. It serves the affected data only after fetching an intact copy from \
             another replica or region";
            self.add_with_advice(Verdict::Problem, message, advice, DAMAGE_MANUAL_LINK);
        }
        for (shard, open_plan) in plans_with_shard_names() {
            if let Some(first_missing_seq) = open_plan.doubt_start_seq {
                let reason = open_plan.damage_reason.unwrap_or_default();
                let message =
                    format!("shard {shard} may be missing frames from {first_missing_seq} onwards: {reason}");
                let advice = "The node can start, but cannot become the leader of an affected shard until it has \
                 compared its data with the other replicas. If it has the only replica, start the node and run \
                 `meridian shard restore REGION --dry-run`";
                self.add_with_advice(Verdict::Problem, message, advice, DAMAGE_MANUAL_LINK);
            }
        }
        for (shard, open_plan) in plans_with_shard_names().filter(|(_, open_plan)| {
            open_plan.epoch_promise_maybe_lost && open_plan.doubt_start_seq.is_none()
        }) {
            let message = format!("shard {shard}: {}", open_plan.damage_reason.unwrap_or_default());
            let advice = "The node can start. Before it votes in a leader election for an affected shard, it \
                 checks with the Raft group that manages the region's shard placement";
            self.add_with_advice(Verdict::Problem, message, advice, DAMAGE_MANUAL_LINK);
        }
    }
}

impl DiagnosisReport {
    /// Returns whether there are no findings worse than a warning.
    pub fn is_healthy(&self) -> bool {
        self.verdict < Verdict::Problem
    }

    /// Formats the report as text.
    pub fn render(&self) -> TextPage {
        let mut page = TextPage::default();
        // Print advice that applies to several findings only once.
        let has_same_advice = |previous: &Finding, next: &Finding| {
            (previous.verdict, previous.advice, previous.manual_link)
                == (next.verdict, next.advice, next.manual_link)
        };
        for group in self.findings.chunk_by(has_same_advice) {
            for finding in group.iter().take(MAX_FINDINGS_WITH_SAME_ADVICE) {
                page.append_line(format_args!("{}{}", verdict_label(finding.verdict), finding.description));
            }
            if group.len() > MAX_FINDINGS_WITH_SAME_ADVICE {
                page.append_line(format_args!(
                    "{:VERDICT_COLUMN_WIDTH$}and {} more; use --json to list all",
                    "",
                    group.len() - MAX_FINDINGS_WITH_SAME_ADVICE
                ));
            }
            if let Some(Finding { advice, manual_link: Some(manual), .. }) = group.first() {
                let advice =
                    if advice.is_empty() { format!("See {manual}") } else { format!("{advice} ({manual})") };
                page.append_line(format_args!("{:VERDICT_COLUMN_WIDTH$}{advice}", ""));
            }
        }
        page.append_line(match (self.verdict, &self.lock_holder) {
            (Verdict::Ok | Verdict::Warning, None) => "all data is intact; the node can start with this disk",
            (Verdict::Problem, None) => {
                "the node can start with this disk; damaged data will be repaired from other nodes that have an intact \
                 copy. If a shard stays without a leader, run `meridian shard restore REGION --dry-run`"
            }
            (Verdict::Ok | Verdict::Warning, Some(_)) => "no damage found; the newest volume file was not checked",
            (Verdict::Problem, Some(_)) => "some completed writes are damaged",
            (Verdict::CannotStart, _) => "the node cannot start with this disk",
        });
        page
    }
}

/// Describes write rounds (group commits) that were lost because their volume files are missing. Returns `None` for any
/// other damage.
fn describe_missing_files(volume: &InspectedVolume, damage: &VolumeDamage) -> Option<String> {
    let DamageKind::UnreadableRounds { first_round_number, last_round_number } = damage.kind else {
        return None;
    };
    let missing_file_ranges = volume.contents.missing_files(first_round_number, last_round_number);
    (!missing_file_ranges.is_empty()).then(|| {
        let rounds_noun = if first_round_number == last_round_number { "round" } else { "rounds" };
        format!(
            "missing: {}, with {rounds_noun} {}",
            format_volume_file_ranges(&missing_file_ranges),
            format_range(first_round_number, last_round_number)
        )
    })
}

fn format_volume_file_ranges(files: &[RangeInclusive<u64>]) -> String {
    let is_single_file = matches!(files, [file_range] if file_range.start() == file_range.end());
    let file_numbers_text =
        listed(files.iter().map(|file_range| format_range(*file_range.start(), *file_range.end())));
    format!("{} {file_numbers_text} of the volume", if is_single_file { "file" } else { "files" })
}

/// Formats a range as `3 to 7`, or as `3` if it has one element.
fn format_range<T: PartialEq + fmt::Display>(first: T, last: T) -> String {
    if first == last { first.to_string() } else { format!("{first} to {last}") }
}

fn verdict_label(verdict: Verdict) -> String {
    let (tone, label) = match verdict {
        Verdict::Ok => (Severity::Normal, "fine"),
        Verdict::Warning => (Severity::Warning, "WARNING"),
        Verdict::Problem | Verdict::CannotStart => (Severity::Error, "PROBLEM"),
    };
    tone.paint(format_args!("{label:<VERDICT_COLUMN_WIDTH$}"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn links_to_manual_resolve() {
        let repo_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        for manual in [
            STARTUP_MANUAL_LINK,
            LOST_DISK_MANUAL_LINK,
            DAMAGE_MANUAL_LINK,
            FULL_DISK_MANUAL_LINK,
            FORMATS_MANUAL_LINK,
        ] {
            let (file, heading) = manual.split_once('#').unwrap();
            let manual_text = std::fs::read_to_string(repo_root.join(file)).unwrap();
            let heading_to_anchor =
                |line: &str| line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            let has_heading =
                manual_text.lines().any(|line| line.starts_with('#') && heading_to_anchor(line) == heading);
            assert!(has_heading, "{manual}");
        }
    }

    #[test]
    fn lists_missing_files() {
        let mut findings = Findings::default();
        findings.check_sealed_files(&FinishedFilesReport {
            missing_files: vec![2..=2, 4..=6],
            ..FinishedFilesReport::default()
        });
        let first_finding = &findings.0[0];
        assert_eq!(
            (first_finding.verdict, &*first_finding.description),
            (Verdict::Problem, "missing: files 2, 4 to 6 of the volume")
        );
    }

    #[test]
    fn prints_shared_advice_once() {
        let mut findings = Findings::default();
        for number in 0..MAX_FINDINGS_WITH_SAME_ADVICE + 2 {
            findings.add_with_advice(
                Verdict::Problem,
                format!("damaged: {number}"),
                "Replace it",
                DAMAGE_MANUAL_LINK,
            );
        }
        let findings = findings.0;
        let report = DiagnosisReport {
            node: 1,
            lock_holder: None,
            can_start: Some(true),
            verdict: Verdict::Problem,
            findings,
        };
        let page = report.render();
        assert_eq!(page.as_str().lines().count(), MAX_FINDINGS_WITH_SAME_ADVICE + 3, "{}", page.as_str());
        assert!(page.as_str().contains(
            "and 2 more; use --json to list all\n         Replace it (docs/operate/failures.md#data-is-damaged)\n"
        ));
        assert!(page.as_str().contains("meridian shard restore"));
        assert!(!report.is_healthy());
    }
}
