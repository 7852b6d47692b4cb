//! Tracks a joining region's progress, and makes the region active once it has caught up.

use std::time::Duration;

use meridian_metadata::catalog::{Catalog, CatalogChange, RegionChange, RegionRow, RegionState};
use meridian_types::{NodeId, listed};
use meridian_wire::v1::world_link::State;
use meridian_wire::{ApiError, v1};

use super::overview::get_world::cluster_overview;
use super::topology_messages::region_to_wire;
use crate::admin::Admin;

const JOIN_PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Makes this node's region active once it mirrors the other regions and they mirror it. Every node of a joining region runs
/// this task, so a join survives the restart or loss of any of them.
pub async fn activate_region_when_caught_up(admin: Admin) {
    loop {
        tokio::time::sleep(JOIN_PROGRESS_POLL_INTERVAL).await;
        let state = admin.catalog().state();
        let Some(region) = state.region_by_name(&admin.local_node().region) else { return };
        match region.state {
            RegionState::Joining => {}
            // Keep polling, because the removal of a joining region can be cancelled.
            RegionState::Draining => continue,
            RegionState::Active | RegionState::Removed | RegionState::Witness => return,
        }
        let overview = Box::pin(cluster_overview(&admin, &v1::GetWorldRequest::default())).await;
        if !overview.is_ok_and(|overview| reason_not_ready_to_activate(&state, region, &overview).is_none()) {
            continue;
        }
        match admin.gateway().propose_change(CatalogChange::Region(RegionChange::Activate(region.id))).await {
            Ok(_) => tracing::info!(region = %region.name, "the region has caught up and is now active"),
            Err(error) => tracing::debug!(%error, "failed to make the region active; retrying"),
        }
    }
}

/// Implements ListRegions.
pub(super) async fn list_regions(admin: &Admin) -> Result<v1::ListRegionsResponse, ApiError> {
    admin.check_serves_reads()?;
    let state = admin.catalog().state();
    let overview = if state.event_storing_regions().any(|region| region.state == RegionState::Joining) {
        Box::pin(cluster_overview(admin, &v1::GetWorldRequest::default())).await?
    } else {
        v1::GetWorldResponse::default()
    };
    let regions = state.regions_and_witnesses().map(|region| region_status(&state, region, &overview));
    Ok(v1::ListRegionsResponse { regions: regions.collect() })
}

fn region_status(state: &Catalog, region: &RegionRow, overview: &v1::GetWorldResponse) -> v1::RegionStatus {
    let nodes =
        state.nodes_and_witnesses().filter(|node| node.region == region.id).map(|node| node.id.0).collect();
    let mut row = region_to_wire(region);
    if region.is_removed() {
        // The catalog state of a removed witness is still `Witness`, so report `Removed` explicitly.
        row.set_state(v1::RegionState::Removed);
    }
    let mut status = v1::RegionStatus { region: Some(row), nodes, ..Default::default() };
    if region.state != RegionState::Joining {
        return status;
    }
    let origins = origins_required_for_activation(state, region);
    if reachable_region_report(region, overview).is_some() {
        (status.backlog, status.caught_up_in_ms) = total_backlog(&inbound_links(region, &origins, overview));
    }
    status.waiting_for = reason_not_ready_to_activate(state, region, overview)
        .unwrap_or_else(|| "a majority of the catalog's voters".to_owned());
    status
}

/// Returns what a joining region still waits for, or `None` if it can become active.
fn reason_not_ready_to_activate(
    state: &Catalog,
    region: &RegionRow,
    overview: &v1::GetWorldResponse,
) -> Option<String> {
    let is_missing = |node: &&NodeId| state.node(**node).is_none() && !state.is_node_removed(**node);
    let missing_founders: Vec<_> = region.founders.iter().filter(is_missing).collect();
    if !missing_founders.is_empty() {
        return Some(format!("`meridian node add` for these founders: {}", listed(missing_founders)));
    }
    let Some(report) = reachable_region_report(region, overview) else {
        return Some("a majority of its nodes to start".to_owned());
    };
    let origins = origins_required_for_activation(state, region);
    let is_mirrored_by = |other: &str| {
        let mut links = overview.links.iter().filter(|link| link.origin == region.name.as_str());
        links.any(|link| link.region == other && matches!(link.state(), State::Live | State::CatchingUp))
    };
    reason_not_caught_up(&origins, &report.nodes, &inbound_links(region, &origins, overview)).or_else(|| {
        let other = origins.iter().find(|other| !is_mirrored_by(other))?;
        Some(format!("region {other} to connect to it"))
    })
}

/// Returns a region's current report, or `None` if the region is unreachable.
fn reachable_region_report<'a>(
    region: &RegionRow,
    overview: &'a v1::GetWorldResponse,
) -> Option<&'a v1::WorldRegion> {
    let report = overview.regions.iter().find(|report| report.name == region.name.as_str());
    report.filter(|report| report.age_ms.is_some() && report.unreachable.is_empty())
}

fn inbound_links(
    region: &RegionRow,
    origins: &[&str],
    overview: &v1::GetWorldResponse,
) -> Vec<v1::WorldLink> {
    let links = overview.links.iter().filter(|link| link.region == region.name.as_str());
    links.filter(|link| origins.contains(&link.origin.as_str())).cloned().collect()
}

