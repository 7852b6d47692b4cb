//! Prints a volume's write rounds (group commits) and their entries as they were written, including entries that were
//! truncated later.

use clap::Args;
use meridian_storage::FrameKind;
use meridian_terminal::colour::Severity;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::{human, output, timestamp};
use meridian_types::{ShardId, listed};
use serde_json::{Value, json};

use super::names::RegionAndStreamNames;
use crate::inspect::{
    DataDirInspector, ScannedEntry, ScannedRound, VolumeRecord, list_file_numbers, scan_file,
};

/// Options that select the rounds and entries to show.
#[derive(Debug, Args)]
pub struct EntryFilter {
    /// Show the rounds (group commits) in this volume file, with their entries.
    #[arg(long, value_name = "N")]
    file: Option<u64>,
    /// Show this round (group commit) and its entries.
    #[arg(long, value_name = "N")]
    round: Option<u64>,
    /// Show the frames and records of this shard. Give the origin region and shard number (us/3), or the form used in
    /// logs (r1.1/3).
    #[arg(long, value_name = "ORIGIN/NUMBER")]
    shard: Option<String>,
}

impl EntryFilter {
    /// Returns whether any filter option was given.
    pub fn has_any_option(&self) -> bool {
        self.file.is_some() || self.round.is_some() || self.shard.is_some()
    }
}

/// Prints the write rounds (group commits) that match `filter`, file by file.
pub fn print_write_rounds(
    data_dir: &DataDirInspector,
    filter: &EntryFilter,
    names: &RegionAndStreamNames,
    is_json: bool,
) -> CommandOutcome {
    let to_read_failure = |error: std::io::Error| CommandFailure {
        exit_code: CommandExitCode::CheckFailed,
        message: format!("cannot read the volume in {}: {error}", data_dir.root.display()),
    };
    let shard = filter.shard.as_deref().map(|text| names.parse_shard(text)).transpose()?;
    let file_numbers = list_file_numbers(data_dir.volume()).map_err(to_read_failure)?;
    if let Some(file) = filter.file.filter(|file| !file_numbers.contains(file)) {
        return Err(CommandFailure::bad_input(format!(
            "the volume has no file {file}; its files are: {}",
            listed(file_numbers.iter().map(u64::to_string))
        )));
    }
    let mut has_matches = false;
    for file in file_numbers.into_iter().filter(|file| filter.file.is_none_or(|filter| filter == *file)) {
        let scanned_file =
            scan_file(data_dir.volume(), &data_dir.identity.crc_secret, file).map_err(to_read_failure)?;
        for round in scanned_file
            .rounds
            .iter()
            .filter(|round| filter.round.is_none_or(|number| number == round.header.round_number))
        {
            let entries = shard_entries(round, shard);
            if shard.is_some() && entries.is_empty() {
                continue;
            }
            has_matches = true;
            if is_json {
                output::print_json(&round_to_json(file, round, &entries, names))?;
            } else {
                output::print_text(render_write_round(file, round, &entries, names).as_str())?;
            }
        }
    }
    if !has_matches {
        eprintln!("no matching entries in the volume");
    }
    Ok(CommandExitCode::Ok)
}

fn shard_entries(round: &ScannedRound, shard: Option<ShardId>) -> Vec<&ScannedEntry> {
    round.entries.iter().filter(|entry| shard.is_none_or(|shard| entry.shard() == shard)).collect()
}

fn render_write_round(
    file: u64,
    round: &ScannedRound,
    entries: &[&ScannedEntry],
    names: &RegionAndStreamNames,
) -> TextPage {
    let header = &round.header;
    let mut page = TextPage::default();
    let damaged_label = if round.is_intact { String::new() } else { Severity::Error.paint("  DAMAGED") };
    page.append_line(format_args!(
        "round {} in file {file} at byte {}: {}, {}{damaged_label}",
        header.round_number,
        header.byte_offset,
        format_entry_count(u64::from(header.entry_count)),
        human::format_bytes(u64::from(header.body_len))
    ));
    for entry in entries {
        page.append_line(format_args!("  {}", format_entry(entry, names)));
    }
    if round.unreadable_entry_count() > 0 {
        page.append_line(format_args!("  {} unreadable", format_entry_count(round.unreadable_entry_count())));
    }
    page
}

fn format_entry_count(count: u64) -> String {
    if count == 1 { "1 entry".to_owned() } else { format!("{} entries", human::format_count(count)) }
}

