//! Implements `meridian verify`, which checks that all regions that store a stream have identical data. For a
//! restricted stream, it also checks that the excluded regions store none of the data.

pub mod excluded;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join_all, join3, select_ok};
use meridian_connect::target::{ConnectionFlags, RegionClient};
use meridian_sdk::LaneExtent;
use meridian_sdk::residency::{active_regions, is_stored_in};
use meridian_sdk::v1::{Stream, StreamRegion};
use meridian_sdk::verify::{
    Copies, CopyReport, CopyStatus, LaneReport, RegionStatus, RemoteCopy, Report, verify_telling,
};
use meridian_terminal::colour::Severity;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::read_progress::ReadProgress;
use meridian_terminal::{human, output, suggest};
use meridian_types::{Lane, Offset, writer_name};
use serde::Serialize;
use tokio::time::Instant;

use self::excluded::{ExcludedRegion, ExcludedRegionStatus, check_excluded_regions, find_region_restriction};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments for `meridian verify`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream.
    stream: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to keep retrying while mirrors are behind or unreachable, or have gaps that can be filled.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = human::parse_duration)]
    wait: Duration,
    /// How long to wait for a response before reporting a region as unreachable. This does not limit the total read
    /// time.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// The output of `--json`.
#[derive(Serialize)]
struct VerifyJsonOutput {
    #[serde(flatten)]
    report: Report,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    excluded_regions: Vec<ExcludedRegion>,
}

/// Returns a handle to the stream's data in each region that `restriction` allows.
fn stream_copies_in_allowed_regions(
    regions: &[RegionClient],
    stream: &str,
    restriction: &[StreamRegion],
) -> Vec<RemoteCopy> {
    let allowed = regions.iter().filter(|region| is_stored_in(restriction, &region.name));
    allowed.map(|region| RemoteCopy::at(&region.name, stream, region.admin.clone())).collect()
}

/// Returns the stream according to the first region that responds.
async fn describe_stream(regions: &[RegionClient], stream: &str) -> Option<Stream> {
    regions.first()?;
    Some(select_ok(regions.iter().map(|region| Box::pin(region.admin.get_stream(stream)))).await.ok()?.0)
}

/// Returns whether a region lacks events of the stream that another region has.
async fn has_fillable_gap(regions: &[RegionClient], stream: &str) -> bool {
    let responses = join_all(regions.iter().map(|region| Box::pin(region.admin.list_gaps()))).await;
    let mut gaps = responses.into_iter().flatten().flatten();
    gaps.any(|gap| gap.stream == stream && !gap.is_expired && !gap.held_by.is_empty())
}

pub async fn run(args: Args) -> CommandOutcome {
    let regions = args.connection.all_region_clients(args.timeout).await?;
    let deadline = Instant::now() + args.wait;
    let (read_progress, mut has_repeated) = (ReadProgress::new(), false);
    let (report, excluded_regions) = loop {
        let mut copies = stream_copies_in_allowed_regions(&regions, &args.stream, &[]);
        // Compare all regions while looking up the stream's region restriction, so that an outage costs one timeout
        // instead of two. If the stream is restricted, start again with only its regions.
        let lookup = async { find_region_restriction(&regions, &args.stream).await.map_or(Ok(()), Err) };
        let comparison = async {
            Ok(verify_telling(&args.stream, &copies, &|progress| read_progress.update(progress)).await)
        };
        let gap_check = async { Instant::now() < deadline && has_fillable_gap(&regions, &args.stream).await };
        let (before, had_fillable_gap, result) = join3(
            describe_stream(&regions, &args.stream),
            gap_check,
            futures::future::try_join(lookup, comparison),
        )
        .await;
        let (report, excluded) = match result {
            Ok(((), report)) => (report, Vec::new()),
            Err(restriction) => {
                copies = stream_copies_in_allowed_regions(&regions, &args.stream, &restriction);
                if copies.is_empty() {
                    let message = format!(
                        "cannot verify stream {}: its regions ({}) were removed, or are missing from the cluster \
                         file; see `meridian region list`",
                        args.stream,
                        active_regions(&restriction).join(", ")
                    );
                    return Err(CommandFailure { exit_code: CommandExitCode::Unreachable, message });
                }
                let nodes = args.connection.node_clients_by_region(args.timeout).await?;
                let report =
                    verify_telling(&args.stream, &copies, &|progress| read_progress.update(progress)).await;
                (report, check_excluded_regions(&nodes, &args.stream, &restriction).await)
            }
        };
        // A move gives the frames new headers, so digests from both sides of its switch differ.
        if !could_regions_converge(&report)
            && !std::mem::replace(&mut has_repeated, true)
            && let Some((before, after)) = before.zip(describe_stream(&regions, &args.stream).await)
            && (before.shards != after.shards || before.shard_move.is_some() || after.shard_move.is_some())
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        // A lane lacks events, like a damaged one, until its region has filled the gap.
        if had_fillable_gap && !could_regions_converge(&report) {
            while Instant::now() < deadline && has_fillable_gap(&regions, &args.stream).await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            continue;
        }
        if has_verification_passed(&report, &excluded)
            || Instant::now() >= deadline
            || !could_regions_converge(&report)
        {
            break (report, excluded);
        }
        wait_for_equal_end_offsets(&copies, deadline).await;
    };
    read_progress.finish();
    if let Some(failure) = no_response_failure(&report) {
        if let Some(region) = regions.first().filter(|_| failure.exit_code == CommandExitCode::Rejected) {
            suggest::with_stream_suggestions(
                &region.admin,
                &args.stream,
                region.admin.get_stream(&args.stream).await,
            )
            .await?;
        }
        return Err(failure);
    }
    let agree = has_verification_passed(&report, &excluded_regions);
    if args.json {
        output::print_json(&VerifyJsonOutput { report: Report { agree, ..report }, excluded_regions })?;
    } else {
        print_verify_report(&report)?;
        excluded_regions.iter().try_for_each(output::print_line)?;
    }
    Ok(if agree { CommandExitCode::Ok } else { CommandExitCode::CheckFailed })
}

