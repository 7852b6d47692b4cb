//! Lays out the `meridian top` page: regions with their data at risk, nodes, and the links between regions.

use std::time::Duration;

use meridian_connect::names::Names;
use meridian_node::world::is_known;
use meridian_sdk::v1::world_link::State;
use meridian_sdk::v1::{AtRisk, GetWorldResponse, NodeUsage, Rate, WorldLink, WorldNode, WorldRegion};
use meridian_terminal::colour::Tone;
use meridian_terminal::{human, moment};

use super::line::Line;
use crate::node::state;

/// Age beyond which a link's status is marked as stale.
const OLD_MS: u64 = 3_000;
/// Column at which the first cell of the link matrix starts.
const CELLS: usize = 12;
const CELL: usize = 22;

/// Returns the lines of the page. They fit into `width`, which must be at least 80, unless names or messages are long.
pub fn page(world: &GetWorldResponse, names: &Names, width: usize) -> Vec<Line> {
    let mut lines = vec![head(world, names)];
    lines.extend([Line::default(), regions_head()]);
    lines.extend(world.regions.iter().flat_map(region));
    let nodes = world.regions.iter().flat_map(|region| region.nodes.iter().map(move |node| (region, node)));
    let nodes: Vec<Line> = nodes.map(|(region, told)| node(region, told, world.at_ms, names)).collect();
    if !nodes.is_empty() {
        lines.extend([Line::default(), nodes_head()]);
        lines.extend(nodes);
    }
    if !world.links.is_empty() {
        lines.push(Line::default());
        let cell = width.saturating_sub(CELLS) / world.regions.len().max(1);
        lines.extend(if cell >= CELL { matrix(world, cell) } else { list(world) });
    }
    lines
}

fn head(world: &GetWorldResponse, names: &Names) -> Line {
    let name = world.environment.as_ref().map_or("Meridian", |environment| &environment.name);
    // Older nodes do not report which node assembled the overview.
    if world.node == 0 {
        return Line::plain(name);
    }
    let (node, region, time) = (names.both(world.node), &world.region, moment::text(world.at_ms));
    Line::plain(format!("{name}, as reported by node {node} of region {region} at {time}"))
}

fn millis(ms: u64) -> String {
    human::about(Duration::from_millis(ms))
}

fn rate(rate: Option<Rate>) -> String {
    let Some(rate) = rate else { return "?".to_owned() };
    let events = rate.events.round() as u64;
    // Do not show a small non-zero rate as 0.
    let events = if events == 0 && rate.events > 0.0 { "<1".to_owned() } else { human::short(events) };
    if rate.events == 0.0 {
        "0/s".to_owned()
    } else {
        format!("{events}/s, {}/s", human::bytes(rate.bytes as u64))
    }
}

fn regions_head() -> Line {
    Line::plain("REGION").at(CELLS, Line::plain("PUBLISHED")).at(36, Line::plain("DATA AT RISK (RPO)"))
}

fn region(region: &WorldRegion) -> Vec<Line> {
    let row =
        Line::plain(&region.name).at(CELLS, Line::plain(rate(region.published))).at(36, if_lost(region));
    let at_risk = region.at_risk.filter(|_| region.unreachable.is_empty());
    let unknown = at_risk.map_or(0, |at_risk| at_risk.unknown_shards);
    let unknown = (unknown > 0).then(|| {
        let text = format!("unknown for {}", human::counted(unknown.into(), "shard"));
        Line::default().at(36, Line::of(Tone::Unsettled, text))
    });
    let mark = match (region.unreachable.as_str(), region.age_ms) {
        ("", _) => None,
        (why, Some(age)) => Some(format!("  status is {} old: {why}", millis(age))),
        (why, None) => Some(format!("  no status received: {why}")),
    };
    let mark = mark.map(|mark| Line::of(Tone::Bad, mark));
    [Some(row), unknown, mark].into_iter().flatten().collect()
}

