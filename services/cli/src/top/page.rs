//! Lays out the `meridian top` page: regions with their data at risk, nodes, and the links between regions.

use std::time::Duration;

use meridian_connect::names::NodeNames;
use meridian_node::overview::is_backlog_known;
use meridian_sdk::v1::world_link::State;
use meridian_sdk::v1::{AtRisk, GetWorldResponse, NodeUsage, Rate, WorldLink, WorldNode, WorldRegion};
use meridian_terminal::colour::Severity;
use meridian_terminal::{human, timestamp};

use super::line::StyledLine;
use crate::node::node_state_name;

/// Age beyond which a link's status is marked as stale.
const LINK_STATUS_STALE_AFTER_MS: u64 = 3_000;
/// Column at which the first cell of the link matrix starts.
const LINK_MATRIX_START_COLUMN: usize = 12;
const MIN_LINK_CELL_WIDTH: usize = 22;

/// Lays out the `meridian top` page for a terminal of `width` columns, at least 80. Only long names or messages exceed
/// the width.
pub fn render_page(overview: &GetWorldResponse, names: &NodeNames, width: usize) -> Vec<StyledLine> {
    let mut lines = vec![render_title_line(overview, names)];
    lines.extend([StyledLine::default(), render_regions_header()]);
    lines.extend(overview.regions.iter().flat_map(render_region_lines));
    let nodes =
        overview.regions.iter().flat_map(|region| region.nodes.iter().map(move |node| (region, node)));
    let nodes: Vec<StyledLine> =
        nodes.map(|(region, entry)| format_node_line(region, entry, overview.at_ms, names)).collect();
    if !nodes.is_empty() {
        lines.extend([StyledLine::default(), render_nodes_header()]);
        lines.extend(nodes);
    }
    if !overview.links.is_empty() {
        lines.push(StyledLine::default());
        let cell_width = width.saturating_sub(LINK_MATRIX_START_COLUMN) / overview.regions.len().max(1);
        lines.extend(if cell_width >= MIN_LINK_CELL_WIDTH {
            render_link_matrix(overview, cell_width)
        } else {
            render_link_list(overview)
        });
    }
    lines
}

fn render_title_line(overview: &GetWorldResponse, names: &NodeNames) -> StyledLine {
    let name = overview.environment.as_ref().map_or("Meridian", |environment| &environment.name);
    // Older nodes do not report which node assembled the overview.
    if overview.node == 0 {
        return StyledLine::plain(name);
    }
    let (node, region, time) =
        (names.format_node(overview.node), &overview.region, timestamp::format_utc(overview.at_ms));
    StyledLine::plain(format!("{name}, as reported by node {node} of region {region} at {time}"))
}

fn format_millis(ms: u64) -> String {
    human::format_approx_duration(Duration::from_millis(ms))
}

fn format_rate(rate: Option<Rate>) -> String {
    let Some(rate) = rate else { return "?".to_owned() };
    let events = rate.events.round() as u64;
    // Do not show a small non-zero rate as 0.
    let events =
        if events == 0 && rate.events > 0.0 { "<1".to_owned() } else { human::format_short_count(events) };
    if rate.events == 0.0 {
        "0/s".to_owned()
    } else {
        format!("{events}/s, {}/s", human::format_bytes(rate.bytes as u64))
    }
}

fn render_regions_header() -> StyledLine {
    StyledLine::plain("REGION")
        .append_at_column(LINK_MATRIX_START_COLUMN, StyledLine::plain("PUBLISHED"))
        .append_at_column(36, StyledLine::plain("DATA AT RISK (RPO)"))
}

fn render_region_lines(region: &WorldRegion) -> Vec<StyledLine> {
    let row = StyledLine::plain(&region.name)
        .append_at_column(LINK_MATRIX_START_COLUMN, StyledLine::plain(format_rate(region.published)))
        .append_at_column(36, format_region_data_at_risk(region));
    let at_risk = region.at_risk.filter(|_| region.unreachable.is_empty());
    let unknown_shard_count = at_risk.map_or(0, |at_risk| at_risk.unknown_shards);
    let unknown_shards_line = (unknown_shard_count > 0).then(|| {
        let text =
            format!("unknown for {}", human::format_count_with_noun(unknown_shard_count.into(), "shard"));
        StyledLine::default().append_at_column(36, StyledLine::styled(Severity::Warning, text))
    });
    let sole_copies_line = at_risk
        .as_ref()
        .and_then(format_sole_copies)
        .map(|text| StyledLine::default().append_at_column(36, StyledLine::styled(Severity::Warning, text)));
    let unreachable_notice = match (region.unreachable.as_str(), region.age_ms) {
        ("", _) => None,
        (reason, Some(age)) => Some(format!("  status is {} old: {reason}", format_millis(age))),
        (reason, None) => Some(format!("  no status received: {reason}")),
    };
    let unreachable_notice =
        unreachable_notice.map(|unreachable_notice| StyledLine::styled(Severity::Error, unreachable_notice));
    [Some(row), unknown_shards_line, sole_copies_line, unreachable_notice].into_iter().flatten().collect()
}