fn has_verification_passed(report: &Report, excluded_regions: &[ExcludedRegion]) -> bool {
    report.agree
        && excluded_regions.iter().all(|region| {
            matches!(region.status, ExcludedRegionStatus::Empty | ExcludedRegionStatus::NoEvents)
        })
}

/// Waits until all regions report the same end offsets, or until the deadline, so that the stream is not reread while
/// mirrors are still behind.
async fn wait_for_equal_end_offsets(copies: &[RemoteCopy], deadline: Instant) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let lanes = join_all(copies.iter().map(Copies::lanes)).await;
        let end_offsets: Vec<_> = lanes.into_iter().map(|lanes| lanes.map(lane_end_offsets)).collect();
        if Instant::now() >= deadline
            || end_offsets.iter().all(|copy| copy.is_ok() && *copy == end_offsets[0])
        {
            return;
        }
    }
}

fn lane_end_offsets(lanes: Vec<LaneExtent>) -> BTreeMap<Lane, Offset> {
    // Ignore empty lanes, because a region may omit a lane for which it stores nothing.
    let non_empty_lanes = lanes.into_iter().filter(|extent| extent.end > Offset::ZERO);
    non_empty_lanes.map(|extent| (extent.lane, extent.end)).collect()
}

/// Returns whether waiting could make the regions agree, that is, whether no data differs or is damaged.
fn could_regions_converge(report: &Report) -> bool {
    report
        .lanes
        .iter()
        .flat_map(|lane| &lane.copies)
        .all(|copy| !matches!(copy.status, CopyStatus::Differs { .. } | CopyStatus::Damaged { .. }))
}

/// Returns a connection or rejection error if no region responded, so that this is not reported as a data mismatch.
fn no_response_failure(report: &Report) -> Option<CommandFailure> {
    if report.silent_regions() < report.regions.len() {
        return None;
    }
    let mut exit_code = CommandExitCode::Unreachable;
    let mut lines = Vec::new();
    for region in &report.regions {
        match &region.status {
            RegionStatus::Refused { error } => {
                exit_code = CommandExitCode::Rejected;
                lines.push(format!("region {}: {error}", region.region));
            }
            RegionStatus::Unreachable { error } => lines.push(format!("region {}: {error}", region.region)),
            RegionStatus::Answered => {}
        }
    }
    Some(CommandFailure { exit_code, message: lines.join("\n") })
}

/// Prints a report as text.
pub fn print_verify_report(report: &Report) -> Result<(), CommandFailure> {
    let regions: Vec<&str> = report.regions.iter().map(|region| region.region.as_str()).collect();
    let origins = OriginNames::from_report(report);
    let mut header = format!("{:>9} {:<10}", "PARTITION", "ORIGIN");
    for region in &regions {
        header += &format!(" {region:>16}");
    }
    output::print_line(format_args!("{header}  BLAKE3"))?;
    for lane in &report.lanes {
        let mut row = format!("{:>9} {:<10}", lane.partition, origins.name(lane));
        for copy in &lane.copies {
            row += &format!(
                " {}",
                lane_copy_status_tone(copy).paint(format_args!("{:>16}", lane_copy_status_cell(copy)))
            );
        }
        let digest = lane.copies.iter().find_map(|copy| copy.digest.as_deref()).unwrap_or_default();
        let short_digest = if lane.agree { digest.get(..16).unwrap_or_default() } else { "-" };
        output::print_line(format_args!("{row}  {short_digest}"))?;
    }
    for region in &report.regions {
        match &region.status {
            RegionStatus::Answered => {}
            RegionStatus::Unreachable { error } => {
                output::print_line(format_args!("region {} is unreachable: {error}", region.region))?;
            }
            RegionStatus::Refused { error } => {
                output::print_line(format_args!("region {} rejected the request: {error}", region.region))?;
            }
        }
    }
    for lane in report.disagreeing() {
        for problem in
            lane.copies.iter().filter_map(|copy| describe_lane_copy_problem(lane, &origins.name(lane), copy))
        {
            output::print_line(problem)?;
        }
    }
    output::print_line(format_args!("{}: {}", report.stream, format_verify_summary(report)))
}