/// Returns the names of the regions whose events `region` must mirror before it becomes active. Omits regions that are
/// also joining or have no nodes, because they may never respond.
fn origins_required_for_activation<'a>(state: &'a Catalog, region: &RegionRow) -> Vec<&'a str> {
    let others = state.event_storing_regions().filter(|other| other.id != region.id);
    others
        .filter(|other| {
            other.state != RegionState::Joining && !state.nodes_without_replacement(&other.name).is_empty()
        })
        .map(|other| other.name.as_str())
        .collect()
}

/// Returns what a joining region with these nodes and inbound links still waits for, or `None` if it has caught up.
fn reason_not_caught_up(
    origins: &[&str],
    nodes: &[v1::WorldNode],
    links: &[v1::WorldLink],
) -> Option<String> {
    // Wait for a report from every live node. Each node reports only the mirrors that it leads, so the link data is
    // otherwise incomplete.
    let silent_nodes = nodes.iter().filter(|node| node.usage.is_none()).filter_map(|node| node.node.as_ref());
    let mut silent_nodes = silent_nodes.filter(|node| node.live != Some(false) && node.joined != Some(false));
    if let Some(node) = silent_nodes.next() {
        return Some(format!("a report from node {}", node.id));
    }
    origins.iter().find_map(|origin| {
        let link = links.iter().find(|link| link.origin == *origin);
        let details = link.and_then(|link| link.link.as_ref());
        let is_lag_known = details.is_some_and(|link| link.known == Some(true));
        match link.map_or(State::Unspecified, v1::WorldLink::state) {
            _ if details.is_some_and(|link| link.control() == v1::link::Control::Paused) => {
                Some(format!("the paused link from region {origin} to be resumed"))
            }
            State::Live if is_lag_known => None,
            State::Live | State::CatchingUp | State::Relayed => {
                Some(format!("the events of region {origin}"))
            }
            State::Stalled | State::Faulted => {
                Some(format!("the link from region {origin}, which makes no progress (see `meridian lag`)"))
            }
            State::Unspecified | State::Connecting | State::Unreachable => {
                Some(format!("a connection to region {origin}"))
            }
        }
    })
}

/// Returns the links' total backlog, and the milliseconds that the slowest link needs to catch up. The time is `None`
/// if a lagging link has no forecast.
fn total_backlog(links: &[v1::WorldLink]) -> (Option<v1::Backlog>, Option<u64>) {
    let (mut total, mut slowest_ms) = (v1::Backlog::default(), Some(0));
    for link in links {
        let backlog = link.link.as_ref().and_then(|link| link.backlog).unwrap_or_default();
        total.events += backlog.events;
        total.bytes += backlog.bytes;
        if backlog.events > 0 && link.state() != State::Live {
            slowest_ms = slowest_ms.zip(link.caught_up_in_ms).map(|(slowest, link)| slowest.max(link));
        }
    }
    (Some(total), slowest_ms.filter(|millis| *millis > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(origin: &str, state: State, events: u64, caught_up_in_ms: Option<u64>) -> v1::WorldLink {
        let backlog = Some(v1::Backlog { events, bytes: 10 * events, ..Default::default() });
        let link = Some(v1::Link { backlog, known: Some(true), ..Default::default() });
        v1::WorldLink {
            origin: origin.into(),
            state: state.into(),
            link,
            caught_up_in_ms,
            ..Default::default()
        }
    }

    #[test]
    fn region_is_caught_up_once_every_required_link_is_live() {
        let blocker = |links: &[v1::WorldLink]| reason_not_caught_up(&["us", "eu"], &[], links);
        let us = link("us", State::Live, 3, None);
        assert_eq!(blocker(&[us.clone(), link("eu", State::Live, 0, None)]), None);
        assert_eq!(blocker(std::slice::from_ref(&us)).unwrap(), "a connection to region eu");
        let mut unknown = link("eu", State::Live, 0, None);
        unknown.link.as_mut().unwrap().known = Some(false);
        for eu in [unknown, link("eu", State::CatchingUp, 9, None), link("eu", State::Relayed, 0, None)] {
            assert_eq!(blocker(&[us.clone(), eu]).unwrap(), "the events of region eu");
        }
    }

    #[test]
    fn waits_for_reports_of_live_nodes_only() {
        let node =
            |live| v1::WorldNode { node: Some(v1::Node { id: 4, live, ..Default::default() }), usage: None };
        assert_eq!(reason_not_caught_up(&[], &[node(Some(true))], &[]).unwrap(), "a report from node 4");
        assert_eq!(reason_not_caught_up(&[], &[node(Some(false))], &[]), None);
    }

    #[test]
    fn forecast_is_that_of_the_slowest_link() {
        let mut links = vec![
            link("us", State::CatchingUp, 100, Some(9_000)),
            link("eu", State::Relayed, 20, Some(2_000)),
            link("ap", State::Live, 1, None),
        ];
        let (backlog, caught_up_in_ms) = total_backlog(&links);
        assert_eq!((backlog.unwrap().bytes, caught_up_in_ms), (1_210, Some(9_000)));
        links.push(link("uk", State::Stalled, 5, None));
        assert_eq!(total_backlog(&links).1, None);
    }
}
