//! The publisher's background tasks, which send the requests of its state machine (`core`) and receive the responses.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use meridian_types::{ProducerEpoch, ProducerId, StreamId};
use meridian_wire::backoff::Backoff;
use meridian_wire::fault::{self, CallFailure};
use meridian_wire::v1::PublishBatchesResponse;
use tokio::task::JoinSet;
use tonic::{Response, Status};

use super::SharedPublisherState;
use super::core::SLOW_RESPONSE_THRESHOLD;
use super::error::{PublishError, Stored};
use super::failover::{FailoverRegions, ReachableRegion, RegionProbeResult};
use super::outgoing::{BodyReplacingChannel, RequestBody};
use super::timer::Timer;
use super::wake::{ConnectionWaker, EndConnectionOnDrop};
use crate::client::{Client, NodeIndex, event_client_with_service, try_publish_once};
use crate::shell::{self, await_and_clear};

/// The minimum time between two requests for the partition count.
const PARTITION_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `run_in_region` with the current region's client, and restarts it after each failover.
pub(super) async fn run_in_current_region<F: Future<Output = ()>>(
    shared: Arc<SharedPublisherState>,
    run_in_region: impl Fn(Arc<SharedPublisherState>, Client) -> F,
) {
    let mut region = shared.region_client.subscribe();
    loop {
        let client = region.borrow_and_update().clone();
        tokio::select! {
            () = run_in_region(Arc::clone(&shared), client) => return,
            _ = region.changed() => {}
        }
    }
}

/// Fetches a producer session whenever the core needs one.
pub(super) async fn fetch_producer_sessions(shared: Arc<SharedPublisherState>, client: Client) {
    let mut backoff = client.backoff();
    loop {
        if !shared.core.lock().needs_producer_session() {
            shared.session_needed.notified().await;
            continue;
        }
        let (node, fault) = match client.try_init_producer().await {
            Ok(session) => match i16::try_from(session.epoch) {
                Ok(epoch) if epoch >= 0 && session.id >= 0 => {
                    backoff.reset();
                    shared
                        .core
                        .lock()
                        .on_producer_session_opened(ProducerId(session.id), ProducerEpoch(epoch));
                    shared.wakers.wake_all();
                    continue;
                }
                _ => {
                    let error_message =
                        format!("invalid producer id {} or epoch {}", session.id, session.epoch);
                    return shared.fail(PublishError::Protocol(error_message));
                }
            },
            Err(failed) => failed,
        };
        match fault {
            CallFailure::Retryable { retry_after, description: ref error_message, .. } => {
                if let Some(auth_error) = client.fatal_connect_error() {
                    return shared.fail(auth_error.into());
                }
                tracing::debug!(
                    endpoints = client.endpoints(),
                    fault = error_message,
                    "failed to start a producer session, retrying"
                );
                shared.core.lock().on_transient_error(node, &fault);
                tokio::time::sleep(backoff.next_delay().max(retry_after.unwrap_or_default())).await;
            }
            fault => return shared.fail(to_publish_error(fault, &client)),
        }
    }
}

/// Refreshes the stream's partition count whenever an event names an unknown partition.
pub(super) async fn refresh_partition_count(
    shared: Arc<SharedPublisherState>,
    client: Client,
    stream: String,
) {
    loop {
        shared.partition_refresh_needed.notified().await;
        match client.admin().get_stream(&stream).await {
            Ok(stream_metadata) => {
                let partition_count = stream_metadata.settings.map_or(0, |settings| settings.partitions);
                shared.core.lock().on_stream_metadata(
                    shell::tokio_now(),
                    StreamId(stream_metadata.id),
                    partition_count,
                );
                shared.wakers.wake_all();
            }
            Err(error) => tracing::debug!(%error, stream, "failed to refresh the partition count"),
        }
        shared.partition_refresh_count.send_modify(|count| *count += 1);
        tokio::time::sleep(PARTITION_REFRESH_INTERVAL).await;
    }
}

/// The reason why a connection closed.
enum CloseReason {
    /// No partition sends batches to the node any more.
    Unneeded,
    /// The publisher has stopped.
    PublisherStopped,
    /// The connection failed. `None` if the server closed it cleanly, as it does at shutdown.
    Broken(Option<CallFailure>),
}

/// The result of a connection task: its node, whether the node ever responded, and why it closed.
struct ClosedConnection {
    node: NodeIndex,
    has_responded: bool,
    reason: CloseReason,
}

