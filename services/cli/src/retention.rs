//! Stream retention: the retention options, `meridian stream trim` and `meridian stream explain`.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use meridian_connect::target::{ConnectionFlags, RegionClient};
use meridian_sdk::v1::get_retention_request::WhatIf;
use meridian_sdk::v1::{GetRetentionResponse, KeptLane, StreamSettings};
use meridian_sdk::{Admin, SdkError};
use meridian_terminal::change::{ChangeArgs, Confirm, consequences_to_json};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest, timestamp};
use meridian_types::{Cursor, Lane, Offset, StreamId, Timestamp, writer_name};
use serde::Serialize;
use serde_json::json;

use crate::consume;
use crate::fan_out::{SLOW_REGION_TIMEOUT, query_regions, selected_region_clients};

/// The value that means "no limit" in a region's retention override. Users write `forever` or `all`.
const UNLIMITED_RETENTION: u64 = u64::MAX;
const UNLIMITED_TIME_KEYWORD: &str = "forever";
const UNLIMITED_SIZE_KEYWORD: &str = "all";
/// Shortest retention time that a stream accepts.
const MIN_RETENTION: Duration = Duration::from_secs(60);
/// How long a region keeps mirrored events that had already expired on arrival, unless the stream's retention is
/// shorter.
const LATE_MIRRORED_EVENT_RETENTION_MS: u64 = 3_600_000;
/// A retention size below this is rejected if it has no unit, because the user probably forgot the unit.
const MIN_RETENTION_BYTES_WITHOUT_UNIT: u64 = 1 << 20;
/// A region that does not respond within this time is left out of the preview.
const DELETION_PREVIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Options that set a stream's retention time and size.
#[derive(Debug, Default, Args)]
pub struct RetentionArgs {
    /// How long to retain an event after the cluster receives it, such as 7d or `forever`. Default for a new stream:
    /// `forever`.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_retention_limit(text, UNLIMITED_TIME_KEYWORD, parse_retention_ms))]
    pub retention: Option<u64>,
    /// How much data to retain per lane, such as 10GiB or `all`. A lane holds one region's writes to one partition.
    /// Default for a new stream: `all`.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_retention_limit(text, UNLIMITED_SIZE_KEYWORD, parse_retention_bytes))]
    pub retention_bytes: Option<u64>,
    /// Override the retention time in one region, such as eu=1d or eu=forever. Can be repeated.
    #[arg(long, value_name = "REGION=TIME", value_parser = |text: &str| parse_region_retention_limit(text, UNLIMITED_TIME_KEYWORD, parse_retention_ms))]
    pub region_retention: Vec<(String, u64)>,
    /// Override the retention size in one region, such as eu=1GiB or eu=all. Can be repeated.
    #[arg(long, value_name = "REGION=SIZE", value_parser = |text: &str| parse_region_retention_limit(text, UNLIMITED_SIZE_KEYWORD, parse_retention_bytes))]
    pub region_retention_bytes: Vec<(String, u64)>,
}

impl RetentionArgs {
    /// Applies the options that were given to `settings`, and leaves the other settings unchanged.
    pub fn apply_to(&self, settings: &mut StreamSettings) {
        let merge_limit = |requested: Option<u64>, current: Option<u64>| match requested {
            Some(UNLIMITED_RETENTION) => None,
            requested => requested.or(current),
        };
        settings.retention_ms = merge_limit(self.retention, settings.retention_ms);
        settings.retention_bytes = merge_limit(self.retention_bytes, settings.retention_bytes);
        for (region, ms) in &self.region_retention {
            settings.region_retention.entry(region.clone()).or_default().retention_ms = Some(*ms);
        }
        for (region, bytes) in &self.region_retention_bytes {
            settings.region_retention.entry(region.clone()).or_default().retention_bytes = Some(*bytes);
        }
    }
}

fn parse_retention_ms(text: &str) -> Result<u64, String> {
    let age = human::parse_duration(text)?;
    if age < MIN_RETENTION {
        return Err(format!(
            "{text} is too short: the minimum retention is 1m; to delete existing events, use `meridian \
             stream trim`"
        ));
    }
    Ok(u64::try_from(age.as_millis()).unwrap_or(UNLIMITED_RETENTION))
}

