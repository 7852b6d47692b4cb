//! Leader election among operator processes. The controllers run only while this process holds the Kubernetes Lease.
//! The rules are in `lease.rs`.

use std::cell::Cell;
use std::error::Error;
use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use crate::health::HealthState;
use crate::lease::{LeaseElector, leadership_deadline};

const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a Lease request. It leaves time for a second attempt before the renewal deadline.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// A period in which every request for the Lease failed.
pub struct ApiServerOutage {
    started_at: Instant,
    pub duration: Duration,
    /// The first error. Later ones may come from an API server that is starting again.
    pub cause: String,
}

pub struct LeaderElection {
    api: Api<Lease>,
    lease_name: String,
    elector: LeaseElector,
}

impl LeaderElection {
    pub fn new(api: Api<Lease>, name: &str, identity: &str) -> Self {
        Self { api, lease_name: name.to_owned(), elector: LeaseElector::new(identity) }
    }

    /// Calls `lead` whenever this process becomes leader, and drops its future when the lease can no longer be relied on. Returns
    /// only if that future does. `lead` is given the outage that ended when the lease was acquired, if there was one.
    pub async fn run<F: Future<Output = ()>>(
        &mut self,
        health: &HealthState,
        lead: impl Fn(Option<ApiServerOutage>) -> F,
    ) {
        let (sender, mut deadline) = watch::channel(None);
        let ended_outage = Cell::new(None);
        let terms = async {
            loop {
                // The sender outlives this loop.
                let _ = deadline.wait_for(|until| is_lease_valid(*until)).await;
                tracing::info!("acquired the lease; starting the controllers");
                health.metrics().set_leader(true);
                tokio::select! {
                    biased;
                    () = wait_for_lease_expiry(&mut deadline) => {}
                    () = lead(ended_outage.take()) => return,
                }
                health.metrics().set_leader(false);
                tracing::warn!("lost the lease; the controllers are stopped until it is acquired again");
            }
        };
        tokio::select! {
            () = self.campaign(health, &sender, &ended_outage) => {}
            () = terms => {}
        }
    }

    /// Lets another process take over without waiting. Call this only after the future of [`Self::run`] is dropped.
    pub async fn release(&self) {
        let attempt = async {
            // Retry once after a conflict, because a lease renewal that was cancelled in flight may still be applied.
            let mut result = self.try_release().await;
            if matches!(&result, Err(kube::Error::Api(status)) if status.is_conflict()) {
                result = self.try_release().await;
            }
            result
        };
        if !matches!(timeout(REQUEST_TIMEOUT, attempt).await, Ok(Ok(()))) {
            tracing::warn!(
                lease = self.lease_name,
                "cannot release the lease; the next leader waits for it to expire"
            );
        }
    }

    async fn try_release(&self) -> kube::Result<()> {
        let Some(mut lease) = self.api.get_opt(&self.lease_name).await? else { return Ok(()) };
        let Some(released) = lease.spec.as_ref().and_then(|record| self.elector.release(record)) else {
            return Ok(());
        };
        lease.spec = Some(released);
        self.api.replace(&self.lease_name, &PostParams::default(), &lease).await.map(drop)
    }

    /// Keeps acquiring or renewing the lease, and sets `deadline` to the time until which this process may lead.
    /// `ended_outage` is cleared after one iteration, so that a standby does not report an old API server outage when
    /// it takes over.
    async fn campaign(
        &mut self,
        health: &HealthState,
        deadline: &watch::Sender<Option<Instant>>,
        ended_outage: &Cell<Option<ApiServerOutage>>,
    ) {
        let mut last_error = None;
        let mut outage: Option<ApiServerOutage> = None;
        loop {
            let started_at = Instant::now();
            let error = match timeout(REQUEST_TIMEOUT, self.try_acquire()).await {
                Ok(Ok(until)) => {
                    deadline.send_replace(until);
                    None
                }
                // Another process wrote first. The next read shows whether it is the holder.
                Ok(Err(kube::Error::Api(status))) if status.code == 409 => None,
                Ok(Err(kube::Error::Api(status))) => Some(status.message),
                Ok(Err(error)) => Some(root_cause_message(&error)),
                Err(_) => Some(format!("the API server did not respond within {REQUEST_TIMEOUT:?}")),
            };
            if let Some(cause) = &error {
                if error != last_error {
                    tracing::warn!(
                        lease = self.lease_name,
                        "cannot read or write the lease on the Kubernetes API server, retrying: {cause}"
                    );
                }
                let outage = outage.get_or_insert_with(|| ApiServerOutage {
                    started_at,
                    duration: Duration::ZERO,
                    cause: cause.clone(),
                });
                outage.duration = outage.started_at.elapsed();
                health.metrics().set_api_server_outage(outage.duration);
            } else {
                if let Some(outage) = &outage {
                    let seconds = outage.duration.as_secs();
                    tracing::info!(
                        lease = self.lease_name,
                        seconds,
                        "the Kubernetes API server is available again"
                    );
                }
                ended_outage.set(outage.take());
                health.metrics().set_api_server_outage(Duration::ZERO);
            }
            health.record_election_round(error.is_none());
            last_error = error;
            sleep(LEASE_RENEW_INTERVAL).await;
        }
    }

    async fn try_acquire(&mut self) -> kube::Result<Option<Instant>> {
        let current = self.api.get_opt(&self.lease_name).await?;
        let record = current.as_ref().map(|lease| lease.spec.clone().unwrap_or_default());
        let now = Instant::now();
        let Some(next) = self.elector.step(record.as_ref(), now, Timestamp::now()) else { return Ok(None) };
        let params = PostParams::default();
        match current {
            Some(lease) => {
                self.api.replace(&self.lease_name, &params, &Lease { spec: Some(next), ..lease }).await?
            }
            None => {
                let metadata = ObjectMeta { name: Some(self.lease_name.clone()), ..ObjectMeta::default() };
                self.api.create(&params, &Lease { metadata, spec: Some(next) }).await?
            }
        };
        Ok(Some(leadership_deadline(now)))
    }
}

/// Returns the innermost error, such as "Connection refused". The outer ones only name the client's layers.
fn root_cause_message(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

fn is_lease_valid(until: Option<Instant>) -> bool {
    until.is_some_and(|until| Instant::now() < until)
}

/// Completes when the deadline passes or is withdrawn.
async fn wait_for_lease_expiry(deadline: &mut watch::Receiver<Option<Instant>>) {
    loop {
        let Some(until) = *deadline.borrow_and_update() else { return };
        tokio::select! {
            biased;
            Ok(()) = deadline.changed() => {}
            () = sleep_until(until.into()) => return,
        }
    }
}
