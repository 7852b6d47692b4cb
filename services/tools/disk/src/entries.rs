//! Prints individual rounds of a volume and their entries as they were written, including entries that were truncated
//! later.

use clap::Args;
use meridian_terminal::colour::Tone;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output::Page;
use meridian_terminal::{human, moment, output};
use meridian_types::{ShardId, listed};
use serde_json::{Value, json};

use super::names::Names;
use crate::inspect::{DataFolder, Record, ScannedEntry, ScannedRound, files, scan};

/// Options that select the rounds and entries to show.
#[derive(Debug, Args)]
pub struct Wanted {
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

impl Wanted {
    /// Returns whether any filter option was given.
    pub fn is_some(&self) -> bool {
        self.file.is_some() || self.round.is_some() || self.shard.is_some()
    }
}

/// Prints the matching rounds, file by file.
pub fn print(folder: &DataFolder, wanted: &Wanted, names: &Names, is_json: bool) -> Outcome {
    let failed = |error: std::io::Error| Failure {
        exit: Exit::NotSo,
        message: format!("cannot read the volume in {}: {error}", folder.root.display()),
    };
    let shard = wanted.shard.as_deref().map(|text| names.find(text)).transpose()?;
    let there = files(folder.volume()).map_err(failed)?;
    if let Some(file) = wanted.file.filter(|file| !there.contains(file)) {
        return Err(Failure::input(format!(
            "the volume has no file {file}; its files are: {}",
            listed(there.iter().map(u64::to_string))
        )));
    }
    let mut found = false;
    for file in there.into_iter().filter(|file| wanted.file.is_none_or(|wanted| wanted == *file)) {
        let scanned = scan(folder.volume(), &folder.identity.secret, file).map_err(failed)?;
        for round in
            scanned.rounds.iter().filter(|round| wanted.round.is_none_or(|no| no == round.header.number))
        {
            let entries = of_shard(round, shard);
            if shard.is_some() && entries.is_empty() {
                continue;
            }
            found = true;
            if is_json {
                output::json(&row(file, round, &entries, names))?;
            } else {
                output::text(page(file, round, &entries, names).text())?;
            }
        }
    }
    if !found {
        eprintln!("no matching entries in the volume");
    }
    Ok(Exit::Ok)
}

fn of_shard(round: &ScannedRound, shard: Option<ShardId>) -> Vec<&ScannedEntry> {
    round.entries.iter().filter(|entry| shard.is_none_or(|shard| entry.shard() == shard)).collect()
}

fn page(file: u64, round: &ScannedRound, entries: &[&ScannedEntry], names: &Names) -> Page {
    let header = &round.header;
    let mut page = Page::default();
    let damage = if round.is_whole { String::new() } else { Tone::Bad.paint("  DAMAGED") };
    page.line(format_args!(
        "round {} in file {file} at byte {}: {}, {}{damage}",
        header.number,
        header.at,
        entries_of(u64::from(header.entries)),
        human::bytes(u64::from(header.body_len))
    ));
    for entry in entries {
        page.line(format_args!("  {}", told(entry, names)));
    }
    if round.hidden() > 0 {
        page.line(format_args!("  {} unreadable", entries_of(round.hidden())));
    }
    page
}

fn entries_of(count: u64) -> String {
    if count == 1 { "1 entry".to_owned() } else { format!("{} entries", human::count(count)) }
}

/// Formats an entry as one line.
fn told(entry: &ScannedEntry, names: &Names) -> String {
    let shard = names.shard(entry.shard());
    match entry {
        ScannedEntry::Frame { header, place, is_moved, is_whole } => {
            let mut text = format!(
                "{shard} frame {}, epoch {}, {}: ",
                header.seq,
                header.log_epoch,
                moment::text(header.hlc.time().0)
            );
            if header.events > 0 {
                text += &format!(
                    "{} partition {}, offsets {}..{}, ",
                    names.stream(header.stream),
                    header.partition,
                    header.base_offset,
                    header.next_offset()
                );
            } else {
                text += &format!("{:?}, ", header.kind);
            }
            text += &format!("{} at byte {}", human::bytes(u64::from(place.len)), place.at);
            if *is_moved {
                text += ", rewritten";
            }
            if !is_whole {
                text += &Tone::Bad.paint("  DAMAGED");
            }
            text
        }
        ScannedEntry::Record(record) => match record {
            Record::Promise(promise) => {
                format!("{shard} promise: rejects epochs below {}, boot {}", promise.epoch, promise.boot)
            }
            Record::Truncation { from, .. } => format!("{shard} truncation: from frame {from}"),
            Record::Moved { seq, .. } => format!("{shard} moved: frame {seq} is rewritten"),
            Record::Doubt { from: Some(from), .. } => {
                format!("{shard} doubt: frames from {from} may be missing")
            }
            Record::Doubt { from: None, .. } => format!("{shard} doubt: resolved"),
            Record::Applied { through, .. } => format!("{shard} applied: up to frame {through}"),
        },
    }
}

fn row(file: u64, round: &ScannedRound, entries: &[&ScannedEntry], names: &Names) -> Value {
    json!({
        "file": file,
        "round": round.header.number,
        "at": round.header.at,
        "bytes": round.header.body_len,
        "whole": round.is_whole,
        "hidden": round.hidden(),
        "entries": entries.iter().map(|entry| entry_row(entry, names)).collect::<Vec<_>>(),
    })
}

fn entry_row(entry: &ScannedEntry, names: &Names) -> Value {
    let shard = names.shard(entry.shard());
    match entry {
        ScannedEntry::Frame { header, place, is_moved, is_whole } => json!({
            "entry": "frame",
            "shard": shard,
            "seq": header.seq,
            "epoch": header.log_epoch,
            "kind": format!("{:?}", header.kind).to_lowercase(),
            "time_ms": header.hlc.time(),
            "stream": header.stream,
            "partition": header.partition,
            "offset": header.base_offset,
            "events": header.events,
            "at": place.at,
            "bytes": place.len,
            "again": is_moved,
            "whole": is_whole,
        }),
        ScannedEntry::Record(record) => match record {
            Record::Promise(promise) => {
                json!({"entry": "promise", "shard": shard, "epoch": promise.epoch, "boot": promise.boot})
            }
            Record::Truncation { from, .. } => json!({"entry": "truncation", "shard": shard, "from": from}),
            Record::Moved { seq, .. } => json!({"entry": "moved", "shard": shard, "seq": seq}),
            Record::Doubt { from, .. } => json!({"entry": "doubt", "shard": shard, "from": from}),
            Record::Applied { through, .. } => json!({"entry": "applied", "shard": shard, "seq": through}),
        },
    }
}
