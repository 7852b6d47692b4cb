//! The HTTP listener for probes and metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use tokio::net::TcpListener;

use crate::metrics::Metrics;

/// The election loop completes a round every few seconds even without an API server, so a longer pause means that it hangs.
const ELECTION_LOOP_HANG_TIMEOUT_SECONDS: u64 = 60;

pub struct HealthState {
    metrics: Arc<Metrics>,
    started_at: Instant,
    /// Seconds from `started_at` to the end of the last election round.
    uptime_secs_at_last_election_round: AtomicU64,
    is_lease_reachable: AtomicBool,
}

impl HealthState {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            metrics,
            started_at: Instant::now(),
            uptime_secs_at_last_election_round: AtomicU64::new(0),
            is_lease_reachable: AtomicBool::new(false),
        }
    }

    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub fn record_election_round(&self, has_reached_lease: bool) {
        self.uptime_secs_at_last_election_round.store(self.started_at.elapsed().as_secs(), Ordering::Relaxed);
        self.is_lease_reachable.store(has_reached_lease, Ordering::Relaxed);
    }
}

pub async fn serve(listener: TcpListener, health: Arc<HealthState>) -> std::io::Result<()> {
    let router = Router::new()
        .route("/healthz", get(get_liveness))
        .route("/readyz", get(get_readiness))
        .route("/metrics", get(get_metrics))
        .with_state(health);
    axum::serve(listener, router).await
}

/// The liveness probe. It ignores API server outages, because restarting the operator would not fix them.
async fn get_liveness(State(health): State<Arc<HealthState>>) -> (StatusCode, &'static str) {
    let pause = health
        .started_at
        .elapsed()
        .as_secs()
        .saturating_sub(health.uptime_secs_at_last_election_round.load(Ordering::Relaxed));
    if pause <= ELECTION_LOOP_HANG_TIMEOUT_SECONDS {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "leader election is stuck; restart the operator\n")
    }
}

/// A standby is ready too, or a rolling update of the operator would never finish.
async fn get_readiness(State(health): State<Arc<HealthState>>) -> (StatusCode, &'static str) {
    if health.is_lease_reachable.load(Ordering::Relaxed) {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "cannot read or write the Lease; see the operator's log\n")
    }
}

async fn get_metrics(State(health): State<Arc<HealthState>>) -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")],
        health.metrics.encode(),
    )
}