/// The latest incarnation of each origin region in a report. Used to label the lanes that were written before a
/// restore.
struct OriginNames<'a>(BTreeMap<&'a str, u16>);

impl<'a> OriginNames<'a> {
    fn from_report(report: &'a Report) -> Self {
        let mut latest_incarnation_by_region = BTreeMap::new();
        for lane in &report.lanes {
            let incarnation: &mut u16 = latest_incarnation_by_region.entry(lane.origin.as_str()).or_default();
            *incarnation = lane.incarnation.max(*incarnation);
        }
        Self(latest_incarnation_by_region)
    }

    fn name(&self, lane: &LaneReport) -> String {
        let latest_incarnation = self.0.get(lane.origin.as_str()).copied().unwrap_or(lane.incarnation);
        writer_name(&lane.origin, lane.incarnation, latest_incarnation)
    }
}

/// Summarises the report, distinguishing data that differs from mirrors that are only behind.
fn format_verify_summary(report: &Report) -> String {
    if report.agree {
        let names: Vec<&str> = report.regions.iter().map(|region| region.region.as_str()).collect();
        let regions =
            format!("{} ({})", human::format_count_with_noun(names.len() as u64, "region"), names.join(", "));
        let lanes = human::format_count_with_noun(report.lanes.len() as u64, "lane");
        let (events, notes) = (human::format_event_count(report.events), format_retention_notes(report));
        return match report.events {
            _ if report.lanes.is_empty() => format!("no events yet in {regions}"),
            _ if notes.is_empty() => format!("{events} in {lanes}, byte-identical in {regions}"),
            0 => format!("0 events compared{notes}"),
            _ => format!("{events} in {lanes}, byte-identical in the regions that retain them{notes}"),
        };
    }
    if !could_regions_converge(report) {
        return "the data DIFFERS between regions".to_owned();
    }
    let iter_copies = || report.lanes.iter().flat_map(|lane| &lane.copies);
    let any_copy_behind = iter_copies().any(|copy| matches!(copy.status, CopyStatus::Behind { .. }));
    let has_unavailable_copies = report.silent_regions() > 0
        || iter_copies()
            .any(|copy| matches!(copy.status, CopyStatus::Unreachable | CopyStatus::Refused { .. }));
    let reason = match (any_copy_behind, has_unavailable_copies) {
        (true, true) => "some mirrors are behind and some regions are unavailable",
        (true, false) => "some mirrors are behind (use `--wait 30s` to wait for them)",
        _ => "some regions are unavailable",
    };
    format!("cannot complete the verification: {reason}; the data compared so far is identical")
}

/// Describes the events that only some regions still retain. Empty if all regions retain the same events.
fn format_retention_notes(report: &Report) -> String {
    let (mut deleted_by_region, mut retained_events) = (BTreeMap::<&str, u64>::new(), 0);
    for lane in &report.lanes {
        let first_offset = lane.copies.iter().filter_map(|copy| copy.start).min().unwrap_or_default();
        let end_offset = lane.copies.iter().filter_map(|copy| copy.end).max().unwrap_or(first_offset);
        retained_events += Offset(end_offset).count_since(Offset(first_offset));
        for copy in lane.copies.iter().filter(|copy| copy.start > Some(first_offset)) {
            *deleted_by_region.entry(copy.region.as_str()).or_default() +=
                Offset(copy.start.unwrap_or(first_offset)).count_since(Offset(first_offset));
        }
    }
    let describe_deleted = |(region, events): (&str, u64)| {
        format!(
            "; region {region} no longer stores {} (deleted by retention)",
            human::format_event_count(events)
        )
    };
    let mut clauses: Vec<String> = deleted_by_region.into_iter().map(describe_deleted).collect();
    if retained_events > report.events && !clauses.is_empty() {
        clauses.push(format!(
            "; only one region retains {}",
            human::format_event_count(retained_events - report.events)
        ));
    }
    clauses.concat()
}

