//! A member's share session at this node. Flows in: what is to become of its leases. Flows out: calls of the bus's queues.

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

/// The most events that the bus leases or settles at once.
pub(crate) const EVENTS: usize = 1000;
/// How long a lease lasts where a queue's settings say nothing else.
pub(crate) const USUAL_LEASE_MS: i32 = 30_000;

/// A member of a share group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Sharer {
    pub group: GroupName,
    pub member: Arc<str>,
}

/// See the module. What it has when it is dropped is given back.
pub(crate) struct Sharing<C: Caller> {
    pub who: Sharer,
    pub holding: Mutex<Holding>,
    /// Counts how often a stream was asked: they take turns.
    pub turn: AtomicUsize,
    /// How long its last leases lasted. Clients want to be told also where they get none.
    pub lease_ms: AtomicI32,
    /// Who opened it.
    caller: C,
}

impl<C: Caller> Sharing<C> {
    pub(super) fn new(caller: C, who: Sharer, room: &Room) -> Result<Self, ResponseError> {
        let holding = Mutex::new(Holding::new(room).ok_or(ResponseError::ShareSessionLimitReached)?);
        Ok(Self { who, holding, turn: AtomicUsize::new(0), lease_ms: USUAL_LEASE_MS.into(), caller })
    }

    /// Has answers say that leases last so long.
    pub fn tell_lease(&self, lasts: Duration) {
        self.lease_ms.store(i32::try_from(lasts.as_millis().max(1)).unwrap_or(i32::MAX), Relaxed);
    }

    /// Gives back all that it has. That try counts, as in Kafka: the event may be what ended its client.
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
        // Without one the node ends, and the leases when their time is over.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(self.give_up());
        }
    }
}

/// Has events be tried again. Where the bus does not hear of it, they are once their leases are over.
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

/// Tells the queues what became of events. For each, in their order, whether it was still the client's.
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
                // They are nobody's any more.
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
