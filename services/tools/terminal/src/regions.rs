//! CLI output for streams and tenants that are restricted to certain regions.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_sdk::v1::stream_region::State;
use meridian_sdk::v1::{RegionState, StreamRegion};
use meridian_sdk::{Admin, SdkError};

use crate::change::{Confirm, is_in_dry_run};
use crate::exit::{CommandExitCode, CommandFailure};

const ERASURE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long `--wait` allows for a lagging node before it reports a move as cancelled.
pub const CATALOG_LAG_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of each region, by name. Empty if there is no restriction.
pub type RegionStates = BTreeMap<String, &'static str>;

pub fn region_states(regions: &[StreamRegion]) -> RegionStates {
    let state_name = |row: &StreamRegion| match row.state() {
        State::Active => "active",
        State::Draining => "draining",
        State::Erasing if !row.corrupt_nodes.is_empty() => "blocked",
        State::Erasing => "erasing",
        State::Erased => "erased",
        State::Unspecified => "unknown",
    };
    regions.iter().map(|row| (row.name.clone(), state_name(row))).collect()
}

/// Formats regions such as `eu, uk (being removed: erasing)`.
pub fn describe_region_states(states: &RegionStates) -> String {
    let describe_region = |(name, state): (&String, &&str)| match *state {
        "active" => name.clone(),
        state @ ("draining" | "erasing") => format!("{name} (being removed: {state})"),
        "blocked" => format!("{name} (being removed: blocked by a corrupt disk)"),
        "erased" => format!("{name} (removed: erased)"),
        state => format!("{name} ({state})"),
    };
    states.iter().map(describe_region).collect::<Vec<_>>().join(", ")
}

/// Notes that `--region` did not restrict a new stream or tenant, because the option is easily mistaken for
/// `--regions`. Prints nothing if the cluster has only one region.
pub async fn print_stored_in_all_regions_note(admin: &Admin, kind: &str, name: &str) {
    let Ok(topology) = admin.topology().await else { return };
    let states = topology.regions.iter().map(|row| row.state());
    if states.filter(|state| !matches!(state, RegionState::Removed | RegionState::Witness)).count() > 1 {
        eprintln!(
            "meridian: note: {kind} {name} is stored in all regions; --region only selects the region to \
             connect to. To restrict a {kind}, create it with --regions"
        );
    }
}

/// Warns if the cluster has two regions and no witness. Losing one region can then cost the catalog its majority, so
/// homes cannot fail over.
pub async fn warn_if_no_witness(admin: &Admin) {
    if is_in_dry_run() {
        return;
    }
    let Ok(topology) = Box::pin(admin.topology()).await else { return };
    let active_count = topology.regions.iter().filter(|row| row.state() == RegionState::Active).count();
    if active_count == 2 && topology.witnesses.is_empty() {
        eprintln!(
            "meridian: warning: the cluster has two regions and no witness. While one region is down, the other may \
             be unable to take over its homes, even by force. Add a witness with `meridian region add NAME --witness`"
        );
    }
}

pub fn region_change_question(subject: &str) -> Confirm {
    Confirm::UnlessHarmless(format!(
        "change the regions of {subject}? An added region gets a copy, and a removed one erases its copy."
    ))
}

/// Returns the cause and the remedy if a region cannot finish erasing its copy.
pub fn blocked_erasure_message(regions: &[StreamRegion]) -> Option<String> {
    let (region, node) = regions.iter().find_map(|row| Some((&row.name, row.corrupt_nodes.first()?)))?;
    Some(format!(
        "region {region} cannot erase its copy: node {node} has a corrupt volume file that may hold events. Replace \
         the node with `meridian node add --replaces {node}`, and destroy its disk"
    ))
}

/// Polls `current_regions` until every removed region has erased its copy, and reports the progress. Fails if that needs
/// an operator.
pub async fn wait_until_copies_erased<F>(current_regions: impl Fn() -> F) -> Result<(), CommandFailure>
where
    F: Future<Output = Result<Vec<StreamRegion>, SdkError>>,
{
    let mut reported = RegionStates::new();
    loop {
        let mut regions = current_regions().await?;
        if let Some(message) = blocked_erasure_message(&regions) {
            return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
        }
        regions.retain(|row| matches!(row.state(), State::Draining | State::Erasing));
        let pending = region_states(&regions);
        if pending.is_empty() {
            return Ok(());
        }
        if pending != reported {
            eprintln!("waiting for {}", describe_region_states(&pending));
            reported = pending;
        }
        tokio::time::sleep(ERASURE_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_leaving_regions_as_removed() {
        let rows = [("eu", "active"), ("sa", "draining"), ("uk", "erased")];
        let states = RegionStates::from(rows.map(|(name, state)| (name.to_owned(), state)));
        assert_eq!(describe_region_states(&states), "eu, sa (being removed: draining), uk (removed: erased)");
    }

    #[test]
    fn names_the_node_that_blocks_an_erasure() {
        let erasing =
            |corrupt_nodes| [StreamRegion { name: "uk".into(), state: State::Erasing.into(), corrupt_nodes }];
        assert_eq!(blocked_erasure_message(&erasing(vec![])), None);
        let blocked = erasing(vec![7]);
        assert_eq!(
            describe_region_states(&region_states(&blocked)),
            "uk (being removed: blocked by a corrupt disk)"
        );
        assert!(blocked_erasure_message(&blocked).unwrap().contains("`meridian node add --replaces 7`"));
    }
}
