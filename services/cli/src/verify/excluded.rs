//! Checks data residency for `meridian verify`: a restricted stream must have no data in the regions that it excludes.
//! Each node of those regions reports what is on its own disk.

use std::fmt;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use meridian_connect::target::{ConnectionFlags, RegionClient};
use meridian_sdk::residency::is_stored_in;
use meridian_sdk::v1::stream_region::State;
use meridian_sdk::v1::{ListLanesResponse, StreamRegion};
use meridian_sdk::{Admin, SdkError};
use meridian_terminal::human;
use serde::Serialize;

const GROUP_STATE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The result for a region that must not store the stream.
#[derive(Debug, Serialize)]
pub struct ExcludedRegion {
    region: String,
    #[serde(flatten)]
    pub status: ExcludedRegionStatus,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub enum ExcludedRegionStatus {
    Empty,
    /// The region stores no events, but a node's release cannot inspect group state. This passes, as in that release.
    #[serde(rename = "empty")]
    NoEvents,
    /// The region stores no events, but readable error texts, key hashes or commit metadata. `rows` is the sum over the
    /// region's nodes.
    HoldsGroupState {
        rows: u64,
    },
    /// The region was removed from the stream, and has not finished erasing its copy.
    Erasing,
    /// The region stores events of the stream. `bytes` is the sum over the region's nodes.
    HoldsEvents {
        bytes: u64,
    },
    /// A node did not respond, or rejected the request.
    Unknown {
        error: String,
    },
}

impl fmt::Display for ExcludedRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region {} must not store the stream, ", self.region)?;
        match &self.status {
            ExcludedRegionStatus::Empty => write!(f, "and holds none of it"),
            ExcludedRegionStatus::NoEvents => write!(
                f,
                "and holds none of its events; upgrade its nodes to check group and queue state too"
            ),
            ExcludedRegionStatus::HoldsGroupState { rows } => write!(
                f,
                "but HOLDS its error texts, key hashes or commit metadata in {} of group and queue state, written \
                 before the stream was restricted or before `meridian upgrade finalize`",
                human::format_count_with_noun(*rows, "row")
            ),
            ExcludedRegionStatus::Erasing => write!(f, "and is still erasing its copy"),
            ExcludedRegionStatus::HoldsEvents { bytes } => {
                write!(f, "but HOLDS {} of it", human::format_bytes(*bytes))
            }
            ExcludedRegionStatus::Unknown { error } => write!(f, "but could not be checked: {error}"),
        }
    }
}

/// Returns the stream's regions according to the first region that responds. `None` if the stream is not restricted,
/// or no region responds.
pub async fn find_region_restriction(regions: &[RegionClient], stream: &str) -> Option<Vec<StreamRegion>> {
    if regions.is_empty() {
        return None;
    }
    let lookups = regions.iter().map(|region| Box::pin(region.admin.get_stream(stream)));
    Some(select_ok(lookups).await.ok()?.0.regions).filter(|restriction| !restriction.is_empty())
}

/// Checks the regions that `restriction` excludes. `nodes` has one client per node, grouped by region.
pub async fn check_excluded_regions(
    nodes: &[(String, Vec<Admin>)],
    stream: &str,
    restriction: &[StreamRegion],
) -> Vec<ExcludedRegion> {
    let excluded = nodes.iter().filter(|(region, _)| !is_stored_in(restriction, region));
    let checks = excluded.map(|(region, nodes)| async move {
        let is_erasing = restriction.iter().any(|row| row.name == *region && row.state() == State::Erasing);
        let status = if is_erasing {
            ExcludedRegionStatus::Erasing
        } else {
            check_excluded_region_nodes(nodes, stream).await
        };
        ExcludedRegion { region: region.clone(), status }
    });
    join_all(checks).await
}

/// Returns an excluded region that has readable group state of the stream. Warns if a region cannot be checked.
pub async fn find_readable_group_state(
    connection: &ConnectionFlags,
    stream: &str,
    restriction: &[StreamRegion],
) -> Option<ExcludedRegion> {
    let nodes = connection.node_clients_by_region(GROUP_STATE_CHECK_TIMEOUT).await.unwrap_or_default();
    let regions = check_excluded_regions(&nodes, stream, restriction).await;
    if nodes.is_empty()
        || regions.iter().any(|row| matches!(row.status, ExcludedRegionStatus::Unknown { .. }))
    {
        eprintln!(
            "meridian: cannot check all excluded regions for old group state; run `meridian verify {stream}`"
        );
    }
    regions.into_iter().find(|row| matches!(row.status, ExcludedRegionStatus::HoldsGroupState { .. }))
}

async fn check_excluded_region_nodes(nodes: &[Admin], stream: &str) -> ExcludedRegionStatus {
    let responses = join_all(nodes.iter().map(|node| node.stream_data_on_node(stream))).await;
    status_from_node_responses(&responses)
}

fn status_from_node_responses(responses: &[Result<ListLanesResponse, SdkError>]) -> ExcludedRegionStatus {
    let reports = || responses.iter().flatten();
    let rows: u64 = reports().filter_map(|report| report.unencrypted_state_rows).sum();
    let lanes: Vec<_> =
        reports().flat_map(|report| &report.lanes).filter(|lane| lane.start < lane.end).collect();
    match responses.iter().find_map(|response| response.as_ref().err()) {
        _ if !lanes.is_empty() => {
            ExcludedRegionStatus::HoldsEvents { bytes: lanes.iter().map(|lane| lane.bytes).sum() }
        }
        _ if rows > 0 => ExcludedRegionStatus::HoldsGroupState { rows },
        Some(error) => ExcludedRegionStatus::Unknown { error: error.to_string() },
        None if reports().any(|report| report.unencrypted_state_rows.is_none()) => {
            ExcludedRegionStatus::NoEvents
        }
        None => ExcludedRegionStatus::Empty,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_readable_group_state_and_nodes_that_cannot_tell() {
        let rows =
            |unencrypted_state_rows| Ok(ListLanesResponse { unencrypted_state_rows, ..Default::default() });
        for (responses, json_status, text) in [
            ([rows(Some(0)), rows(Some(0))], "empty", "and holds none of it"),
            ([rows(Some(0)), rows(None)], "empty", "none of its events; upgrade"),
            ([rows(Some(1)), rows(Some(2))], "holds_group_state", "commit metadata in 3 rows of"),
            ([rows(Some(1)), Err(SdkError::NoEndpoints)], "holds_group_state", "in 1 row of"),
        ] {
            let region =
                ExcludedRegion { region: "us".into(), status: status_from_node_responses(&responses) };
            assert_eq!(serde_json::to_value(&region).unwrap()["status"], json_status);
            assert!(region.to_string().contains(text), "{region}");
        }
    }
}
