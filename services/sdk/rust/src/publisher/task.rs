//! The publisher's background tasks, which perform the I/O for its core.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use meridian_types::{ProducerEpoch, ProducerId, StreamId};
use meridian_wire::v1::PublishBatchesResponse;
use tokio::task::JoinSet;
use tonic::{Response, Status};

use super::Shared;
use super::core::PROBE;
use super::error::{PublishError, Stored};
use super::outgoing::{Outgoing, WithBody};
use super::regions::{Found, Looked, Regions};
use super::timer::Timer;
use super::wake::{ConnectionWaker, EndOnDrop};
use crate::backoff::Backoff;
use crate::client::{Client, NodeIndex, events_over};
use crate::fault::{self, Fault};
use crate::shell::{self, end_of};

/// The minimum time between two requests for the partition count.
const LOOK_GAP: Duration = Duration::from_millis(100);

/// Runs `work` with the current region's client, and restarts it after each failover.
pub(super) async fn in_each_region<F: Future<Output = ()>>(
    shared: Arc<Shared>,
    work: impl Fn(Arc<Shared>, Client) -> F,
) {
    let mut region = shared.region.subscribe();
    loop {
        let client = region.borrow_and_update().clone();
        tokio::select! {
            () = work(Arc::clone(&shared), client) => return,
            _ = region.changed() => {}
        }
    }
}

/// Fetches a producer session whenever the core needs one.
pub(super) async fn fetch_sessions(shared: Arc<Shared>, client: Client) {
    let mut backoff = client.backoff();
    loop {
        if !shared.core.lock().wants_session() {
            shared.session.notified().await;
            continue;
        }
        let (node, fault) = match client.init_producer_once().await {
            Ok(session) => match i16::try_from(session.epoch) {
                Ok(epoch) if epoch >= 0 && session.id >= 0 => {
                    backoff.reset();
                    shared.core.lock().on_session(ProducerId(session.id), ProducerEpoch(epoch));
                    shared.wake.all();
                    continue;
                }
                _ => {
                    let text = format!("invalid producer id {} or epoch {}", session.id, session.epoch);
                    return shared.end(PublishError::Protocol(text));
                }
            },
            Err(failed) => failed,
        };
        match fault {
            Fault::Retry { after, ref text, .. } => {
                if let Some(shut_out) = client.shut_out() {
                    return shared.end(shut_out.into());
                }
                tracing::debug!(
                    endpoints = client.endpoints(),
                    fault = text,
                    "failed to start a producer session, retrying"
                );
                shared.core.lock().on_trouble(node, &fault);
                tokio::time::sleep(backoff.next().max(after.unwrap_or_default())).await;
            }
            fault => return shared.end(final_error(fault, &client)),
        }
    }
}

/// Refreshes the stream's partition count whenever an event names an unknown partition.
pub(super) async fn look_for_partitions(shared: Arc<Shared>, client: Client, stream: String) {
    loop {
        shared.unknown.notified().await;
        match client.admin().get_stream(&stream).await {
            Ok(row) => {
                let count = row.settings.map_or(0, |settings| settings.partitions);
                shared.core.lock().on_stream(shell::now(), StreamId(row.id), count);
                shared.wake.all();
            }
            Err(error) => tracing::debug!(%error, stream, "failed to refresh the partition count"),
        }
        shared.asked.send_modify(|count| *count += 1);
        tokio::time::sleep(LOOK_GAP).await;
    }
}

/// The reason why a connection closed.
enum End {
    /// No partition is sent to the node any more.
    Unneeded,
    /// The publisher has stopped.
    Over,
    /// The connection failed. `None` if the server closed it cleanly, as it does at shutdown.
    Broke(Option<Fault>),
}

/// The result of a connection task: its node, whether the node ever responded, and why it closed.
struct Ended {
    node: NodeIndex,
    answered: bool,
    end: End,
}

/// The reconnect backoff of a node whose connection failed.
struct Pause {
    backoff: Backoff,
    until: Instant,
}

/// Sends batches until the publisher stops, failing over between regions as needed.
pub(super) async fn send_batches(shared: Arc<Shared>, mut regions: Regions) {
    loop {
        let mut links = JoinSet::new();
        let Some(found) = send_in_region(&shared, &regions, &mut links).await else { return };
        // After this, no connection to the previous region takes requests from the core.
        links.shutdown().await;
        regions.turn_to(found);
        shared.turn_to(&regions, found);
    }
}