/// Formats a region's data at risk. Shows `unknown` for an unreachable region, because its last report may be out of
/// date.
fn format_region_data_at_risk(region: &WorldRegion) -> StyledLine {
    match region.at_risk {
        _ if !region.unreachable.is_empty() => StyledLine::styled(Severity::Warning, "unknown"),
        Some(at_risk) => format_data_at_risk(&at_risk),
        None => StyledLine::styled(Severity::Warning, "?"),
    }
}

/// Returns `None` if the region is known to have no sole copies.
fn format_sole_copies(at_risk: &AtRisk) -> Option<String> {
    let count = match at_risk.sole_copies.map(|sole| (sole.events, sole.unknown_shards)) {
        Some((0, 0)) => return None,
        None | Some((0, _)) => "unknown".to_owned(),
        Some((events, 0)) => human::format_count(events),
        Some((events, _)) => format!("{}+", human::format_count(events)),
    };
    Some(format!("events stored only here: {count}"))
}

/// Formats the number, size and age of the events at risk.
fn format_data_at_risk(at_risk: &AtRisk) -> StyledLine {
    let AtRisk { events, bytes, oldest_ms, unknown_shards, age_unknown, skipped_events, .. } = *at_risk;
    StyledLine::styled(
        Severity::Warning,
        match (events, unknown_shards) {
            (0, 0) if format_sole_copies(at_risk).is_some() => "0 events waiting to be mirrored".to_owned(),
            (0, 0) => return StyledLine::plain("0 events"),
            (0, _) => "unknown".to_owned(),
            _ if age_unknown || events == skipped_events => {
                format!("{}, {}", human::format_event_count(events), human::format_bytes(bytes))
            }
            _ => format!(
                "{}, {}, {} old",
                human::format_event_count(events),
                human::format_bytes(bytes),
                format_millis(oldest_ms)
            ),
        },
    )
}

fn render_nodes_header() -> StyledLine {
    let columns =
        [(17, "REGION"), (27, "STATE"), (38, "FULL IN"), (47, "DISK"), (64, "VERSION"), (72, "UPTIME")];
    columns.into_iter().fold(StyledLine::plain("NODE"), |line, (position, title)| {
        line.append_at_column(position, StyledLine::plain(title))
    })
}

fn format_node_line(region: &WorldRegion, entry: &WorldNode, now_ms: u64, names: &NodeNames) -> StyledLine {
    let node = entry.node.clone().unwrap_or_default();
    let state = match node_state_name(&node) {
        "live" => StyledLine::plain("live"),
        failed_state @ ("dead" | "cut off") => StyledLine::styled(Severity::Error, failed_state),
        "unknown" => StyledLine::styled(Severity::Warning, "?"),
        other => StyledLine::styled(Severity::Warning, other),
    };
    let line = StyledLine::plain(names.format_node(node.id))
        .append_at_column(17, StyledLine::plain(&region.name))
        .append_at_column(27, state);
    let Some(usage) = &entry.usage else { return line };
    let uptime = format_millis(now_ms.saturating_sub(usage.started_at_ms));
    let NodeUsage { disk_bytes, disk_free_bytes, full_in_ms, .. } = *usage;
    let used_percent = 100 - disk_free_bytes.saturating_mul(100) / disk_bytes.max(1);
    let tone = if used_percent >= 90 { Severity::Error } else { Severity::Normal };
    let disk = StyledLine::styled(tone, format!("{used_percent}% of {}", human::format_bytes(disk_bytes)));
    // Urgent columns come first, because a narrow terminal cuts off the rest.
    line.append_at_column(38, StyledLine::plain(full_in_ms.map_or_else(|| "-".to_owned(), format_millis)))
        .append_at_column(47, disk)
        .append_at_column(64, StyledLine::plain(&usage.version))
        .append_at_column(72, StyledLine::plain(uptime))
}

/// Returns a link's state as a coloured label.
fn link_state_label(link: &WorldLink) -> StyledLine {
    let label = meridian_topology::link::link_state_name(link);
    let tone = match link.state() {
        State::Stalled | State::Faulted | State::Unreachable => Severity::Error,
        _ if matches!(label, "live" | "paused" | "throttled") => Severity::Normal,
        _ => Severity::Warning,
    };
    StyledLine::styled(tone, label)
}

