//! Pauses and resumes automatic balancing, and exports its metrics.

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::placement::{BalancingChange, PlacementChange};
use meridian_wire::v1::get_balance_response::State;
use meridian_wire::{ApiError, Reason, v1};

use crate::admin::Admin;

pub(crate) fn balance_status(admin: &Admin) -> v1::GetBalanceResponse {
    admin.region().balance_status(&admin.catalog().state())
}

pub(crate) async fn update_balance(
    admin: &Admin,
    request: v1::UpdateBalanceRequest,
) -> Result<v1::UpdateBalanceResponse, ApiError> {
    let change = match (request.pause, request.resume, request.unpin) {
        (true, false, false) => BalancingChange::SetPaused(true),
        (false, true, false) => BalancingChange::SetPaused(false),
        (false, false, true) => BalancingChange::UnpinAll,
        _ => {
            let message = "invalid balancing request: set exactly one of pause, resume and unpin";
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
    };
    admin.gateway().require_feature_level(FeatureLevel::V0_4).await?;
    admin.propose_placement_change(PlacementChange::Balancing(change)).await?;
    Ok(v1::UpdateBalanceResponse {})
}

pub(crate) fn update_balance_gauges(admin: &Admin) {
    let (metrics, status) = (admin.metrics(), balance_status(admin));
    let load = status.nodes.iter().find(|load| load.node == admin.local_node().node.0);
    metrics.balance_load_ratio.set(load.map_or(0.0, |load| f64::from(load.load_percent) / 100.0));
    metrics.balance_moves.set(i64::try_from(status.moves.len()).unwrap_or(i64::MAX));
    metrics.balance_paused.set(i64::from(status.state() == State::Paused));
    metrics.balance_waiting.set(i64::from(status.state() == State::Waiting));
}