/// Formats an entry as one line.
fn format_entry(entry: &ScannedEntry, names: &RegionAndStreamNames) -> String {
    let shard = names.format_shard(entry.shard());
    match entry {
        ScannedEntry::Frame { header, location, is_moved, is_intact } => {
            let mut entry_line = format!(
                "{shard} frame {}, epoch {}, {}: ",
                header.seq,
                header.log_epoch,
                timestamp::format_utc(header.hlc.time().0)
            );
            if header.event_count > 0 {
                entry_line += &format!(
                    "{} partition {}, offsets {}..{}, ",
                    names.format_stream(header.stream),
                    header.lane().partition,
                    header.base_offset,
                    header.next_offset()
                );
            } else {
                entry_line += &format!("{:?}, ", header.kind);
            }
            entry_line +=
                &format!("{} at byte {}", human::format_bytes(u64::from(location.len)), location.byte_offset);
            if *is_moved {
                entry_line += ", rewritten";
            }
            if !is_intact {
                entry_line += &Severity::Error.paint("  DAMAGED");
            }
            entry_line
        }
        ScannedEntry::Record(record) => match record {
            VolumeRecord::EpochPromise(promise) => {
                format!(
                    "{shard} promise: rejects epochs below {}, boot {}",
                    promise.epoch, promise.boot_count
                )
            }
            VolumeRecord::Truncation { first_dropped_seq, .. } => {
                format!("{shard} truncation: from frame {first_dropped_seq}")
            }
            VolumeRecord::MovedFrame { seq, .. } => format!("{shard} moved: frame {seq} is rewritten"),
            VolumeRecord::InDoubtStateChange { doubt_start_seq: Some(from), .. } => {
                format!("{shard} doubt: frames from {from} may be missing")
            }
            VolumeRecord::InDoubtStateChange { doubt_start_seq: None, .. } => {
                format!("{shard} doubt: resolved")
            }
            VolumeRecord::AppliedSeq { through_seq, .. } => {
                format!("{shard} applied: up to frame {through_seq}")
            }
        },
    }
}

fn round_to_json(
    file: u64,
    round: &ScannedRound,
    entries: &[&ScannedEntry],
    names: &RegionAndStreamNames,
) -> Value {
    json!({
        "file": file,
        "round": round.header.round_number,
        "at": round.header.byte_offset,
        "bytes": round.header.body_len,
        "whole": round.is_intact,
        "hidden": round.unreadable_entry_count(),
        "entries": entries.iter().map(|entry| entry_to_json(entry, names)).collect::<Vec<_>>(),
    })
}

fn entry_to_json(entry: &ScannedEntry, names: &RegionAndStreamNames) -> Value {
    let shard = names.format_shard(entry.shard());
    match entry {
        ScannedEntry::Frame { header, location, is_moved, is_intact } => json!({
            "entry": "frame",
            "shard": shard,
            "seq": header.seq,
            "epoch": header.log_epoch,
            "kind": format!("{:?}", header.kind).to_lowercase(),
            "time_ms": header.hlc.time(),
            "stream": if header.kind == FrameKind::Checkpoint { 0 } else { header.stream.0 },
            "partition": if header.kind == FrameKind::Checkpoint { 0 } else { header.lane().partition.0 },
            "offset": header.base_offset,
            "events": header.event_count,
            "at": location.byte_offset,
            "bytes": location.len,
            "again": is_moved,
            "whole": is_intact,
        }),
        ScannedEntry::Record(record) => match record {
            VolumeRecord::EpochPromise(promise) => {
                json!({"entry": "promise", "shard": shard, "epoch": promise.epoch, "boot": promise.boot_count})
            }
            VolumeRecord::Truncation { first_dropped_seq, .. } => {
                json!({"entry": "truncation", "shard": shard, "from": first_dropped_seq})
            }
            VolumeRecord::MovedFrame { seq, .. } => json!({"entry": "moved", "shard": shard, "seq": seq}),
            VolumeRecord::InDoubtStateChange { doubt_start_seq, .. } => {
                json!({"entry": "doubt", "shard": shard, "from": doubt_start_seq})
            }
            VolumeRecord::AppliedSeq { through_seq, .. } => {
                json!({"entry": "applied", "shard": shard, "seq": through_seq})
            }
        },
    }
}
