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
const MAX_ROUND_SECONDS: u64 = 60;

pub struct Health {
    metrics: Arc<Metrics>,
    started_at: Instant,
    /// Seconds from `started_at` to the end of the last election round.
    last_round: AtomicU64,
    has_reached_lease: AtomicBool,
}

impl Health {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            metrics,
            started_at: Instant::now(),
            last_round: AtomicU64::new(0),
            has_reached_lease: AtomicBool::new(false),
        }
    }

    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub fn record_election_round(&self, has_reached_lease: bool) {
        self.last_round.store(self.started_at.elapsed().as_secs(), Ordering::Relaxed);
        self.has_reached_lease.store(has_reached_lease, Ordering::Relaxed);
    }
}

pub async fn serve(listener: TcpListener, health: Arc<Health>) -> std::io::Result<()> {
    let router = Router::new()
        .route("/healthz", get(liveness))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .with_state(health);
    axum::serve(listener, router).await
}

/// Does not depend on the API server: a restart would not bring it back.
async fn liveness(State(health): State<Arc<Health>>) -> (StatusCode, &'static str) {
    let pause =
        health.started_at.elapsed().as_secs().saturating_sub(health.last_round.load(Ordering::Relaxed));
    if pause <= MAX_ROUND_SECONDS {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "leader election is stuck; restart the operator\n")
    }
}

/// A standby is ready too, or a rolling update of the operator would never finish.
async fn readiness(State(health): State<Arc<Health>>) -> (StatusCode, &'static str) {
    if health.has_reached_lease.load(Ordering::Relaxed) {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "cannot read or write the Lease; see the operator's log\n")
    }
}

async fn metrics(State(health): State<Arc<Health>>) -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")],
        health.metrics.encode(),
    )
}