/// The reconnect backoff of a node whose connection failed.
struct ReconnectBackoff {
    backoff: Backoff,
    retry_at: Instant,
}

/// Sends batches until the publisher stops, failing over between regions as needed.
pub(super) async fn send_batches(shared: Arc<SharedPublisherState>, mut regions: FailoverRegions) {
    loop {
        let mut connections = JoinSet::new();
        let target = tokio::select! {
            biased;
            target = send_batches_until_failover(&shared, &regions, &mut connections) => target,
            () = send_idempotent_events(&shared, regions.client()) => None,
        };
        let Some(target) = target else { return };
        // Close the connections to the previous region first, so that they take no more requests from the core.
        connections.shutdown().await;
        regions.switch_to(target);
        shared.fail_over(&regions, target);
    }
}

/// Sends the events that have idempotency keys, until the publisher stops.
async fn send_idempotent_events(shared: &SharedPublisherState, client: &Client) {
    loop {
        let call = shared.core.lock().next_idempotent_call();
        let Some((request, timeout)) = call else {
            shared.idempotent_call_ready.notified().await;
            continue;
        };
        // Start the timers for progress and failover.
        shared.wakers.wake_all();
        let (node, result) = Box::pin(try_publish_once(client, request, timeout)).await;
        if result.is_err()
            && let Some(error) = client.fatal_connect_error()
        {
            return shared.fail(error.into());
        }
        let delay = shared.core.lock().on_idempotent_result(shell::tokio_now(), node, result);
        if shared.tick() {
            return;
        }
        if !delay.is_zero() {
            // The error may call for an immediate failover.
            shared.wakers.wake_all();
            tokio::time::sleep(delay).await;
        }
    }
}

/// Sends each partition's batches to its leader, keeping connections open while there is work. Returns the region to
/// fail over to, or `None` if the publisher has stopped.
async fn send_batches_until_failover(
    shared: &Arc<SharedPublisherState>,
    regions: &FailoverRegions,
    connections: &mut JoinSet<ClosedConnection>,
) -> Option<ReachableRegion> {
    let client = regions.client();
    let mut backoffs: HashMap<NodeIndex, ReconnectBackoff> = HashMap::new();
    let mut leader_updates = client.discovery_updates();
    let mut probe = None;
    loop {
        let now = shell::tokio_now();
        let (stream, partitions) = {
            let core = shared.core.lock();
            (core.stream_id(), core.partition_count())
        };
        let targets = client.partition_targets(stream, partitions);
        let (leaders_stale, nodes_to_connect) = {
            let mut core = shared.core.lock();
            core.set_target_nodes(now, &targets.nodes, client.has_several_nodes());
            (core.take_leader_refresh_flag(), core.nodes_to_connect(now))
        };
        if shared.tick() {
            return None;
        }
        if leaders_stale {
            client.refresh_topology();
        }
        let mut next_check_at = targets.retry_failed_leader_at.map(tokio::time::Instant::into_std);
        if probe.is_none() {
            if shared.is_failover_due(regions, now) {
                let is_out_of_service = shared.core.lock().is_region_unavailable();
                probe = Some(regions.probe_for_reachable_region(!is_out_of_service));
            } else {
                // Set the failover timer even if no event is pending, so that sending the next event does not have to
                // wake this task to set the timer.
                let unserved_since = shared.core.lock().waiting_for_region_since().unwrap_or(now);
                next_check_at =
                    next_check_at.into_iter().chain(regions.failover_deadline(unserved_since)).min();
            }
        }
        for node in nodes_to_connect {
            match backoffs.get(&node) {
                Some(reconnect) if reconnect.retry_at > now => {
                    next_check_at = next_check_at.into_iter().chain([reconnect.retry_at]).min();
                }
                _ => {
                    shared.core.lock().on_connected(now, node);
                    let connection = shared.wakers.register(node);
                    connections.spawn(run_connection(Arc::clone(shared), client.clone(), node, connection));
                }
            }
        }
        tokio::select! {
            Some(closed_connection) = connections.join_next() => {
                let error = match closed_connection {
                    Ok(closed_connection) => shared.on_connection_closed(client, &mut backoffs, closed_connection),
                    Err(_) => Some(PublishError::Closed),
                };
                if let Some(error) = error {
                    shared.fail(error);
                    return None;
                }
            }
            probe_result = await_and_clear(&mut probe) => match probe_result {
                RegionProbeResult::CurrentRegionResponded => shared.core.lock().reset_failover_timer(shell::tokio_now()),
                // Fail over only if the current region made no progress during the probe.
                RegionProbeResult::OtherRegionResponded(target) if shared.is_failover_due(regions, shell::tokio_now()) => return Some(target),
                RegionProbeResult::OtherRegionResponded(_) | RegionProbeResult::NoResponse => {}
            },
            _ = leader_updates.changed() => {}
            () = shared.wakers.wait_for_connect_task_wake() => {}
            () = shared.wait_for_deadline() => {}
            () = sleep_until_deadline(next_check_at) => {}
        }
    }
}