/// Shows differing or damaged data as an error, and lag or unavailability as a warning.
fn lane_copy_status_tone(copy: &CopyReport) -> Severity {
    match copy.status {
        CopyStatus::Ok => Severity::Normal,
        CopyStatus::Differs { .. } | CopyStatus::Damaged { .. } => Severity::Error,
        CopyStatus::Behind { .. } | CopyStatus::Unreachable | CopyStatus::Refused { .. } => Severity::Warning,
    }
}

fn lane_copy_status_cell(copy: &CopyReport) -> String {
    let range_text = match (copy.start, copy.end) {
        (Some(0), Some(end)) => end.to_string(),
        (Some(start), Some(end)) => format!("{start}..{end}"),
        _ => String::new(),
    };
    match copy.status {
        CopyStatus::Ok => range_text,
        CopyStatus::Behind { behind_by } => format!("{range_text} (-{behind_by})"),
        CopyStatus::Differs { .. } => "DIFFERS".to_owned(),
        CopyStatus::Damaged { .. } => "DAMAGED".to_owned(),
        CopyStatus::Unreachable => "unreachable".to_owned(),
        CopyStatus::Refused { .. } => "refused".to_owned(),
    }
}

/// Describes the problem with one region's data for a lane. Returns `None` if there is none or the whole region is
/// unreachable.
fn describe_lane_copy_problem(lane: &LaneReport, origin: &str, copy: &CopyReport) -> Option<String> {
    let location = format!("partition {} from {origin}: region {}", lane.partition, copy.region);
    let format_range = || format!("{}..{}", copy.start.unwrap_or_default(), copy.end.unwrap_or_default());
    match &copy.status {
        CopyStatus::Ok | CopyStatus::Unreachable => None,
        CopyStatus::Behind { behind_by } if copy.start == copy.end => {
            Some(format!("{location} is behind by {behind_by} (it has no events yet)"))
        }
        CopyStatus::Behind { behind_by } => {
            Some(format!("{location} is behind by {behind_by} (it has offsets {})", format_range()))
        }
        CopyStatus::Differs { differs_at, from } => {
            Some(format!("{location} differs from {from} at offset {differs_at}"))
        }
        CopyStatus::Damaged { damaged_at: Some(offset), damage } => {
            Some(format!("{location} is damaged at offset {offset}: {damage}"))
        }
        CopyStatus::Damaged { damaged_at: None, damage } => Some(format!("{location} is damaged: {damage}")),
        CopyStatus::Refused { error } => Some(format!("{location} rejected the request: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::verify::RegionReport;

    use super::*;

    fn lane(origin: &str, incarnation: u16) -> LaneReport {
        LaneReport {
            stream: "s".into(),
            partition: 0,
            origin: origin.into(),
            incarnation,
            agree: true,
            copies: vec![],
        }
    }

    fn report(regions: &[&str], lanes: Vec<LaneReport>) -> Report {
        let region =
            |name: &&str| RegionReport { region: (*name).to_owned(), status: RegionStatus::Answered };
        let regions = regions.iter().map(region).collect();
        Report { agree: true, events: lanes.len() as u64, stream: "s".into(), regions, lanes }
    }

    #[test]
    fn labels_past_incarnations() {
        let report = report(&["us"], vec![lane("us", 1), lane("us", 2), lane("eu", 2)]);
        let origins = OriginNames::from_report(&report);
        let names: Vec<String> = report.lanes.iter().map(|lane| origins.name(lane)).collect();
        assert_eq!(names, ["us@1", "us", "eu"]);
    }

    #[test]
    fn names_region_with_shorter_retention() {
        let summary_for = |regions: &[&str], events| {
            let make_copy_report = |region: &&str| CopyReport {
                region: (*region).to_owned(),
                start: Some(if *region == "eu" { 50 } else { 0 }),
                end: Some(50),
                digest: None,
                status: CopyStatus::Ok,
            };
            let lane = LaneReport { copies: regions.iter().map(make_copy_report).collect(), ..lane("us", 1) };
            format_verify_summary(&Report { events, ..report(regions, vec![lane]) })
        };
        assert_eq!(
            summary_for(&["us", "eu", "ap"], 50),
            "50 events in 1 lane, byte-identical in the regions that retain them; region eu no longer stores 50 events (deleted by retention)"
        );
        assert_eq!(
            summary_for(&["us", "eu"], 0),
            "0 events compared; region eu no longer stores 50 events (deleted by retention); only one region retains 50 events"
        );
    }

    #[test]
    fn uses_singular_for_one_region() {
        assert_eq!(format_verify_summary(&report(&["us"], vec![])), "no events yet in 1 region (us)");
        let two_region_report = report(&["us", "eu"], vec![lane("us", 1)]);
        assert_eq!(
            format_verify_summary(&two_region_report),
            "1 event in 1 lane, byte-identical in 2 regions (us, eu)"
        );
    }
}
