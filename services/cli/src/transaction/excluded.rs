//! Implements `meridian transaction excluded`, which lists and exports the commits that forced moves have excluded.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_connect::target::ConnectionFlags;
use meridian_ingest::event_json::{EventJson, RegionNames};
use meridian_sdk::{Admin, ConsumedEvent, Reason, SdkError, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, output, suggest, table, timestamp};
use meridian_types::{Hlc, RegionId};
use serde::Serialize;

const MAX_CONCURRENT_LISTINGS: usize = 16;

/// Arguments for `transaction excluded`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// List only the transactions that wrote to this stream. Their events in other streams are included.
    stream: Option<String>,
    /// Print each transaction as one line of JSON, with its events in the format that `publish` accepts. Requires
    /// the `consume` permission.
    #[arg(long)]
    events: bool,
    /// With --events, also print transactions that may lack events, for example because the old home is lost.
    #[arg(long, requires = "events")]
    allow_incomplete: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

#[derive(Serialize)]
struct ExcludedCommit {
    /// The producer ID and the transaction number.
    id: String,
    origin: String,
    committed_at_ms: u64,
    /// Whether all events of the old home have arrived.
    complete: bool,
    /// By stream name.
    event_counts: BTreeMap<String, u64>,
    #[serde(skip)]
    parts: Vec<(String, v1::ExcludedCommitPart)>,
}

#[derive(Serialize)]
struct CommitWithEvents<'a> {
    #[serde(flatten)]
    commit: &'a ExcludedCommit,
    /// By stream name.
    events: BTreeMap<&'a str, Vec<EventJson<'a>>>,
}

pub async fn run(args: Args) -> CommandOutcome {
    let admin = &args.connection.region_client(args.timeout)?.admin();
    if let Some(stream) = &args.stream {
        let result = admin.get_stream(stream).await;
        suggest::with_stream_suggestions(admin, stream, result).await?;
    }
    let topology = admin.topology().await?;
    let regions = topology.regions.into_iter().chain(topology.removed_regions);
    let regions: RegionNames =
        regions.filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name))).collect();
    let (mut commits, is_complete) = Box::pin(list_commits(admin, &regions)).await?;
    commits
        .retain(|commit| args.stream.as_ref().is_none_or(|stream| commit.event_counts.contains_key(stream)));
    if args.events {
        for commit in commits {
            Box::pin(print_events(admin, commit, &regions, args.allow_incomplete)).await?;
        }
        if !is_complete && !args.allow_incomplete {
            let message = "the export may lack transactions; try again when all events of the old home have arrived, or pass --allow-incomplete";
            return Err(CommandFailure { exit_code: CommandExitCode::Unreachable, message: message.into() });
        }
    } else if args.json {
        output::print_json(&commits)?;
    } else if commits.is_empty() {
        eprintln!("no excluded commit was found");
    } else {
        let columns = [
            Text("transaction"),
            Text("origin"),
            Text("committed"),
            Text("streams"),
            Number("events"),
            Text("complete"),
        ];
        let to_cells = |commit: ExcludedCommit| {
            vec![
                commit.id,
                commit.origin,
                timestamp::format_utc(commit.committed_at_ms),
                Vec::from_iter(commit.event_counts.keys().map(String::as_str)).join(", "),
                commit.event_counts.values().sum::<u64>().to_string(),
                (if commit.complete { "yes" } else { "unknown" }).to_owned(),
            ]
        };
        output::print_text(table::table_page(&columns, commits.into_iter().map(to_cells)).as_str())?;
    }
    Ok(CommandExitCode::Ok)
}

