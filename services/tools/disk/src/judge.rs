//! Diagnoses a node's disk: the problems found, whether the node can start, and the recommended action. Performs no
//! I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use meridian_node::config::NodeConfig;
use meridian_terminal::colour::Tone;
use meridian_terminal::human;
use meridian_terminal::output::Page;
use meridian_types::{ShardId, listed};
use serde::Serialize;

use super::names::Names;
use crate::inspect::{
    Damage, DamageKind, DataFolder, Finished, IdentityError, Opening, Parts, StoreError, StoredVolume,
    VolumeError,
};

const NOT_STARTING: &str = "docs/operate/failures.md#a-node-does-not-start";
const LOST_DISK: &str = "docs/operate/nodes.md#replace-a-dead-node";
const DAMAGE: &str = "docs/operate/failures.md#data-is-damaged";
const FULL_DISK: &str = "docs/operate/failures.md#a-disk-is-full";
const FORMATS: &str = "docs/operate/upgrading.md#formats-on-disk";

/// Width of the verdict column, which fits the longest label.
const MARGIN: usize = 9;
/// Maximum number of findings with the same advice in the text output.
const MOST: usize = 10;
/// Free space that a node needs for its writes during startup.
const ROOM_TO_START: u64 = 32 << 20;

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    /// For information only.
    Ok,
    /// An operator should investigate.
    Warning,
    /// The node starts, but lacks some data until it is repaired from other replicas.
    Problem,
    /// The node cannot start.
    Refused,
}

/// One result of the disk check.
#[derive(Debug, Serialize)]
struct Finding {
    verdict: Verdict,
    found: String,
    /// Recommended action. Empty if none is needed or the message already includes it.
    advice: &'static str,
    /// Link to the relevant section of the manual.
    manual: Option<&'static str>,
}

/// All findings for a disk, and the overall verdict.
#[derive(Debug, Serialize)]
pub struct Report {
    node: u32,
    /// The process that currently holds the data directory, if any.
    running: Option<String>,
    /// Whether the node can start with this disk. `None` if that cannot be determined while the node is running.
    starts: Option<bool>,
    verdict: Verdict,
    findings: Vec<Finding>,
}

/// Diagnoses the disk of a stopped node.
pub fn judge(folder: &DataFolder, parts: &Parts, config: Option<&NodeConfig>, names: &Names) -> Report {
    let mut findings = Findings::default();
    findings.of_folder(folder, config);
    for part in &parts.lost {
        findings.advise(Verdict::Refused, part.to_string(), "", LOST_DISK);
    }
    findings.of_group(parts.catalog.as_ref().err());
    findings.of_group(parts.placement.as_ref().err());
    match &parts.index {
        Ok(index) if index.format.is_none() && folder.boots.as_ref().is_ok_and(|boot| boot.0 > 0) => {
            findings.add(
                Verdict::Ok,
                "there is no index; the next start rebuilds it by reading the whole volume",
            );
        }
        Ok(_) => {}
        Err(error) => findings.advise(Verdict::Refused, error.to_string(), "", FORMATS),
    }
    match &parts.volume {
        Ok(volume) => {
            findings.of_volume(volume, names);
            findings.of_shards(&parts.openings, names);
        }
        Err(error) => findings.of_refusal(error),
    }
    findings.report(folder)
}