/// Sends each partition's batches to its leader, keeping connections open while there is work. Returns the region to
/// fail over to, or `None` if the publisher has stopped.
async fn send_in_region(
    shared: &Arc<Shared>,
    regions: &Regions,
    links: &mut JoinSet<Ended>,
) -> Option<Found> {
    let client = regions.client();
    let mut pauses: HashMap<NodeIndex, Pause> = HashMap::new();
    let mut learned = client.learned();
    let mut looking = None;
    loop {
        let now = shell::now();
        let (stream, partitions) = {
            let core = shared.core.lock();
            (core.stream(), core.partitions())
        };
        let targets = client.targets(stream, partitions);
        let (stale, wanted) = {
            let mut core = shared.core.lock();
            core.set_targets(now, &targets.nodes, client.has_several_nodes());
            (core.take_stale(), core.wants_links(now))
        };
        if shared.tick() {
            return None;
        }
        if stale {
            client.refresh();
        }
        let mut look_again = targets.until.map(tokio::time::Instant::into_std);
        if looking.is_none() {
            if shared.is_region_lost(regions, now) {
                let is_out = shared.core.lock().is_out_of_service();
                looking = Some(regions.look(!is_out));
            } else {
                // Set the timer even if nothing is pending, so that sending the next event need not wake this task.
                let since = shared.core.lock().unserved_since().unwrap_or(now);
                look_again = look_again.into_iter().chain(regions.patient_until(since)).min();
            }
        }
        for node in wanted {
            match pauses.get(&node) {
                Some(pause) if pause.until > now => {
                    look_again = look_again.into_iter().chain([pause.until]).min();
                }
                _ => {
                    shared.core.lock().on_connected(now, node);
                    let link = shared.wake.begin(node);
                    links.spawn(one_connection(Arc::clone(shared), client.clone(), node, link));
                }
            }
        }
        tokio::select! {
            Some(ended) = links.join_next() => {
                let error = match ended {
                    Ok(ended) => shared.on_ended(client, &mut pauses, ended),
                    Err(_) => Some(PublishError::Closed),
                };
                if let Some(error) = error {
                    shared.end(error);
                    return None;
                }
            }
            looked = end_of(&mut looking) => match looked {
                Looked::Here => shared.core.lock().wait_anew(shell::now()),
                // Fail over only if the current region made no progress during the probe.
                Looked::There(found) if shared.is_region_lost(regions, shell::now()) => return Some(found),
                Looked::There(_) | Looked::Nowhere => {}
            },
            _ = learned.changed() => {}
            () = shared.wake.opener() => {}
            () = shared.until_wake() => {}
            () = until(look_again) => {}
        }
    }
}

/// Sends requests and applies responses until the connection closes.
async fn one_connection(
    shared: Arc<Shared>,
    client: Client,
    node: NodeIndex,
    link: Arc<ConnectionWaker>,
) -> Ended {
    // Marks the connection as closed before the core is notified.
    let _end = EndOnDrop(Arc::clone(&link));
    // Take the first request before connecting, so that the response timeout also covers a hung connect.
    let first = shared.core.lock().next_request(shell::now(), node);
    let body = Some(Outgoing::new(Arc::clone(&shared), Arc::clone(&link), node, first));
    let channel = client.dedicated(node);
    let shown = channel.shows();
    let mut service = events_over(WithBody { channel, body });
    let answers = futures::stream::once(async move {
        service.publish_batches(futures::stream::empty()).await.map(Response::into_inner)
    })
    .try_flatten();
    tokio::pin!(answers);
    let mut answered = false;
    let mut timer = Timer::new();
    let end = loop {
        if shared.tick() {
            break End::Over;
        }
        let now = shell::now();
        if !timer.is_set_by(now + PROBE) {
            // Clear the flag before querying the core, so that a concurrent send wakes this task.
            link.set_watched(false);
        }
        let (can_send, silent, look_at, unneeded) = {
            let core = shared.core.lock();
            (
                core.can_send(now, node),
                core.is_silent(now, node),
                core.silent_at(node).into_iter().chain(core.wakes_at()).min(),
                core.is_unneeded(node),
            )
        };
        if silent {
            break End::Broke(Some(Fault::broken("the node is connected but not responding")));
        }
        if unneeded {
            break End::Unneeded;
        }
        timer.look_at(look_at);
        link.set_watched(timer.is_set_by(now + PROBE));
        if can_send {
            link.wake_outgoing();
        }
        tokio::select! {
            answer = answers.next() => match take_answers(&shared, answer, answers.as_mut()) {
                Ok(()) => {
                    if !answered {
                        answered = true;
                        client.worked(node);
                    }
                }
                Err(fault) => {
                    break End::Broke(fault.map(|fault| client.unless_key_changed(fault, shown.as_ref())));
                }
            },
            () = link.woken() => {}
            () = timer.fired() => {}
        }
    };
    Ended { node, answered, end }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => pending().await,
    }
}