/// Formats a region's data at risk. It is unknown for an unreachable region, which may have accepted more events or be
/// lost already.
fn if_lost(region: &WorldRegion) -> Line {
    match region.at_risk {
        _ if !region.unreachable.is_empty() => Line::of(Tone::Unsettled, "unknown"),
        Some(at_risk) => lost(&at_risk),
        None => Line::of(Tone::Unsettled, "?"),
    }
}

/// Formats the number, size and age of the events at risk.
fn lost(at_risk: &AtRisk) -> Line {
    let AtRisk { events, bytes, oldest_ms, unknown_shards, age_unknown } = *at_risk;
    Line::of(
        Tone::Unsettled,
        match (events, unknown_shards) {
            (0, 0) => return Line::plain("0 events"),
            (0, _) => "unknown".to_owned(),
            _ if age_unknown => format!("{}, {}", human::events(events), human::bytes(bytes)),
            _ => format!("{}, {}, {} old", human::events(events), human::bytes(bytes), millis(oldest_ms)),
        },
    )
}

fn nodes_head() -> Line {
    let columns =
        [(17, "REGION"), (27, "STATE"), (38, "FULL IN"), (47, "DISK"), (64, "VERSION"), (72, "UPTIME")];
    columns.into_iter().fold(Line::plain("NODE"), |line, (at, title)| line.at(at, Line::plain(title)))
}

fn node(region: &WorldRegion, told: &WorldNode, now_ms: u64, names: &Names) -> Line {
    let node = told.node.clone().unwrap_or_default();
    let state = match state(&node) {
        "live" => Line::plain("live"),
        bad @ ("dead" | "cut off") => Line::of(Tone::Bad, bad),
        "unknown" => Line::of(Tone::Unsettled, "?"),
        other => Line::of(Tone::Unsettled, other),
    };
    let line = Line::plain(names.both(node.id)).at(17, Line::plain(&region.name)).at(27, state);
    let Some(usage) = &told.usage else { return line };
    let runs_for = millis(now_ms.saturating_sub(usage.started_at_ms));
    let NodeUsage { disk_bytes, disk_free_bytes, full_in_ms, .. } = *usage;
    let used = 100 - disk_free_bytes.saturating_mul(100) / disk_bytes.max(1);
    let tone = if used >= 90 { Tone::Bad } else { Tone::Well };
    let disk = Line::of(tone, format!("{used}% of {}", human::bytes(disk_bytes)));
    // Urgent columns come first, because a narrow terminal cuts off the rest.
    line.at(38, Line::plain(full_in_ms.map_or_else(|| "-".to_owned(), millis)))
        .at(47, disk)
        .at(64, Line::plain(&usage.version))
        .at(72, Line::plain(runs_for))
}

/// Returns a link's state as a coloured label.
fn word(link: &WorldLink) -> Line {
    let (tone, word) = match link.state() {
        State::Live => (Tone::Well, "live"),
        State::CatchingUp => (Tone::Unsettled, "catching up"),
        State::Relayed => (Tone::Unsettled, "relayed"),
        State::Connecting => (Tone::Unsettled, "connecting"),
        State::Unspecified => (Tone::Unsettled, "unknown"),
        State::Stalled => (Tone::Bad, "stalled"),
        State::Faulted => (Tone::Bad, "faulted"),
        State::Unreachable => (Tone::Bad, "unreachable"),
    };
    Line::of(tone, word)
}

/// Formats the number of missing events and the age of the oldest.
fn missing(link: &WorldLink) -> (String, String) {
    let Some(told) = &link.link else { return ("?".to_owned(), "?".to_owned()) };
    let backlog = told.backlog.unwrap_or_default();
    let is_least = told.region == link.reported_by;
    match (backlog.events, is_known(told)) {
        (0, true) => ("0".to_owned(), "-".to_owned()),
        (events, true) if backlog.age_unknown => (human::short(events), "?".to_owned()),
        (events, true) => (human::short(events), millis(backlog.oldest_ms)),
        (events, false) if events > 0 && is_least => (format!("{}+", human::short(events)), "?".to_owned()),
        (_, false) => ("?".to_owned(), "?".to_owned()),
    }
}