/// Diagnoses the disk of a running node, from its completed writes only.
pub fn beside_node(
    folder: &DataFolder,
    finished: &Result<Finished, VolumeError>,
    config: Option<&NodeConfig>,
) -> Report {
    let mut findings = Findings::default();
    findings.of_folder(folder, config);
    match finished {
        Ok(finished) => findings.of_finished(finished),
        Err(error) => findings.of_refusal(error),
    }
    findings.add(
        Verdict::Ok,
        format!(
            "the node is running ({}), so this check is partial. Stop the node to also check in-progress \
             writes, the index, the Raft logs and whether the node can restart",
            folder.holder.as_deref().unwrap_or("another process")
        ),
    );
    findings.report(folder)
}

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, verdict: Verdict, found: impl Into<String>) {
        self.0.push(Finding { verdict, found: found.into(), advice: "", manual: None });
    }

    fn advise(
        &mut self,
        verdict: Verdict,
        found: impl Into<String>,
        advice: &'static str,
        manual: &'static str,
    ) {
        self.0.push(Finding { verdict, found: found.into(), advice, manual: Some(manual) });
    }

    fn of_folder(&mut self, folder: &DataFolder, config: Option<&NodeConfig>) {
        if folder.is_removed {
            let found = format!("node {} was permanently removed from its cluster", folder.identity.node);
            self.advise(
                Verdict::Refused,
                found,
                "Delete this data directory, and use a new ID for a new node",
                LOST_DISK,
            );
        }
        if let Some(config) = config
            && let Err(error) = folder.identity.of(config.cluster.uuid, config.node.id)
        {
            self.advise(Verdict::Refused, error.to_string(), "", NOT_STARTING);
        }
        if let Err(error) = &folder.boots {
            self.advise(Verdict::Refused, error.to_string(), "", LOST_DISK);
        }
        if folder.room.free < ROOM_TO_START {
            let found = format!("the disk has only {} free", human::bytes(folder.room.free));
            self.advise(
                Verdict::Warning,
                found,
                "Free up disk space; until then the node rejects new events",
                FULL_DISK,
            );
        }
    }

    fn of_group(&mut self, error: Option<&StoreError>) {
        if let Some(error) = error {
            let manual = if matches!(error, StoreError::Damaged { .. }) { LOST_DISK } else { NOT_STARTING };
            self.advise(Verdict::Refused, error.to_string(), "", manual);
        }
    }

    fn of_finished(&mut self, finished: &Finished) {
        for damage in &finished.damage {
            let advice = "The node repairs the damage when the data is next read. Replace the disk if this happens again";
            self.advise(Verdict::Problem, format!("damaged: {damage}"), advice, DAMAGE);
        }
        if !finished.missing.is_empty() {
            let found = format!("missing: {}", named_files(&finished.missing));
            let advice = "Stop the node and run this check again to see which data is affected";
            self.advise(Verdict::Problem, found, advice, DAMAGE);
        }
        let files = human::counted(finished.files as u64, "file");
        let read = format!("{files} ({})", human::bytes(finished.bytes));
        self.add(Verdict::Ok, format!("checked the completed part of the volume: {read}"));
    }

    fn report(self, folder: &DataFolder) -> Report {
        let mut findings = self.0;
        // The sort is stable, so findings with the same verdict keep their order.
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        let verdict = findings.first().map_or(Verdict::Ok, |worst| worst.verdict);
        let running = folder.holder.clone();
        let starts = match verdict {
            Verdict::Refused => Some(false),
            _ => running.is_none().then_some(true),
        };
        Report { node: folder.identity.node.0, running, starts, verdict, findings }
    }

    fn of_refusal(&mut self, error: &VolumeError) {
        let manual = match error {
            VolumeError::Lost
            | VolumeError::Identity(IdentityError::Damaged(_) | IdentityError::Missing(_)) => LOST_DISK,
            _ => NOT_STARTING,
        };
        self.advise(Verdict::Refused, error.to_string(), "", manual);
    }

    fn of_volume(&mut self, volume: &StoredVolume, names: &Names) {
        for damage in &volume.all.damage {
            if let Some(found) = missing(volume, damage) {
                let advice = "Restore the missing files before the next start. Otherwise the node starts without the \
                 files, and recovers as much data as possible from other nodes";
                self.advise(Verdict::Problem, found, advice, DAMAGE);
                continue;
            }
            let is_met = volume.start.damage.contains(damage);
            let advice = if is_met {
                "Replace the disk if this happens again"
            } else {
                "The node does not read this data at startup, because the data is already indexed. The \
                 node repairs the damage when the data is next read"
            };
            self.advise(Verdict::Problem, format!("damaged: {damage}"), advice, DAMAGE);
        }
        for (shard, seq, place) in &volume.contents.spoilt {
            let found = format!(
                "frame {seq} of shard {} was already corrupt when the node wrote it (file {}, byte {})",
                names.shard(*shard),
                place.file,
                place.at
            );
            self.advise(Verdict::Problem, found, "Test the machine's memory", DAMAGE);
        }
        for (shard, stored) in &volume.contents.shards {
            if stored.fits_index == Some(false) {
                let found = format!("the index does not match the log of shard {}", names.shard(*shard));
                let advice = "Run `meridian node rebuild-index`; the next start then rebuilds the index by reading \
                 the whole volume";
                self.advise(Verdict::Problem, found, advice, FORMATS);
            }
        }
        for file in volume.contents.files.iter().filter(|file| file.is_cut) {
            let found = format!("file {} is truncated", file.number);
            self.advise(
                Verdict::Warning,
                found,
                "The node still reads the file but no longer writes to it. Find out why the file was truncated",
                DAMAGE,
            );
        }
        if let Some(torn) = &volume.start.torn {
            self.add(
                Verdict::Ok,
                format!(
                    "the process exited during its last write (file {}, byte {}); that write was never \
                     acknowledged and will be discarded",
                    torn.file, torn.at
                ),
            );
        }
    }

    fn of_shards(&mut self, openings: &BTreeMap<ShardId, Opening>, names: &Names) {
        let named = || openings.iter().map(|(shard, opening)| (names.shard(*shard), opening));
        for (shard, opening) in named().filter(|(_, opening)| !opening.damaged.is_empty()) {
            let lost = opening.damaged.iter().map(|range| span(*range.start(), *range.end()));
            let found = format!("shard {shard} has missing or damaged frames: {}", listed(lost));
            let advice = "The node can start. It does not serve these frames until it has fetched them from \
                 another replica or region";
            self.advise(Verdict::Problem, found, advice, DAMAGE);
        }
        for (shard, opening) in named() {
            if let Some(from) = opening.unsure {
                let why = opening.why.unwrap_or_default();
                let found = format!("shard {shard} may be missing frames from {from} onwards: {why}");
                let advice = "The node can start. It asks other replicas which frames were acknowledged, and only \
                 then can it lead these shards";
                self.advise(Verdict::Problem, found, advice, DAMAGE);
            }
        }
        for (shard, opening) in
            named().filter(|(_, opening)| opening.promise_hidden && opening.unsure.is_none())
        {
            let found = format!("shard {shard}: {}", opening.why.unwrap_or_default());
            let advice =
                "The node can start. Before voting on these shards, it consults the region's placement group";
            self.advise(Verdict::Problem, found, advice, DAMAGE);
        }
    }
}

