//! Implements `meridian gap list`. A gap is a range of events that a region lacks. Either the events were deleted in
//! other regions before this region mirrored them, or they were dropped because a disk was full.

use std::time::Duration;

use clap::{Args, Subcommand};
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::RegionGap;
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::{human, output, suggest, timestamp};
use meridian_types::Offset;
use serde::Serialize;

use crate::fan_out::{SLOW_REGION_TIMEOUT, query_regions, selected_region_clients};

/// Subcommands of `meridian gap`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the events that each region is missing, with the time and cause of each gap.
    List(ListGapsArgs),
}

/// Arguments for `gap list`.
#[derive(Debug, Args)]
pub struct ListGapsArgs {
    /// List only this stream's gaps.
    stream: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// A gap in the command's output.
#[derive(Debug, Serialize)]
struct GapRow {
    /// The region that is missing the events.
    region: String,
    stream: String,
    partition: u32,
    /// The region in which the events were published.
    origin: String,
    #[serde(rename = "first")]
    first_offset: u64,
    #[serde(rename = "last")]
    last_offset: u64,
    #[serde(rename = "events")]
    missing_events: u64,
    #[serde(rename = "since_ms")]
    skipped_at_ms: u64,
    /// Time at which the last missing event was received.
    #[serde(rename = "newest_ms")]
    last_missing_event_at_ms: u64,
    /// Regions that could not be asked for the missing events, because they were unreachable.
    #[serde(rename = "unasked")]
    unreachable_regions: Vec<String>,
    /// Whether this region's retention would have deleted the missing events by now.
    #[serde(rename = "expired")]
    is_past_retention: bool,
    /// Regions from which readers can still fetch the missing events.
    #[serde(rename = "held_by")]
    available_in_regions: Vec<String>,
    /// Whether the region stored the events but dropped them because its disk was full.
    #[serde(rename = "dropped_early")]
    was_dropped_for_disk_space: bool,
}

impl GapRow {
    fn new(region: &str, gap: RegionGap) -> Self {
        Self {
            region: region.to_owned(),
            stream: gap.stream,
            partition: gap.lane.map_or(0, |lane| lane.partition),
            origin: gap.origin_region,
            first_offset: gap.first,
            last_offset: gap.next.saturating_sub(1),
            missing_events: Offset(gap.next).count_since(Offset(gap.first)),
            skipped_at_ms: gap.since_ms,
            last_missing_event_at_ms: gap.newest_ms,
            unreachable_regions: gap.unasked,
            is_past_retention: gap.is_expired,
            available_in_regions: gap.held_by,
            was_dropped_for_disk_space: gap.dropped_early,
        }
    }

    fn reason(&self) -> String {
        let mut reason = match self.was_dropped_for_disk_space {
            true => format!("deleted early: a disk in {} was full", self.region),
            false => format!("deleted before {} had mirrored them", self.region),
        };
        if !self.unreachable_regions.is_empty() {
            reason += &format!(", and {} could not be reached", self.unreachable_regions.join(" and "));
        }
        if !self.available_in_regions.is_empty() {
            reason += &format!("; readers fetch them from {}", self.available_in_regions.join(" or "));
        } else if self.is_past_retention {
            reason += "; this region's retention would have deleted them by now anyway";
        }
        reason
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    let Command::List(args) = command;
    if let Some(stream) = &args.stream {
        // Check that the stream exists, since a mistyped name would also show no gaps.
        let admin = args.connection.any_region_client(args.timeout)?.admin();
        suggest::with_stream_suggestions(&admin, stream, admin.get_stream(stream).await).await?;
    }
    let regions = selected_region_clients(&args.connection, args.timeout).await?;
    let responses = query_regions(&regions, SLOW_REGION_TIMEOUT, |region| region.admin.list_gaps());
    let responses = responses.await.map_err(|(_, error)| error)?;
    let mut rows = Vec::new();
    for (region, gaps) in responses.responses {
        rows.extend(gaps.into_iter().map(|gap| GapRow::new(&region.name, gap)));
    }
    rows.retain(|row| args.stream.as_ref().is_none_or(|stream| row.stream == *stream));
    for region in &responses.unreachable_regions {
        eprintln!("meridian: region {region} is unreachable; its gaps are not listed");
    }
    if args.json {
        output::print_json(&rows)?;
    } else if rows.is_empty() && responses.unreachable_regions.is_empty() {
        eprintln!("no events are missing");
    } else if rows.is_empty() {
        eprintln!("no events are missing in the other regions");
    } else {
        output::print_text(render_page(&rows).as_str())?;
    }
    Ok(CommandExitCode::Ok)
}

fn render_page(rows: &[GapRow]) -> output::TextPage {
    let mut page = output::TextPage::default();
    let mut add_row = |region: &str,
                       stream: &str,
                       partition: &str,
                       origin: &str,
                       offset_range_text: &str,
                       since: &str,
                       reason: &str| {
        page.append_line(format_args!(
            "{region:<10} {stream:<24} {partition:>9}  {origin:<10} {offset_range_text:>25}  {since:<20}  {reason}"
        ));
    };
    add_row("REGION", "STREAM", "PARTITION", "ORIGIN", "MISSING", "SINCE", "REASON");
    for row in rows {
        let offset_range_text = match row.missing_events {
            1 => human::format_count(row.first_offset),
            _ => format!(
                "{} to {}",
                human::format_count(row.first_offset),
                human::format_count(row.last_offset)
            ),
        };
        let (partition, since) = (row.partition.to_string(), timestamp::format_utc(row.skipped_at_ms));
        add_row(&row.region, &row.stream, &partition, &row.origin, &offset_range_text, &since, &row.reason());
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_missing_offsets_and_reason() {
        let build_gap = |first, next, unasked: &[&str], is_expired| RegionGap {
            stream: "orders".into(),
            origin_region: "us".into(),
            first,
            next,
            since_ms: 1_766_547_102_000,
            unasked: unasked.iter().map(|name| (*name).to_owned()).collect(),
            is_expired,
            ..RegionGap::default()
        };
        let recoverable_gap = RegionGap { held_by: vec!["ap".into()], ..build_gap(7, 8, &["ap"], true) };
        let full_disk_gap = RegionGap { dropped_early: true, ..build_gap(0, 7, &[], false) };
        let rows = [
            build_gap(1_000, 23_292, &[], true),
            build_gap(7, 8, &["ap"], false),
            recoverable_gap,
            full_disk_gap,
        ];
        let rows = rows.map(|gap| GapRow::new("eu", gap));
        let page = render_page(&rows);
        let lines: Vec<Vec<&str>> =
            page.as_str().lines().map(|line| line.split_whitespace().collect()).collect();
        let line_at = |index: usize| lines[index].join(" ");
        assert_eq!(
            line_at(1),
            "eu orders 0 us 1,000 to 23,291 2025-12-24T03:31:42Z deleted before eu had mirrored them; this region's retention would have deleted them by now anyway"
        );
        assert_eq!(
            line_at(2),
            "eu orders 0 us 7 2025-12-24T03:31:42Z deleted before eu had mirrored them, and ap could not be reached"
        );
        assert!(line_at(3).ends_with("and ap could not be reached; readers fetch them from ap"));
        assert!(line_at(4).ends_with("deleted early: a disk in eu was full"));
    }
}