/// Sends requests and applies responses until the connection closes.
async fn run_connection(
    shared: Arc<SharedPublisherState>,
    client: Client,
    node: NodeIndex,
    connection: Arc<ConnectionWaker>,
) -> ClosedConnection {
    // This guard marks the connection as closed before the publisher's state machine is told of the disconnect.
    let _close_guard = EndConnectionOnDrop(Arc::clone(&connection));
    // Take the first request before connecting, so that the response timeout also covers a hung connect.
    let first_request = shared.core.lock().next_request(shell::tokio_now(), node);
    let body = Some(RequestBody::new(Arc::clone(&shared), Arc::clone(&connection), node, first_request));
    let channel = client.dedicated_channel(node);
    let auth_header = channel.authorization();
    let mut service = event_client_with_service(BodyReplacingChannel { channel, body });
    let responses = futures::stream::once(async move {
        service.publish_batches(futures::stream::empty()).await.map(Response::into_inner)
    })
    .try_flatten();
    tokio::pin!(responses);
    let mut has_responded = false;
    let mut timer = Timer::new();
    let reason = loop {
        if shared.tick() {
            break CloseReason::PublisherStopped;
        }
        let now = shell::tokio_now();
        if !timer.fires_by(now + SLOW_RESPONSE_THRESHOLD) {
            // Clear `timer_armed` before reading the publisher's state, so that a concurrent send wakes this task.
            connection.set_timer_armed(false);
        }
        let (can_send, is_unresponsive, deadline, is_unneeded) = {
            let core = shared.core.lock();
            (
                core.can_send(now, node),
                core.is_timed_out(now, node),
                core.response_deadline(node).into_iter().chain(core.next_deadline()).min(),
                core.is_connection_unneeded(node),
            )
        };
        if is_unresponsive {
            break CloseReason::Broken(Some(CallFailure::from_transport_failure(
                "the node is connected but not responding",
            )));
        }
        if is_unneeded {
            break CloseReason::Unneeded;
        }
        timer.schedule(deadline);
        connection.set_timer_armed(timer.fires_by(now + SLOW_RESPONSE_THRESHOLD));
        if can_send {
            connection.wake_request_body();
        }
        tokio::select! {
            response = responses.next() => match apply_responses(&shared, response, responses.as_mut()) {
                Ok(()) => {
                    if !has_responded {
                        has_responded = true;
                        client.mark_healthy(node);
                    }
                }
                Err(fault) => {
                    break CloseReason::Broken(fault.map(|fault| client.retry_if_key_rotated(fault, auth_header.as_ref())));
                }
            },
            () = connection.wait_for_wake() => {}
            () = timer.wait_until_fired() => {}
        }
    };
    ClosedConnection { node, has_responded, reason }
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => pending().await,
    }
}

/// Applies `first_response` and all other responses that have already arrived.
fn apply_responses(
    shared: &SharedPublisherState,
    first_response: Option<Result<PublishBatchesResponse, Status>>,
    mut response_stream: impl Stream<Item = Result<PublishBatchesResponse, Status>> + Unpin,
) -> Result<(), Option<CallFailure>> {
    let mut next_response = Some(first_response);
    while let Some(item) = next_response {
        match item {
            Some(Ok(response)) => shared.core.lock().on_response(shell::tokio_now(), response),
            Some(Err(status)) => return Err(Some(fault::classify_status(&status))),
            None => return Err(None),
        }
        next_response = response_stream.next().now_or_never();
    }
    Ok(())
}