impl Report {
    /// Returns whether there are no findings worse than a warning.
    pub fn is_well(&self) -> bool {
        self.verdict < Verdict::Problem
    }

    /// Formats the report as text.
    pub fn page(&self) -> Page {
        let mut page = Page::default();
        // Print advice that applies to several findings only once.
        let same = |one: &Finding, next: &Finding| {
            (one.verdict, one.advice, one.manual) == (next.verdict, next.advice, next.manual)
        };
        for same in self.findings.chunk_by(same) {
            for finding in same.iter().take(MOST) {
                page.line(format_args!("{}{}", word(finding.verdict), finding.found));
            }
            if same.len() > MOST {
                page.line(format_args!(
                    "{:MARGIN$}and {} more; use --json to list all",
                    "",
                    same.len() - MOST
                ));
            }
            if let Some(Finding { advice, manual: Some(manual), .. }) = same.first() {
                let advice =
                    if advice.is_empty() { format!("See {manual}") } else { format!("{advice} ({manual})") };
                page.line(format_args!("{:MARGIN$}{advice}", ""));
            }
        }
        page.line(match (self.verdict, &self.running) {
            (Verdict::Ok | Verdict::Warning, None) => "all data is intact; the node can start with this disk",
            (Verdict::Problem, None) => {
                "the node can start with this disk; damaged data will be repaired from other nodes"
            }
            (Verdict::Ok | Verdict::Warning, Some(_)) => "all completed writes are intact",
            (Verdict::Problem, Some(_)) => "some completed writes are damaged",
            (Verdict::Refused, _) => "the node cannot start with this disk",
        });
        page
    }
}

/// Describes rounds that are lost because their files are missing, as opposed to damage in the neighbouring files.
fn missing(volume: &StoredVolume, damage: &Damage) -> Option<String> {
    let DamageKind::Rounds { first, last } = damage.what else { return None };
    let files = volume.contents.missing(first, last);
    (!files.is_empty()).then(|| {
        let rounds = if first == last { "round" } else { "rounds" };
        format!("missing: {}, with {rounds} {}", named_files(&files), span(first, last))
    })
}

fn named_files(files: &[RangeInclusive<u64>]) -> String {
    let is_one = matches!(files, [run] if run.start() == run.end());
    let numbers = listed(files.iter().map(|run| span(*run.start(), *run.end())));
    format!("{} {numbers} of the volume", if is_one { "file" } else { "files" })
}

/// Formats a range as `3 to 7`, or as `3` if it has one element.
fn span<T: PartialEq + fmt::Display>(first: T, last: T) -> String {
    if first == last { first.to_string() } else { format!("{first} to {last}") }
}

fn word(verdict: Verdict) -> String {
    let (tone, word) = match verdict {
        Verdict::Ok => (Tone::Well, "fine"),
        Verdict::Warning => (Tone::Unsettled, "WARNING"),
        Verdict::Problem | Verdict::Refused => (Tone::Bad, "PROBLEM"),
    };
    tone.paint(format_args!("{word:<MARGIN$}"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_manual_has_what_findings_refer_to() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        for manual in [NOT_STARTING, LOST_DISK, DAMAGE, FULL_DISK, FORMATS] {
            let (file, heading) = manual.split_once('#').unwrap();
            let text = std::fs::read_to_string(root.join(file)).unwrap();
            let anchor = |line: &str| line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            let is_there = text.lines().any(|line| line.starts_with('#') && anchor(line) == heading);
            assert!(is_there, "{manual}");
        }
    }

    #[test]
    fn files_that_are_gone_are_named() {
        let mut findings = Findings::default();
        findings.of_finished(&Finished { missing: vec![2..=2, 4..=6], ..Finished::default() });
        let first = &findings.0[0];
        assert_eq!(
            (first.verdict, &*first.found),
            (Verdict::Problem, "missing: files 2, 4 to 6 of the volume")
        );
    }

    #[test]
    fn what_is_to_be_done_about_many_is_said_once() {
        let mut findings = Findings::default();
        for number in 0..MOST + 2 {
            findings.advise(Verdict::Problem, format!("damaged: {number}"), "Replace it", DAMAGE);
        }
        let findings = findings.0;
        let report =
            Report { node: 1, running: None, starts: Some(true), verdict: Verdict::Problem, findings };
        let page = report.page();
        assert_eq!(page.text().lines().count(), MOST + 3, "{}", page.text());
        assert!(page.text().contains(
            "and 2 more; use --json to list all\n         Replace it (docs/operate/failures.md#data-is-damaged)\n"
        ));
        assert!(!report.is_well());
    }
}