fn parse_retention_bytes(text: &str) -> Result<u64, String> {
    match human::parse_bytes(text)? {
        0 => Err("a size of 0 would retain nothing: expected a size such as 10GiB".to_owned()),
        bytes
            if bytes < MIN_RETENTION_BYTES_WITHOUT_UNIT
                && text.trim().ends_with(|last: char| last.is_ascii_digit()) =>
        {
            Err(format!(
                "{text} means only {bytes} bytes: add a unit, such as 10GiB, or write {bytes}B if you mean bytes"
            ))
        }
        bytes => Ok(bytes),
    }
}

fn parse_retention_limit(
    text: &str,
    keyword_for_unlimited: &str,
    parse: fn(&str) -> Result<u64, String>,
) -> Result<u64, String> {
    if text == keyword_for_unlimited || text == "unlimited" { Ok(UNLIMITED_RETENTION) } else { parse(text) }
}

fn parse_region_retention_limit(
    text: &str,
    unlimited_keyword: &str,
    parse_value: fn(&str) -> Result<u64, String>,
) -> Result<(String, u64), String> {
    match text.split_once('=').map(|(region, limit)| (region.trim(), limit.trim())) {
        Some((region, limit)) if !region.is_empty() => {
            Ok((region.to_owned(), self::parse_retention_limit(limit, unlimited_keyword, parse_value)?))
        }
        _ => Err(format!(
            "missing region in {text:?}: expected REGION=TIME, REGION=SIZE or REGION={unlimited_keyword}"
        )),
    }
}

/// Formats a retention time, such as `7d` or `for ever`.
pub fn format_retention_time(ms: Option<u64>) -> String {
    match ms.filter(|ms| *ms < UNLIMITED_RETENTION) {
        Some(ms) => human::format_exact_duration(Duration::from_millis(ms)),
        None => "for ever".to_owned(),
    }
}

/// Formats a retention size, such as `10.0 GiB` or `none`.
pub fn format_retention_size(bytes: Option<u64>) -> String {
    bytes.filter(|bytes| *bytes < UNLIMITED_RETENTION).map_or_else(|| "none".to_owned(), human::format_bytes)
}

/// Returns the command-line options that reproduce a stream's retention.
pub fn format_retention_as_flags(settings: &StreamSettings) -> String {
    let format_age = |ms: u64| {
        if ms == UNLIMITED_RETENTION {
            UNLIMITED_TIME_KEYWORD.to_owned()
        } else {
            format_retention_time(Some(ms))
        }
    };
    let format_size = |bytes: u64| {
        if bytes == UNLIMITED_RETENTION { UNLIMITED_SIZE_KEYWORD.to_owned() } else { bytes.to_string() }
    };
    let mut options: Vec<String> = Vec::new();
    options.extend(settings.retention_ms.map(|ms| format!("--retention {}", format_age(ms))));
    options.extend(settings.retention_bytes.map(|bytes| format!("--retention-bytes {}", format_size(bytes))));
    for (region, overrides) in settings.region_retention.iter().collect::<BTreeMap<_, _>>() {
        options.extend(
            overrides.retention_ms.map(|ms| format!("--region-retention {region}={}", format_age(ms))),
        );
        let bytes = overrides
            .retention_bytes
            .map(|bytes| format!("--region-retention-bytes {region}={}", format_size(bytes)));
        options.extend(bytes);
    }
    options.join(" ")
}

/// The retention reports of the queried regions.
struct RetentionResponses {
    responses: Vec<GetRetentionResponse>,
    /// Names of the regions that did not respond.
    unreachable_regions: Vec<String>,
}