/// Formats the number of missing events and the age of the oldest.
fn format_backlog_and_age(link: &WorldLink) -> (String, String) {
    let Some(status) = &link.link else { return ("?".to_owned(), "?".to_owned()) };
    let backlog = status.backlog.unwrap_or_default();
    let is_backlog_lower_bound = status.region == link.reported_by;
    match (backlog.events, is_backlog_known(status)) {
        (0, true) => ("0".to_owned(), "-".to_owned()),
        (events, true) if backlog.age_unknown => (human::format_short_count(events), "?".to_owned()),
        (events, true) => (human::format_short_count(events), format_millis(backlog.oldest_ms)),
        (events, false) if events > 0 && is_backlog_lower_bound => {
            (format!("{}+", human::format_short_count(events)), "?".to_owned())
        }
        (_, false) => ("?".to_owned(), "?".to_owned()),
    }
}

/// Lays out the links with one row per origin and one column per destination.
fn render_link_matrix(overview: &GetWorldResponse, cell_width: usize) -> Vec<StyledLine> {
    let cell_start_column = |position: usize| LINK_MATRIX_START_COLUMN + position * cell_width;
    let header =
        overview.regions.iter().enumerate().fold(StyledLine::plain("FROM"), |line, (position, region)| {
            line.append_at_column(
                cell_start_column(position),
                StyledLine::plain(format!("TO {}", region.name)),
            )
        });
    let mut lines = vec![header];
    for origin in &overview.regions {
        let mut rows = vec![StyledLine::plain(&origin.name)];
        for (position, region) in overview.regions.iter().enumerate() {
            let is_this_link = |link: &&WorldLink| link.origin == origin.name && link.region == region.name;
            let cell_text =
                overview.links.iter().find(is_this_link).map(render_link_cell).unwrap_or_default();
            for (number, line) in cell_text.into_iter().enumerate() {
                if rows.len() == number {
                    rows.push(StyledLine::default());
                }
                rows[number] =
                    std::mem::take(&mut rows[number]).append_at_column(cell_start_column(position), line);
            }
        }
        lines.extend(rows);
    }
    lines
}

fn render_link_cell(link: &WorldLink) -> Vec<StyledLine> {
    let mut lines = vec![link_state_label(link)];
    let (events, oldest) = format_backlog_and_age(link);
    lines.push(StyledLine::plain(match events.as_str() {
        "0" => "0 behind".to_owned(),
        "?" => "? behind".to_owned(),
        _ => format!("{events} behind, {oldest}"),
    }));
    if link.age_ms > LINK_STATUS_STALE_AFTER_MS {
        lines.push(StyledLine::styled(Severity::Error, format!("{} ago", format_millis(link.age_ms))));
    } else if link.rate.is_some() {
        lines.push(StyledLine::plain(format_rate(link.rate)));
    }
    if let Some(ms) = link.caught_up_in_ms {
        lines.push(StyledLine::plain(format!("caught up in {}", format_millis(ms))));
    }
    lines
}