fn to_publish_error(fault: CallFailure, client: &Client) -> PublishError {
    match crate::SdkError::from_failure(fault, client.endpoints(), std::time::Duration::ZERO) {
        crate::SdkError::Refused(error) => PublishError::Refused { error, stored: Stored::Unknown },
        error => PublishError::Client(error),
    }
}

impl SharedPublisherState {
    /// Handles a closed connection. Returns an error if the publisher must stop.
    fn on_connection_closed(
        &self,
        client: &Client,
        backoffs: &mut HashMap<NodeIndex, ReconnectBackoff>,
        closed_connection: ClosedConnection,
    ) -> Option<PublishError> {
        let ClosedConnection { node, has_responded, reason } = closed_connection;
        if !self.wakers.remove(node) {
            self.core.lock().mark_requests_never_sent(node);
        }
        let fault = match reason {
            CloseReason::Broken(fault) => fault,
            CloseReason::Unneeded | CloseReason::PublisherStopped => {
                self.core.lock().on_disconnected(node, None);
                return None;
            }
        };
        let now = shell::tokio_now();
        let reconnect_backoff = backoffs
            .entry(node)
            .or_insert_with(|| ReconnectBackoff { backoff: client.backoff(), retry_at: now });
        if has_responded {
            reconnect_backoff.backoff.reset();
        }
        client.on_call_failed(node, fault.as_ref());
        let retry_after = match fault {
            None => None,
            Some(CallFailure::Retryable { retry_after, .. }) => retry_after,
            Some(fault) => return Some(to_publish_error(fault, client)),
        };
        if let Some(auth_error) = client.fatal_connect_error() {
            return Some(auth_error.into());
        }
        tracing::debug!(endpoint = client.endpoint_of(node), ?fault, "publishing interrupted");
        reconnect_backoff.retry_at =
            now + reconnect_backoff.backoff.next_delay().max(retry_after.unwrap_or_default());
        self.core.lock().on_disconnected(node, fault.as_ref());
        None
    }

    /// Returns whether the current region has failed to serve this publisher for longer than the failover timeout,
    /// or is being removed. Always `false` if there is no other region.
    fn is_failover_due(&self, regions: &FailoverRegions, now: Instant) -> bool {
        let core = self.core.lock();
        core.waiting_for_region_since()
            .and_then(|unserved_since| regions.failover_deadline(unserved_since))
            .is_some_and(|until| until <= now || core.can_fail_over_immediately())
    }

    /// Switches the publisher to the `target` region. The caller must first close all connections to the previous
    /// region.
    fn fail_over(&self, regions: &FailoverRegions, target: ReachableRegion) {
        let (now, client) = (shell::tokio_now(), regions.client());
        tracing::warn!(
            endpoints = client.endpoints(),
            "failing over to another region because the current region is unavailable"
        );
        let never_connected_nodes = self.wakers.remove_all();
        {
            let mut core = self.core.lock();
            never_connected_nodes.into_iter().for_each(|node| core.mark_requests_never_sent(node));
            if target.deduplicates_across_regions {
                core.switch_region_keeping_sessions(now);
            } else {
                core.switch_region(now, regions.should_republish());
            }
            core.on_stream_metadata(now, target.stream_id, target.partition_count);
        }
        self.deliver_outcomes(now);
        self.region_client.send_replace(client.clone());
        // Refresh the partition count from the new region, because callers may be waiting for it.
        self.partition_refresh_needed.notify_one();
    }

    /// Advances the core's clock, delivers outcomes and wakes the affected tasks. Returns `true` if the publisher has
    /// stopped.
    fn tick(&self) -> bool {
        let now = shell::tokio_now();
        let (has_failed, wants_session, needs_wake) = {
            let mut core = self.core.lock();
            core.on_tick(now);
            (core.fatal_error().is_some(), core.needs_producer_session(), core.take_wake_tasks_flag())
        };
        self.deliver_outcomes(now);
        if wants_session {
            self.session_needed.notify_one();
        }
        if needs_wake {
            self.wakers.wake_all();
        }
        has_failed
    }

    /// Sleeps until the core's next deadline.
    async fn wait_for_deadline(&self) {
        let deadline = self.core.lock().next_deadline();
        sleep_until_deadline(deadline).await;
    }

    fn fail(&self, error: PublishError) {
        let now = shell::tokio_now();
        self.core.lock().fail_all(now, error);
        self.deliver_outcomes(now);
        self.wakers.wake_all();
    }
}