/// Queries each region's retention, and reports unreachable regions on stderr. After the first response, the other
/// regions have `straggler_timeout` to respond.
async fn query_retention(
    regions: &[RegionClient],
    stream: &str,
    what_if: Option<&WhatIf>,
    straggler_timeout: Duration,
) -> Result<RetentionResponses, CommandFailure> {
    let results =
        query_regions(regions, straggler_timeout, |region| region.admin.retention(stream, what_if.cloned()));
    let results = match results.await {
        Ok(results) => results,
        Err((region, error @ SdkError::Refused(_))) => {
            return Err(suggest::failure_with_stream_suggestions(&region.admin, stream, error).await);
        }
        Err((_, error)) => return Err(error.into()),
    };
    for region in &results.unreachable_regions {
        eprintln!(
            "meridian: region {region} is unreachable, so the results do not include the events stored there"
        );
    }
    let responses = results.responses.into_iter().map(|(_, response)| response).collect();
    Ok(RetentionResponses {
        responses,
        unreachable_regions: results.unreachable_regions.into_iter().map(str::to_owned).collect(),
    })
}

fn expiring_event_count(lane: &KeptLane) -> u64 {
    Offset(lane.kept_from).count_since(Offset(lane.first))
}

/// Describes the events that would be deleted, such as `1,234 events in us, 200 events in eu`. Returns `None` if there
/// are none.
fn describe_events_to_delete(
    RetentionResponses { responses, unreachable_regions }: &RetentionResponses,
) -> Option<String> {
    let unknown_losses =
        unreachable_regions.iter().map(|region| format!("an unknown number in {region} (unreachable)"));
    let losses = responses.iter().filter_map(|response| {
        let events: u64 = response.lanes.iter().map(expiring_event_count).sum();
        (events > 0).then(|| format!("{} in {}", human::format_event_count(events), response.region))
    });
    let losses: Vec<String> = losses.chain(unknown_losses).collect();
    (!losses.is_empty()).then(|| losses.join(", "))
}

/// Warns if a disk would fill up before the new retention applies, or if it deletes events now. Returns whether it does.
pub async fn forecast_retention(
    target: &ConnectionFlags,
    stream: &str,
    settings: &StreamSettings,
    shortens_retention: bool,
) -> Result<bool, CommandFailure> {
    let what_if = WhatIf::Settings(settings.clone());
    let preview_future = async {
        let regions = target.all_region_clients(DELETION_PREVIEW_TIMEOUT).await?;
        query_retention(&regions, stream, Some(&what_if), DELETION_PREVIEW_TIMEOUT).await
    };
    let preview = match preview_future.await {
        Ok(preview) => preview,
        Err(failure) if shortens_retention => return Err(failure),
        // Ignore a failed preview, because retention is not being shortened and so no events are deleted.
        Err(_) => return Ok(false),
    };
    for response in &preview.responses {
        if let Some(full_at_ms) = response.disk_full_at_ms {
            eprintln!("meridian: warning: {}", disk_full_warning(&response.region, full_at_ms));
        }
    }
    let losses = describe_events_to_delete(&preview).filter(|_| shortens_retention);
    if let Some(losses) = &losses {
        eprintln!("the new retention of stream {stream} will delete {losses}");
    }
    Ok(losses.is_some())
}

/// Formats the warning that a disk will fill up before retention deletes anything.
fn disk_full_warning(region: &str, full_at_ms: u64) -> String {
    let timestamp_text = timestamp::format_utc(full_at_ms);
    let full_date = timestamp_text.split('T').next().unwrap_or_default();
    format!(
        "a disk in region {region} will be full on {full_date} at the current growth rate, before this \
         retention setting deletes any events"
    )
}

/// The position before which events are deleted.
#[derive(Clone, Debug)]
enum TrimPoint {
    Time(Timestamp),
    Cursor(Cursor),
}

fn parse_trim_point(text: &str) -> Result<TrimPoint, String> {
    match text.parse::<Cursor>() {
        Ok(cursor) => Ok(TrimPoint::Cursor(cursor)),
        Err(error) if consume::looks_like_cursor(text) => Err(error.to_string()),
        Err(_) => {
            let now = jiff::Timestamp::now();
            let trim_time = timestamp::parse_timestamp(text, now).map_err(|error| {
                format!("{error}. You can also use a cursor from `consume --print-cursor`")
            })?;
            if i128::from(trim_time.0) > i128::from(now.as_millisecond()) {
                return Err(format!("{text} is in the future; only existing events can be trimmed"));
            }
            Ok(TrimPoint::Time(trim_time))
        }
    }
}

