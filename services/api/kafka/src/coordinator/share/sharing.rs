//! A member's share session on this node, and the work queue calls that settle its leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI32, AtomicUsize};
use std::time::Duration;

use kafka_protocol::ResponseError;
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;

use super::holding::{Holding, Lease};
use super::room::Room;
use crate::bus::Caller;
use crate::coordinator::GroupName;

/// Maximum number of events that the backend leases or settles in one call.
pub(crate) const EVENTS: usize = 1000;
/// Lease duration of a queue that does not configure one.
pub(crate) const USUAL_LEASE_MS: i32 = 30_000;

/// Identifies a member of a share group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Sharer {
    pub group: GroupName,
    pub member: Arc<str>,
}

/// A member's share session. Dropping it releases its leases.
pub(crate) struct Sharing<C: Caller> {
    pub who: Sharer,
    pub holding: Mutex<Holding>,
    /// Number of stream polls so far, used to rotate between streams.
    pub turn: AtomicUsize,
    /// Duration of the latest leases. Clients expect it even in a response without events.
    pub lease_ms: AtomicI32,
    /// The client that opened the session.
    caller: C,
}

impl<C: Caller> Sharing<C> {
    pub(super) fn new(caller: C, who: Sharer, room: &Room) -> Result<Self, ResponseError> {
        let holding = Mutex::new(Holding::new(room).ok_or(ResponseError::ShareSessionLimitReached)?);
        Ok(Self { who, holding, turn: AtomicUsize::new(0), lease_ms: USUAL_LEASE_MS.into(), caller })
    }

    /// Sets the lease duration that responses report.
    pub fn tell_lease(&self, lasts: Duration) {
        self.lease_ms.store(i32::try_from(lasts.as_millis().max(1)).unwrap_or(i32::MAX), Relaxed);
    }

    /// Releases all leases. This counts as a delivery attempt, as in Kafka, because the event may have crashed the
    /// client.
    pub fn give_up(&self) -> impl Future<Output = ()> + Send + use<C> {
        let (caller, group) = (self.caller.clone(), self.who.group.clone());
        let leases = self.holding.lock().give_up();
        let reason = "the Kafka client's session ended".to_owned();
        async move {
            give_back(&caller, &group, leases, v1::GiveBack { delay_ms: Some(0), reason, untried: false })
                .await;
        }
    }
}

impl<C: Caller> Drop for Sharing<C> {
    fn drop(&mut self) {
        // Without a runtime the node is shutting down, and the leases are left to expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(self.give_up());
        }
    }
}

/// Releases events for redelivery. If the call fails, they are redelivered when their leases expire.
pub(crate) async fn give_back<C: Caller>(
    caller: &C,
    group: &GroupName,
    leases: Vec<Lease>,
    how: v1::GiveBack,
) {
    let all: Vec<_> = leases.into_iter().map(|lease| (lease, Outcome::GiveBack(how.clone()))).collect();
    if let Some(error) = settle(caller, group, &all).await.into_iter().find_map(Result::err) {
        tracing::debug!(queue = %group.name, %error, "failed to release the events of a Kafka client");
    }
}

/// Sends the outcomes of leases to their queues. Returns, in the same order, whether each lease was still valid.
pub(crate) async fn settle<C: Caller>(
    caller: &C,
    group: &GroupName,
    all: &[(Lease, Outcome)],
) -> Vec<Result<bool, Arc<ApiError>>> {
    let mut by_stream: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (at, (lease, _)) in all.iter().enumerate() {
        by_stream.entry(&lease.stream).or_default().push(at);
    }
    let mut settled = vec![Ok(false); all.len()];
    for (stream, its) in by_stream {
        for some in its.chunks(EVENTS) {
            let settlements = some.iter().map(|at| {
                let (lease, outcome) = &all[*at];
                v1::Settlement { lease: lease.token.clone(), outcome: Some(outcome.clone()) }
            });
            let request = v1::SettleRequest {
                stream: Some(v1::StreamRef { tenant: String::new(), stream: stream.to_owned() }),
                group: group.name.to_string(),
                settlements: settlements.collect(),
                ..v1::SettleRequest::default()
            };
            match caller.call(request).await {
                Ok(answer) => {
                    some.iter()
                        .zip(answer.leases)
                        .for_each(|(at, told)| settled[*at] = Ok(told.error.is_none()));
                }
                // The queue is gone, and its leases with it.
                Err(error) if matches!(error.reason, Reason::GroupNotFound | Reason::StreamNotFound) => {}
                Err(error) => {
                    let error = Arc::new(error);
                    some.iter().for_each(|at| settled[*at] = Err(error.clone()));
                }
            }
        }
    }
    settled
}