/// Lays out the links with one row per origin and one column per destination.
fn matrix(world: &GetWorldResponse, cell: usize) -> Vec<Line> {
    let column = |at: usize| CELLS + at * cell;
    let head = world.regions.iter().enumerate().fold(Line::plain("FROM"), |line, (at, region)| {
        line.at(column(at), Line::plain(format!("TO {}", region.name)))
    });
    let mut lines = vec![head];
    for origin in &world.regions {
        let mut rows = vec![Line::plain(&origin.name)];
        for (at, region) in world.regions.iter().enumerate() {
            let is_this = |link: &&WorldLink| link.origin == origin.name && link.region == region.name;
            let told = world.links.iter().find(is_this).map(in_cell).unwrap_or_default();
            for (number, told) in told.into_iter().enumerate() {
                if rows.len() == number {
                    rows.push(Line::default());
                }
                rows[number] = std::mem::take(&mut rows[number]).at(column(at), told);
            }
        }
        lines.extend(rows);
    }
    lines
}

fn in_cell(link: &WorldLink) -> Vec<Line> {
    let mut lines = vec![word(link)];
    let (events, oldest) = missing(link);
    lines.push(Line::plain(match events.as_str() {
        "0" => "0 behind".to_owned(),
        "?" => "? behind".to_owned(),
        _ => format!("{events} behind, {oldest}"),
    }));
    if link.age_ms > OLD_MS {
        lines.push(Line::of(Tone::Bad, format!("{} ago", millis(link.age_ms))));
    } else if link.rate.is_some() {
        lines.push(Line::plain(rate(link.rate)));
    }
    if let Some(ms) = link.caught_up_in_ms {
        lines.push(Line::plain(format!("caught up in {}", millis(ms))));
    }
    lines
}