/// Applies `first` and all other responses that have already arrived.
fn take_answers(
    shared: &Shared,
    first: Option<Result<PublishBatchesResponse, Status>>,
    mut more: impl Stream<Item = Result<PublishBatchesResponse, Status>> + Unpin,
) -> Result<(), Option<Fault>> {
    let mut answer = Some(first);
    while let Some(this) = answer {
        match this {
            Some(Ok(response)) => shared.core.lock().on_answer(shell::now(), response),
            Some(Err(status)) => return Err(Some(fault::of_status(&status))),
            None => return Err(None),
        }
        answer = more.next().now_or_never();
    }
    Ok(())
}

fn final_error(fault: Fault, client: &Client) -> PublishError {
    match fault.give_up(client.endpoints(), std::time::Duration::ZERO) {
        crate::SdkError::Refused(error) => PublishError::Refused { error, stored: Stored::Unknown },
        error => PublishError::Client(error),
    }
}

impl Shared {
    /// Handles a closed connection. Returns an error if the publisher must stop.
    fn on_ended(
        &self,
        client: &Client,
        pauses: &mut HashMap<NodeIndex, Pause>,
        ended: Ended,
    ) -> Option<PublishError> {
        let Ended { node, answered, end } = ended;
        if !self.wake.end(node) {
            self.core.lock().never_sent(node);
        }
        let fault = match end {
            End::Broke(fault) => fault,
            End::Unneeded | End::Over => {
                self.core.lock().on_disconnected(node, None);
                return None;
            }
        };
        let now = shell::now();
        let pause = pauses.entry(node).or_insert_with(|| Pause { backoff: client.backoff(), until: now });
        if answered {
            pause.backoff.reset();
        }
        client.broke_off(node, fault.as_ref());
        let after = match fault {
            None => None,
            Some(Fault::Retry { after, .. }) => after,
            Some(fault) => return Some(final_error(fault, client)),
        };
        if let Some(shut_out) = client.shut_out() {
            return Some(shut_out.into());
        }
        tracing::debug!(endpoint = client.endpoint_of(node), ?fault, "publishing interrupted");
        pause.until = now + pause.backoff.next().max(after.unwrap_or_default());
        self.core.lock().on_disconnected(node, fault.as_ref());
        None
    }

    /// Returns whether the failover timeout has expired. Always `false` if there is no other region.
    fn is_region_lost(&self, regions: &Regions, now: Instant) -> bool {
        let since = self.core.lock().unserved_since();
        since.and_then(|since| regions.patient_until(since)).is_some_and(|until| until <= now)
    }

    /// Continues in another region. All connections to the previous region must be closed.
    fn turn_to(&self, regions: &Regions, found: Found) {
        let (now, client) = (shell::now(), regions.client());
        tracing::warn!(
            endpoints = client.endpoints(),
            "the previous region is unavailable; failing over to the region at these endpoints"
        );
        let never_came_up = self.wake.end_all();
        {
            let mut core = self.core.lock();
            never_came_up.into_iter().for_each(|node| core.never_sent(node));
            core.turn_to_region(now, regions.repeats());
            core.on_stream(now, found.stream, found.partitions);
        }
        self.settle(now);
        self.region.send_replace(client.clone());
        // Callers that wait for the partition count get it from the new region.
        self.unknown.notify_one();
    }

    /// Advances the core's clock, delivers outcomes and wakes the affected tasks. Returns `true` if the publisher has
    /// stopped.
    fn tick(&self) -> bool {
        let now = shell::now();
        let (failed, wants_session, news) = {
            let mut core = self.core.lock();
            core.on_time(now);
            (core.failed().is_some(), core.wants_session(), core.take_news())
        };
        self.settle(now);
        if wants_session {
            self.session.notify_one();
        }
        if news {
            self.wake.all();
        }
        failed
    }

    /// Sleeps until the core's next deadline.
    async fn until_wake(&self) {
        let wake = self.core.lock().wakes_at();
        until(wake).await;
    }

    fn end(&self, error: PublishError) {
        let now = shell::now();
        self.core.lock().fail_all(now, error);
        self.settle(now);
        self.wake.all();
    }
}