/// Arguments for `stream trim`.
#[derive(Debug, Args)]
pub struct TrimStreamArgs {
    /// Name of the stream.
    stream: String,
    /// Delete all events before this time or cursor. A time, such as -7d, 2024-03-04 or 2024-03-04T12:00:00Z, refers to
    /// when the cluster received the event. Times without a zone offset are UTC.
    #[arg(long, value_name = "TIME|CURSOR", value_parser = parse_trim_point, allow_hyphen_values = true)]
    before: TrimPoint,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Deletes the start of a stream in every region.
pub async fn trim_stream(args: TrimStreamArgs) -> CommandOutcome {
    let proposed_trim = match &args.before {
        TrimPoint::Time(time) => WhatIf::ReceivedBeforeMs(time.0),
        TrimPoint::Cursor(cursor) => WhatIf::TrimmedBefore(cursor.to_bytes().into()),
    };
    // Give slow regions the full timeout, because trimming by time needs a response from every region. A dry run uses
    // the straggler timeout instead.
    let straggler_timeout = if args.change.dry_run { SLOW_REGION_TIMEOUT } else { args.timeout };
    let regions = args.connection.all_region_clients(args.timeout).await?;
    let preview = query_retention(&regions, &args.stream, Some(&proposed_trim), straggler_timeout).await?;
    let responses = &preview.responses;
    match (&args.before, &preview.unreachable_regions[..]) {
        (TrimPoint::Time(_), [region, ..]) if !args.change.dry_run => {
            let message = format!(
                "cannot trim by time: region {region} is unreachable. Retry when the region is \
                 reachable, or trim by cursor; nothing was deleted"
            );
            return Err(CommandFailure { exit_code: CommandExitCode::Unreachable, message });
        }
        (TrimPoint::Cursor(cursor), []) => check_cursor_not_past_end(cursor, responses)?,
        _ => {}
    }
    // Echo the time as parsed, because a time without an offset is treated as UTC.
    let cutoff_text = match &args.before {
        TrimPoint::Time(time) => format!("received before {}", timestamp::format_utc(time.0)),
        TrimPoint::Cursor(_) => "before that cursor".to_owned(),
    };
    let cursor = match &args.before {
        TrimPoint::Cursor(cursor) => cursor.clone(),
        TrimPoint::Time(_) => furthest_trim_cursor(responses)?,
    };
    let admin = args.connection.any_region_client(args.timeout)?.admin();
    let trim = async |admin: &Admin| {
        suggest::with_stream_suggestions(admin, &args.stream, admin.trim_stream(&args.stream, &cursor).await)
            .await
    };
    let losses = describe_events_to_delete(&preview);
    if args.change.json {
        let mut consequences = Vec::new();
        if losses.is_some() {
            consequences = args.change.review(&admin, Confirm::IfHarmful, trim).await?;
        }
        let consequences = consequences_to_json(&consequences);
        output::print_json(
            &json!({ "dry_run": true, "would_delete": losses, "consequences": consequences }),
        )?;
        return Ok(CommandExitCode::Ok);
    }
    let Some(losses) = losses else {
        eprintln!(
            "nothing to trim: only whole batches are deleted, and stream {} has no complete batch {cutoff_text}",
            args.stream
        );
        return Ok(CommandExitCode::Ok);
    };
    if args.change.dry_run {
        args.change.review(&admin, Confirm::IfHarmful, trim).await?;
        output::print_line(format_args!("would delete {losses} ({cutoff_text})"))?;
        return Ok(CommandExitCode::Ok);
    }
    eprintln!("trimming stream {} will delete {losses} ({cutoff_text})", args.stream);
    args.change.run(&admin, Confirm::Always("This cannot be undone. Continue?".to_owned()), trim).await?;
    eprintln!("trimmed stream {}", args.stream);
    eprintln!(
        "any backups keep these events until you run `meridian backup create --full` and `meridian backup prune`"
    );
    Ok(CommandExitCode::Ok)
}

/// Rejects a cursor beyond the end of the stream. A node knows only its own region's end, and waits before it rejects one.
fn check_cursor_not_past_end(
    cursor: &Cursor,
    responses: &[GetRetentionResponse],
) -> Result<(), CommandFailure> {
    // Only a node can translate a cursor from before a restore.
    if responses.first().is_some_and(|response| response.stream_id != cursor.stream.0) {
        return Ok(());
    }
    let mut end_offsets = Cursor::start(cursor.stream);
    for retained_lane in responses.iter().flat_map(|response| &response.lanes) {
        let lane = parse_lane(retained_lane)?;
        end_offsets.advance(lane.origin, lane.partition, Offset(retained_lane.next));
    }
    match cursor.lanes().find(|(lane, next)| *next > end_offsets.next(lane.origin, lane.partition)) {
        Some((lane, next)) => Err(CommandFailure::bad_input(format!(
            "cannot trim beyond the end of the stream: the cursor points to offset {next} of lane \
             {lane}, but that offset does not exist yet in any region"
        ))),
        None => Ok(()),
    }
}

/// Converts a trim time to a cursor, taking for each lane the highest offset that any region would trim to. Regions can
/// differ, because some have already deleted older events.
fn furthest_trim_cursor(responses: &[GetRetentionResponse]) -> Result<Cursor, CommandFailure> {
    let mut cursor = Cursor::start(StreamId(responses.first().map_or(0, |response| response.stream_id)));
    for retained_lane in responses
        .iter()
        .flat_map(|response| &response.lanes)
        .filter(|retained_lane| expiring_event_count(retained_lane) > 0)
    {
        let lane = parse_lane(retained_lane)?;
        cursor.advance(lane.origin, lane.partition, Offset(retained_lane.kept_from));
    }
    Ok(cursor)
}

fn parse_lane(retained_lane: &KeptLane) -> Result<Lane, CommandFailure> {
    let lane = retained_lane.lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
    lane.ok_or_else(|| {
        CommandFailure::bad_input(
            "invalid retention response from a node: the `lane` field is missing or invalid; upgrade the \
         `meridian` CLI",
        )
    })
}

/// Arguments for `stream explain`.
#[derive(Debug, Args)]
pub struct ExplainRetentionArgs {
    /// Name of the stream.
    stream: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// A region's retention in the output of `stream explain`.
#[derive(Debug, Serialize)]
struct RegionRetentionReport {
    region: String,
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
    /// Estimated time at which a disk fills up before any of the stream's events expire. `None` if that is not
    /// expected.
    disk_full_at_ms: Option<u64>,
    lanes: Vec<LaneRetentionRow>,
}

/// The retained events of one lane.
#[derive(Debug, Serialize)]
struct LaneRetentionRow {
    partition: u32,
    /// The region that writes the lane.
    origin: String,
    #[serde(rename = "first")]
    first_offset: u64,
    /// Offset of the last event. `None` if the lane is empty.
    #[serde(rename = "last")]
    last_offset: Option<u64>,
    #[serde(rename = "bytes")]
    retained_bytes: u64,
    /// Time at which the cluster received the lane's oldest retained event, in Unix milliseconds.
    #[serde(rename = "oldest_ms")]
    oldest_event_at_ms: Option<u64>,
    /// Time at which the first event expires. If it is in the past, deletion is imminent.
    #[serde(rename = "goes_at_ms")]
    first_event_expires_at_ms: Option<u64>,
    /// Number of events past the retention limit that are still stored.
    #[serde(rename = "going")]
    events_awaiting_deletion: u64,
    /// Regions that have not yet mirrored all events due for deletion.
    #[serde(rename = "unread_by")]
    regions_yet_to_mirror: Vec<String>,
    /// Whether deletion of the expired events waits until `regions_yet_to_mirror` have mirrored them.
    #[serde(rename = "held")]
    has_retention_hold: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tiered: Option<TieredRangeRow>,
}

/// The parts of a lane that are in the region's bucket and on its disks.
#[derive(Debug, Serialize)]
struct TieredRangeRow {
    first: u64,
    last: u64,
    bytes: u64,
    missing_offsets: u64,
    local_first: u64,
    local_bytes: u64,
}

impl RegionRetentionReport {
    fn new(response: &GetRetentionResponse) -> Result<Self, CommandFailure> {
        let mut latest_incarnations: BTreeMap<&str, u16> = BTreeMap::new();
        for retained_lane in &response.lanes {
            let incarnation = latest_incarnations.entry(&retained_lane.origin_region).or_default();
            *incarnation = parse_lane(retained_lane)?.origin.incarnation.0.max(*incarnation);
        }
        let to_lane_row = |retained_lane: &KeptLane| {
            let lane = parse_lane(retained_lane)?;
            let latest_incarnation =
                latest_incarnations.get(retained_lane.origin_region.as_str()).copied().unwrap_or_default();
            Ok(LaneRetentionRow {
                partition: lane.partition.0,
                origin: writer_name(
                    &retained_lane.origin_region,
                    lane.origin.incarnation.0,
                    latest_incarnation,
                ),
                first_offset: retained_lane.first,
                last_offset: (retained_lane.first < retained_lane.next).then(|| retained_lane.next - 1),
                retained_bytes: retained_lane.bytes,
                oldest_event_at_ms: retained_lane.oldest_ms,
                first_event_expires_at_ms: retained_lane
                    .oldest_ms
                    .zip(response.retention_ms)
                    .and_then(|(oldest, age)| oldest.checked_add(age)),
                events_awaiting_deletion: expiring_event_count(retained_lane),
                regions_yet_to_mirror: retained_lane.unread_by.clone(),
                has_retention_hold: retained_lane.is_held,
                tiered: retained_lane.tiered.map(|range| TieredRangeRow {
                    first: range.first,
                    last: range.next.saturating_sub(1),
                    bytes: range.bytes,
                    missing_offsets: range.missing_offsets,
                    local_first: range.local_first,
                    local_bytes: range.local_bytes,
                }),
            })
        };
        Ok(Self {
            region: response.region.clone(),
            retention_ms: response.retention_ms,
            retention_bytes: response.retention_bytes,
            disk_full_at_ms: response.disk_full_at_ms,
            lanes: response.lanes.iter().map(to_lane_row).collect::<Result<_, CommandFailure>>()?,
        })
    }
}

impl LaneRetentionRow {
    /// Returns whether expired events may be retained longer because they were mirrored after they expired.
    fn may_retain_late_mirrored_events(&self, region: &RegionRetentionReport, now_ms: u64) -> bool {
        let is_local = self.origin.split('@').next() == Some(region.region.as_str());
        let is_expired = self.first_event_expires_at_ms.is_some_and(|deadline| deadline <= now_ms);
        !is_local
            && is_expired
            && region.retention_ms.is_some_and(|age| age > LATE_MIRRORED_EVENT_RETENTION_MS)
    }