/// Returns the excluded commits of all of the tenant's home streams, oldest first, and whether the list is complete.
async fn list_commits(
    admin: &Admin,
    regions: &RegionNames,
) -> Result<(Vec<ExcludedCommit>, bool), CommandFailure> {
    let has_moved = |stream: &v1::Stream| stream.home.as_ref().is_some_and(|home| !home.segments.is_empty());
    let names = admin.list_streams().await?.into_iter().filter(has_moved).filter_map(|stream| stream.name);
    let list = |name: v1::StreamRef| async move {
        let result = admin.list_excluded_commits(&name.stream).await;
        (name.stream, result)
    };
    let mut listings = futures::stream::iter(names).map(list).buffered(MAX_CONCURRENT_LISTINGS);
    let mut parts: Vec<(String, v1::ExcludedCommitPart)> = Vec::new();
    let mut incomplete_origins: Vec<v1::Origin> = Vec::new();
    let mut has_all_streams = true;
    while let Some((stream, result)) = listings.next().await {
        let listing = match result {
            Err(SdkError::Refused(error)) if error.reason == Reason::PlacementRefused => {
                eprintln!("meridian: cannot search stream {stream}: {}", error.message);
                has_all_streams = false;
                continue;
            }
            result => result?,
        };
        parts.extend(listing.parts.into_iter().map(|part| (stream.clone(), part)));
        incomplete_origins.retain(|origin| !listing.incomplete_origins.contains(origin));
        incomplete_origins.extend(listing.incomplete_origins);
    }
    let region_name = |origin: v1::Origin| {
        let name = u16::try_from(origin.region).ok().and_then(|id| regions.get(&RegionId(id)));
        name.map_or("?", String::as_str)
    };
    for origin in &incomplete_origins {
        eprintln!(
            "meridian: the list may be incomplete: region {} is unreachable, or has events that have not arrived yet",
            region_name(*origin)
        );
    }
    let mut commits: BTreeMap<(i64, i32), ExcludedCommit> = BTreeMap::new();
    for (stream, part) in parts {
        let origin = part.lane.and_then(|lane| lane.origin).unwrap_or_default();
        let commit =
            commits.entry((part.producer_id, part.transaction_number)).or_insert_with(|| ExcludedCommit {
                id: format!("{}-{}", part.producer_id, part.transaction_number),
                origin: region_name(origin).to_owned(),
                committed_at_ms: Hlc(part.commit_hlc).time().0,
                complete: has_all_streams && !incomplete_origins.contains(&origin),
                event_counts: BTreeMap::new(),
                parts: Vec::new(),
            });
        *commit.event_counts.entry(stream.clone()).or_default() += part.events;
        commit.parts.push((stream, part));
    }
    // The clocks of shards differ, but a producer's transactions must stay in order.
    let mut latest_times = BTreeMap::<i64, u64>::new();
    for ((producer, _), commit) in &mut commits {
        let latest = latest_times.entry(*producer).or_default();
        commit.committed_at_ms = commit.committed_at_ms.max(*latest);
        *latest = commit.committed_at_ms;
    }
    let mut commits = Vec::from_iter(commits.into_values());
    commits.sort_by_key(|commit| commit.committed_at_ms);
    Ok((commits, has_all_streams && incomplete_origins.is_empty()))
}

async fn print_events(
    admin: &Admin,
    mut commit: ExcludedCommit,
    regions: &RegionNames,
    allow_incomplete: bool,
) -> Result<(), CommandFailure> {
    let mut events: BTreeMap<&str, Vec<ConsumedEvent>> = BTreeMap::new();
    for (stream, part) in &commit.parts {
        let part_events = admin.read_excluded_commit(stream, *part).await?;
        commit.complete &= part_events.len() as u64 == part.events;
        events.entry(stream.as_str()).or_default().extend(part_events);
    }
    if !commit.complete && !allow_incomplete {
        let message = format!(
            "transaction {} may lack events; try again when all events of region {} have arrived, or pass --allow-incomplete",
            commit.id, commit.origin
        );
        return Err(CommandFailure { exit_code: CommandExitCode::Unreachable, message });
    }
    let rows = events.iter().map(|(stream, events)| {
        (*stream, Vec::from_iter(events.iter().map(|event| EventJson::new(event, regions))))
    });
    let line = serde_json::to_string(&CommitWithEvents { commit: &commit, events: rows.collect() });
    output::print_line(line.map_err(|error| output::output_write_failure(error.into()))?)
}