/// Lays out one line per link, for when the matrix would be too wide.
fn list(world: &GetWorldResponse) -> Vec<Line> {
    let columns = [(22, "STATE"), (35, "BEHIND"), (43, "OLDEST"), (51, "RATE"), (71, "ETA")];
    let head =
        columns.into_iter().fold(Line::plain("LINK"), |line, (at, title)| line.at(at, Line::plain(title)));
    let row = |link: &WorldLink| {
        let (events, oldest) = missing(link);
        let level = link.caught_up_in_ms.map_or_else(|| "-".to_owned(), millis);
        let arrives = match link.age_ms {
            age if age > OLD_MS => Line::of(Tone::Bad, format!("{} ago", millis(age))),
            _ => Line::plain(rate(link.rate)),
        };
        Line::plain(format!("{} -> {}", link.origin, link.region))
            .at(22, word(link))
            .at(35, Line::plain(events))
            .at(43, Line::plain(oldest))
            .at(51, arrives)
            .at(71, Line::plain(level))
    };
    std::iter::once(head).chain(world.links.iter().map(row)).collect()
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{Backlog, Environment, Link, Node, link};

    use super::*;

    fn region_of(id: u32, name: &str) -> WorldRegion {
        let node = Node { id, region: name.into(), live: Some(true), ..Node::default() };
        let usage = NodeUsage {
            version: "1.2.3".into(),
            started_at_ms: 1_709_553_600_000,
            disk_bytes: 100 << 30,
            disk_free_bytes: 59 << 30,
            stored_bytes: 0,
            full_in_ms: None,
        };
        WorldRegion {
            name: name.into(),
            age_ms: Some(0),
            at_risk: Some(AtRisk {
                events: 9_999_900_000,
                bytes: (999 << 30) + (900 << 20),
                oldest_ms: 7_100_000,
                unknown_shards: 1_024,
                age_unknown: false,
            }),
            published: Some(Rate { events: 238_000.0, bytes: 999.9 * 1_048_576.0 }),
            nodes: vec![WorldNode { node: Some(node), usage: Some(usage) }],
            ..WorldRegion::default()
        }
    }

    fn world_of(names: &[&str]) -> GetWorldResponse {
        let link = |origin: &str, region: &str| WorldLink {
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
        let pairs = names.iter().flat_map(|origin| names.iter().map(move |region| (origin, region)));
        GetWorldResponse {
            environment: Some(Environment { name: "production".into(), colour: "#c0392b".into() }),
            node: 1,
            region: names[0].into(),
            at_ms: 1_709_553_600_000 + 5 * 3_600_000,
            regions: names.iter().zip(1..).map(|(name, id)| region_of(id, name)).collect(),
            links: pairs.filter(|(one, other)| one != other).map(|(one, other)| link(one, other)).collect(),
            ..GetWorldResponse::default()
        }
    }

    fn text(world: &GetWorldResponse, width: usize) -> Vec<String> {
        page(world, &Names::default(), width).iter().map(|line| line.painted(usize::MAX)).collect()
    }

    #[test]
    fn it_fits_into_80_columns_whatever_the_numbers() {
        for names in [&["us"][..], &["us", "eu"], &["us", "eu", "ap"], &["us", "eu", "ap", "sa", "af"]] {
            for line in text(&world_of(names), 80) {
                assert!(line.chars().count() <= 80, "{}: {line}", line.chars().count());
            }
        }
    }

    #[test]
    fn three_regions_are_a_matrix_and_more_a_list_unless_there_is_room() {
        let mut world = world_of(&["us", "eu", "ap"]);
        world.links[0] = WorldLink { caught_up_in_ms: None, ..world.links[0].clone() };
        let lines = text(&world, 80);
        let from = lines.iter().position(|line| line.starts_with("FROM")).unwrap();
        assert_eq!(
            lines[from..from + 5],
            [
                "FROM        TO us                 TO eu                 TO ap",
                "us                                catching up           catching up",
                "                                  99.9M behind, 118 min 99.9M behind, 118 min",
                "                                  238k/s, 999.9 MiB/s   238k/s, 999.9 MiB/s",
                "                                                        caught up in 118 min",
            ]
        );
        let five = world_of(&["us", "eu", "ap", "sa", "af"]);
        assert!(
            text(&five, 80).iter().any(|line| line.starts_with("eu -> us              catching up  99.9M"))
        );
        assert!(text(&five, 160).iter().any(|line| line.starts_with("FROM")));
    }

    #[test]
    fn what_is_old_is_marked_and_what_is_not_known_is_no_number() {
        let mut world = world_of(&["us", "eu"]);
        let eu = &mut world.regions[1];
        (eu.unreachable, eu.age_ms) = ("node 2: refused".into(), Some(65_000));
        eu.at_risk =
            Some(AtRisk { events: 7, bytes: 70, oldest_ms: 2_000, unknown_shards: 3, age_unknown: false });
        (world.links[0].state, world.links[0].age_ms) = (State::Unreachable.into(), 65_000);
        world.links[1].link.as_mut().unwrap().known = Some(false);
        world.links[1].rate = None;
        let text = text(&world, 80).join("\n");
        for part in
            [" unknown\n", "\n  status is 65 s old: node 2: refused\n", "unreachable", "65 s ago", "? behind"]
        {
            assert!(text.contains(part), "{part:?} in\n{text}");
        }
        world.regions[1] =
            WorldRegion { name: "eu".into(), unreachable: "refused".into(), ..WorldRegion::default() };
        let text = page(&world, &Names::default(), 80);
        assert!(text.iter().any(|line| line.painted(80) == "  no status received: refused"));
    }
}