/// Lays out one line per link, for when the matrix would be too wide.
fn render_link_list(overview: &GetWorldResponse) -> Vec<StyledLine> {
    let columns = [(22, "STATE"), (35, "BEHIND"), (43, "OLDEST"), (51, "RATE"), (71, "ETA")];
    let header = columns.into_iter().fold(StyledLine::plain("LINK"), |line, (position, title)| {
        line.append_at_column(position, StyledLine::plain(title))
    });
    let format_link_row = |link: &WorldLink| {
        let (events, oldest) = format_backlog_and_age(link);
        let catch_up_eta_text = link.caught_up_in_ms.map_or_else(|| "-".to_owned(), format_millis);
        let rate_cell = match link.age_ms {
            age if age > LINK_STATUS_STALE_AFTER_MS => {
                StyledLine::styled(Severity::Error, format!("{} ago", format_millis(age)))
            }
            _ => StyledLine::plain(format_rate(link.rate)),
        };
        StyledLine::plain(format!("{} -> {}", link.origin, link.region))
            .append_at_column(22, link_state_label(link))
            .append_at_column(35, StyledLine::plain(events))
            .append_at_column(43, StyledLine::plain(oldest))
            .append_at_column(51, rate_cell)
            .append_at_column(71, StyledLine::plain(catch_up_eta_text))
    };
    std::iter::once(header).chain(overview.links.iter().map(format_link_row)).collect()
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{Backlog, Environment, Link, Node, SoleCopies, link};

    use super::*;

    fn sample_region(id: u32, name: &str) -> WorldRegion {
        let node = Node { id, region: name.into(), live: Some(true), ..Node::default() };
        let usage = NodeUsage {
            version: "1.2.3".into(),
            started_at_ms: 1_709_553_600_000,
            disk_bytes: 100 << 30,
            disk_free_bytes: 59 << 30,
            stored_bytes: 0,
            ..NodeUsage::default()
        };
        WorldRegion {
            name: name.into(),
            age_ms: Some(0),
            at_risk: Some(AtRisk {
                events: 9_999_900_000,
                bytes: (999 << 30) + (900 << 20),
                oldest_ms: 7_100_000,
                unknown_shards: 1_024,
                sole_copies: Some(SoleCopies {
                    events: 9_999_900_000,
                    unknown_shards: 1,
                    ..SoleCopies::default()
                }),
                ..AtRisk::default()
            }),
            published: Some(Rate { events: 238_000.0, bytes: 999.9 * 1_048_576.0 }),
            nodes: vec![WorldNode { node: Some(node), usage: Some(usage) }],
            ..WorldRegion::default()
        }
    }

    fn sample_overview(names: &[&str]) -> GetWorldResponse {
        let build_link = |origin: &str, region: &str| WorldLink {
            origin: origin.into(),
            region: region.into(),
            state: State::CatchingUp.into(),
            link: Some(Link {
                region: region.into(),
                state: link::State::Live.into(),
                backlog: Some(Backlog { events: 99_900_000, oldest_ms: 7_100_000, ..Backlog::default() }),
                known: Some(true),
                ..Link::default()
            }),
            rate: Some(Rate { events: 238_000.0, bytes: 999.9 * 1_048_576.0 }),
            caught_up_in_ms: Some(7_100_000),
            ..WorldLink::default()
        };
        let region_pairs = names.iter().flat_map(|origin| names.iter().map(move |region| (origin, region)));
        GetWorldResponse {
            environment: Some(Environment { name: "production".into(), colour: "#c0392b".into() }),
            node: 1,
            region: names[0].into(),
            at_ms: 1_709_553_600_000 + 5 * 3_600_000,
            regions: names.iter().zip(1..).map(|(name, id)| sample_region(id, name)).collect(),
            links: region_pairs
                .filter(|(one, other)| one != other)
                .map(|(one, other)| build_link(one, other))
                .collect(),
            ..GetWorldResponse::default()
        }
    }

    fn render_lines(overview: &GetWorldResponse, width: usize) -> Vec<String> {
        render_page(overview, &NodeNames::default(), width)
            .iter()
            .map(|line| line.render(usize::MAX))
            .collect()
    }

    #[test]
    fn fits_80_columns_with_large_numbers() {
        for names in [&["us"][..], &["us", "eu"], &["us", "eu", "ap"], &["us", "eu", "ap", "sa", "af"]] {
            for line in render_lines(&sample_overview(names), 80) {
                assert!(line.chars().count() <= 80, "{}: {line}", line.chars().count());
            }
        }
    }

    #[test]
    fn shows_link_matrix_only_if_terminal_is_wide_enough() {
        let mut overview = sample_overview(&["us", "eu", "ap"]);
        overview.links[0] = WorldLink { caught_up_in_ms: None, ..overview.links[0].clone() };
        let lines = render_lines(&overview, 80);
        let header_index = lines.iter().position(|line| line.starts_with("FROM")).unwrap();
        assert_eq!(
            lines[header_index..header_index + 5],
            [
                "FROM        TO us                 TO eu                 TO ap",
                "us                                catching up           catching up",
                "                                  99.9M behind, 118 min 99.9M behind, 118 min",
                "                                  238k/s, 999.9 MiB/s   238k/s, 999.9 MiB/s",
                "                                                        caught up in 118 min",
            ]
        );
        let five_region_overview = sample_overview(&["us", "eu", "ap", "sa", "af"]);
        assert!(
            render_lines(&five_region_overview, 80)
                .iter()
                .any(|line| line.starts_with("eu -> us              catching up  99.9M"))
        );
        assert!(render_lines(&five_region_overview, 160).iter().any(|line| line.starts_with("FROM")));
    }

    #[test]
    fn marks_stale_and_unknown_values() {
        let mut overview = sample_overview(&["us", "eu"]);
        let eu = &mut overview.regions[1];
        (eu.unreachable, eu.age_ms) = ("node 2: refused".into(), Some(65_000));
        eu.at_risk =
            Some(AtRisk { events: 7, bytes: 70, oldest_ms: 2_000, unknown_shards: 3, ..AtRisk::default() });
        (overview.links[0].state, overview.links[0].age_ms) = (State::Unreachable.into(), 65_000);
        overview.links[1].link.as_mut().unwrap().known = Some(false);
        overview.links[1].rate = None;
        let text = render_lines(&overview, 80).join("\n");
        for part in
            [" unknown\n", "\n  status is 65 s old: node 2: refused\n", "unreachable", "65 s ago", "? behind"]
        {
            assert!(text.contains(part), "{part:?} in\n{text}");
        }
        overview.regions[1] =
            WorldRegion { name: "eu".into(), unreachable: "refused".into(), ..WorldRegion::default() };
        let text = render_page(&overview, &NodeNames::default(), 80);
        assert!(text.iter().any(|line| line.render(80) == "  no status received: refused"));
    }
}