    /// Describes when the oldest event is deleted, or why it is still stored.
    fn describe_expiry(&self, region: &RegionRetentionReport, now_ms: u64) -> String {
        if self.last_offset.is_none() {
            return "-".to_owned();
        }
        if self.events_awaiting_deletion > 0 {
            let (events, regions) = (
                human::format_event_count(self.events_awaiting_deletion),
                self.regions_yet_to_mirror.join(" and "),
            );
            return match self.regions_yet_to_mirror.len() {
                0 if self.may_retain_late_mirrored_events(region, now_ms) => {
                    format!("now, or one hour after arrival in {}: {events}", region.region)
                }
                0 => format!("now: {events}"),
                _ if !self.has_retention_hold => format!("now: {events}, not yet mirrored by {regions}"),
                1 => format!("retained until {regions} has mirrored them: {events}"),
                _ => format!("retained until {regions} have mirrored them: {events}"),
            };
        }
        let age_condition = self.first_event_expires_at_ms.map(|deadline| {
            let time_until_expiry = Duration::from_millis(deadline.saturating_sub(now_ms));
            format!("in {}", human::format_approx_duration(time_until_expiry))
        });
        let size_condition = region.retention_bytes.map(|limit| format!("at {}", human::format_bytes(limit)));
        let conditions: Vec<String> = age_condition.into_iter().chain(size_condition).collect();
        if conditions.is_empty() { "never".to_owned() } else { conditions.join(", or ") }
    }
}

/// Runs `stream explain`, which shows each region's retained events and when they expire.
pub async fn explain_retention(args: ExplainRetentionArgs) -> CommandOutcome {
    let regions = selected_region_clients(&args.connection, args.timeout).await?;
    let responses = query_retention(&regions, &args.stream, None, SLOW_REGION_TIMEOUT).await?.responses;
    let rows: Vec<RegionRetentionReport> =
        responses.iter().map(RegionRetentionReport::new).collect::<Result<_, _>>()?;
    if args.json {
        output::print_json(&rows)?;
        return Ok(CommandExitCode::Ok);
    }
    for (row, response) in rows.iter().zip(&responses) {
        output::print_text(render_page(row, response.now_ms).as_str())?;
    }
    Ok(CommandExitCode::Ok)
}

fn render_page(row: &RegionRetentionReport, now_ms: u64) -> output::TextPage {
    let mut page = output::TextPage::default();
    page.append_line(format_args!(
        "region {} retains events {}; size limit per lane: {}",
        row.region,
        row.retention_ms
            .map_or_else(|| "for ever".to_owned(), |ms| format!("for {}", format_retention_time(Some(ms)))),
        format_retention_size(row.retention_bytes)
    ));
    if let Some(full_at_ms) = row.disk_full_at_ms {
        page.append_line(format_args!("WARNING: {}", disk_full_warning(&row.region, full_at_ms)));
    }
    let mut add_row =
        |partition: &str, origin: &str, first: &str, last: &str, size: &str, oldest: &str, expiry: &str| {
            let line = format!(
                "  {partition:>9}  {origin:<10} {first:>13} {last:>13} {size:>11}  {oldest:<20}  {expiry}"
            );
            page.append_line(line.trim_end());
        };
    add_row("PARTITION", "ORIGIN", "FIRST", "LAST", "SIZE", "OLDEST EVENT", "EXPIRES");
    for lane in &row.lanes {
        let make_placeholder = || "-".to_owned();
        add_row(
            &lane.partition.to_string(),
            &lane.origin,
            &human::format_count(lane.first_offset),
            &lane.last_offset.map_or_else(make_placeholder, human::format_count),
            &human::format_bytes(lane.retained_bytes),
            &lane.oldest_event_at_ms.map_or_else(make_placeholder, timestamp::format_utc),
            &lane.describe_expiry(row, now_ms),
        );
        if let Some(range) = &lane.tiered {
            let [first, last] = [range.first, range.last].map(human::format_count);
            let gaps = match range.missing_offsets {
                0 => String::new(),
                count => format!("lacks up to {}", human::format_count_with_noun(count, "offset")),
            };
            add_row("", "(bucket)", &first, &last, &human::format_bytes(range.bytes), &gaps, "");
            let local = lane.last_offset.filter(|last| *last >= range.local_first);
            let [first, last] = [local.and(Some(range.local_first)), local]
                .map(|offset| offset.map_or_else(make_placeholder, human::format_count));
            add_row("", "(disks)", &first, &last, &human::format_bytes(range.local_bytes), "", "");
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trim_accepts_past_time_or_cursor() {
        let cursor = Cursor::start(StreamId(7));
        assert!(
            matches!(parse_trim_point(&cursor.to_string()), Ok(TrimPoint::Cursor(read)) if read == cursor)
        );
        for time in ["now", "-30d", "2024-03-04"] {
            assert!(matches!(parse_trim_point(time), Ok(TrimPoint::Time(_))), "{time}");
        }
        let damaged_cursor = cursor.to_string().replace('A', "B");
        for invalid_input in ["+1h", "2999-01-01", "30d", "start", &damaged_cursor] {
            assert!(parse_trim_point(invalid_input).is_err(), "{invalid_input}");
        }
    }

    #[test]
    fn applies_region_overrides() {
        let args = RetentionArgs {
            retention: Some(7),
            region_retention: vec![
                parse_region_retention_limit("eu=forever", UNLIMITED_TIME_KEYWORD, parse_retention_ms)
                    .unwrap(),
            ],
            region_retention_bytes: vec![
                parse_region_retention_limit("eu = 1KiB", UNLIMITED_SIZE_KEYWORD, parse_retention_bytes)
                    .unwrap(),
            ],
            ..RetentionArgs::default()
        };
        let mut settings = StreamSettings { retention_bytes: Some(5), ..StreamSettings::default() };
        args.apply_to(&mut settings);
        assert_eq!((settings.retention_ms, settings.retention_bytes), (Some(7), Some(5)));
        let overrides = settings.region_retention["eu"];
        assert_eq!(
            (overrides.retention_ms, overrides.retention_bytes),
            (Some(UNLIMITED_RETENTION), Some(1024))
        );
        for invalid_input in ["eu", "=1d", "eu=", "eu=0s", "eu=59s", "eu=1", "eu=all"] {
            assert!(
                parse_region_retention_limit(invalid_input, UNLIMITED_TIME_KEYWORD, parse_retention_ms)
                    .is_err(),
                "{invalid_input}"
            );
        }
        let unlimited_args = RetentionArgs {
            retention: Some(
                parse_retention_limit("forever", UNLIMITED_TIME_KEYWORD, parse_retention_ms).unwrap(),
            ),
            ..RetentionArgs::default()
        };
        unlimited_args.apply_to(&mut settings);
        assert_eq!((settings.retention_ms, settings.retention_bytes), (None, Some(5)));
        assert!(parse_retention_ms("0s").unwrap_err().contains("minimum retention is 1m"));
        assert!(parse_retention_bytes("0").unwrap_err().contains("10GiB"));
    }

    #[test]
    fn describes_expiry_and_why_events_remain() {
        let region = |retention_ms, retention_bytes| RegionRetentionReport {
            region: "us".into(),
            retention_ms,
            retention_bytes,
            disk_full_at_ms: None,
            lanes: vec![],
        };
        let lane =
            |first_event_expires_at_ms, events_awaiting_deletion, unread_by: &[&str]| LaneRetentionRow {
                partition: 0,
                origin: "us".into(),
                first_offset: 0,
                last_offset: Some(9),
                retained_bytes: 100,
                oldest_event_at_ms: Some(1),
                first_event_expires_at_ms,
                events_awaiting_deletion,
                regions_yet_to_mirror: unread_by.iter().map(|name| (*name).to_owned()).collect(),
                has_retention_hold: false,
                tiered: None,
            };
        let full_date = 86_400_000;
        let (no_limits, both_limits) = (region(None, None), region(Some(full_date), Some(1 << 30)));
        assert_eq!(lane(None, 0, &[]).describe_expiry(&no_limits, 5), "never");
        assert_eq!(
            lane(Some(3 * full_date), 0, &[]).describe_expiry(&both_limits, full_date / 2),
            "in 2 d, or at 1.0 GiB"
        );
        assert_eq!(lane(Some(3), 1234, &[]).describe_expiry(&both_limits, 5), "now: 1,234 events");
        assert_eq!(
            lane(Some(3), 1, &["eu", "ap"]).describe_expiry(&both_limits, 5),
            "now: 1 event, not yet mirrored by eu and ap"
        );
        let describe_retention_hold = |unread_by| {
            LaneRetentionRow { has_retention_hold: true, ..lane(Some(3), 12, unread_by) }
                .describe_expiry(&both_limits, 5)
        };
        assert_eq!(describe_retention_hold(&["eu"]), "retained until eu has mirrored them: 12 events");
        assert_eq!(
            describe_retention_hold(&["eu", "ap"]),
            "retained until eu and ap have mirrored them: 12 events"
        );
        let late_lane = LaneRetentionRow { origin: "eu".into(), ..lane(Some(3), 12, &[]) };
        assert_eq!(
            late_lane.describe_expiry(&both_limits, 5),
            "now, or one hour after arrival in us: 12 events"
        );
        let lane_with_expiry_time = LaneRetentionRow { first_event_expires_at_ms: Some(9), ..late_lane };
        assert_eq!(
            lane_with_expiry_time.describe_expiry(&both_limits, 5),
            "now: 12 events",
            "a size limit applies immediately"
        );
        assert_eq!(
            LaneRetentionRow { last_offset: None, ..lane(None, 0, &[]) }.describe_expiry(&no_limits, 5),
            "-"
        );
    }
}
