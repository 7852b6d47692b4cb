//! Reports the state of automatic balancing. The placement leader sends it in heartbeats, so any node can respond.

use std::time::Duration;

use meridian_driver::{BalanceStatus, MoveKind, WaitReason};
use meridian_metadata::catalog::{Catalog, FeatureLevel};
use meridian_wire::v1;
use meridian_wire::v1::get_balance_response::State;
use tokio::time::Instant;

use crate::region::Region;

const MAX_STATUS_AGE: Duration = Duration::from_secs(10);

impl Region {
    /// Returns the placement leader's last status, with the pause and the pins that this node has applied.
    pub fn balance_status(&self, catalog: &Catalog) -> v1::GetBalanceResponse {
        let received = self.0.balance_status.lock().clone();
        let mut status = match received.filter(|(_, received_at)| received_at.elapsed() < MAX_STATUS_AGE) {
            Some((status, _)) => status,
            None if catalog.has_feature_level(FeatureLevel::V0_4) => {
                waiting_status("no placement leader has reported recently".to_owned())
            }
            None => waiting_status(WaitReason::UpgradeNotFinalised.to_string()),
        };
        let placement = self.placement();
        status.region = self.0.identity.region.to_string();
        status.pinned_shards =
            placement.pinned_shards().iter().map(|shard| catalog.shard_name(*shard)).collect();
        if placement.is_balancing_paused() {
            status.set_state(State::Paused);
            status.wait_reason.clear();
        }
        status
    }

    pub(crate) fn record_balance_status(&self, heartbeat: &v1::NodeHeartbeat) {
        if let Some(status) = &heartbeat.balance {
            *self.0.balance_status.lock() = Some((status.clone(), Instant::now()));
        }
    }
}

fn waiting_status(wait_reason: String) -> v1::GetBalanceResponse {
    v1::GetBalanceResponse { state: State::Waiting.into(), wait_reason, ..v1::GetBalanceResponse::default() }
}

pub(crate) fn balance_status_to_wire(status: &BalanceStatus, catalog: &Catalog) -> v1::GetBalanceResponse {
    let nodes = status.nodes.iter().map(|load| v1::NodeLoad {
        node: load.node.0,
        leaders: load.leader_count,
        replicas: load.replica_count,
        load_percent: load.load_percent,
        write_bytes_per_second: load.write_bytes_per_second,
        used_bytes: load.used_bytes,
        free_bytes: load.free_bytes,
    });
    let moves = status.moves.iter().map(|pending| v1::BalanceMove {
        shard: catalog.shard_name(pending.shard),
        leadership: pending.kind == MoveKind::Leader,
        from: pending.from.0,
        to: pending.to.0,
    });
    let (state, wait_reason) = match status.wait_reason {
        _ if !status.moves.is_empty() => (State::Moving, String::new()),
        Some(reason) => (State::Waiting, reason.to_string()),
        None => (State::Balanced, String::new()),
    };
    v1::GetBalanceResponse {
        state: state.into(),
        wait_reason,
        nodes: nodes.collect(),
        moves: moves.collect(),
        ..v1::GetBalanceResponse::default()
    }
}
