//! A queue worker on the raw gRPC API. It receives a batch of events and settles them all in one call.

use std::sync::Arc;
use std::time::Duration;

use meridian_sdk::StartFrom;
use meridian_sdk::v1::settlement::Outcome;
use meridian_sdk::v1::{LeasedEvent, QueueSettings, ReceiveRequest, SettleRequest, Settlement, StreamRef};

use super::Region;
use super::connection::{QueueClient, connect_queue_client};
use crate::error::BenchError;
use crate::round::{MAX_EVENTS_PER_RECEIVE, QueueDeliveryTracker, RECEIVE_TIMEOUT};

pub struct Worker {
    client: QueueClient,
    stream: StreamRef,
    queue: String,
    name: String,
    receive_timeout: Duration,
}

impl Worker {
    /// Creates the queue and connects `workers` workers, each on its own connection.
    ///
    /// # Errors
    /// Fails if the node rejects the request.
    pub async fn join(region: &Region, names: (&str, &str), workers: usize) -> Result<Vec<Self>, BenchError> {
        Self::join_with_settings(region, names, QueueSettings::default(), workers).await
    }

    pub async fn join_with_settings(
        region: &Region,
        (stream, queue): (&str, &str),
        settings: QueueSettings,
        workers: usize,
    ) -> Result<Vec<Self>, BenchError> {
        region.client.admin().put_queue(stream, queue, settings, StartFrom::Start).await?;
        let stream = StreamRef { tenant: "default".to_owned(), stream: stream.to_owned() };
        let mut connected_workers = Vec::new();
        for number in 0..workers {
            connected_workers.push(Self {
                client: connect_queue_client(region).await?,
                stream: stream.clone(),
                queue: queue.to_owned(),
                name: format!("worker-{number}"),
                receive_timeout: RECEIVE_TIMEOUT,
            });
        }
        Ok(connected_workers)
    }

    /// Sets the long-poll timeout of [`Worker::run`].
    pub fn with_receive_timeout(self, receive_timeout: Duration) -> Self {
        Self { receive_timeout, ..self }
    }

    pub async fn receive(&mut self, timeout: Duration) -> Result<Vec<LeasedEvent>, BenchError> {
        let request = ReceiveRequest {
            stream: Some(self.stream.clone()),
            group: self.queue.clone(),
            worker: self.name.clone(),
            max_events: MAX_EVENTS_PER_RECEIVE as u32,
            wait_ms: timeout.as_millis() as u64,
            ..ReceiveRequest::default()
        };
        Ok(self.client.receive(request).await?.into_inner().events)
    }

    /// Processes events until all events of this benchmark round are acknowledged.
    ///
    /// # Errors
    /// Fails if a lease is lost or an event is delivered twice.
    pub async fn run(mut self, round: Arc<QueueDeliveryTracker>) -> Result<Self, BenchError> {
        while round.has_unacked_events()? {
            let leased_events = self.receive(self.receive_timeout).await?;
            if leased_events.is_empty() {
                continue;
            }
            let mut settlements = Vec::with_capacity(leased_events.len());
            for leased_event in leased_events {
                round
                    .record_delivery(&leased_event.event.and_then(|event| event.value).unwrap_or_default())?;
                settlements
                    .push(Settlement { lease: leased_event.lease, outcome: Some(Outcome::Done(true)) });
            }
            let settlement_count = settlements.len();
            let (stream, group) = (Some(self.stream.clone()), self.queue.clone());
            let request = SettleRequest { stream, group, settlements, ..SettleRequest::default() };
            let settle_results = self.client.settle(request).await?.into_inner().leases;
            let lease_error = settle_results.iter().find_map(|lease| lease.error.as_ref());
            if lease_error.is_some() || settle_results.len() != settlement_count {
                let message = format!(
                    "{} leases of {settlement_count} are settled; one was lost: {lease_error:?}",
                    settle_results.len()
                );
                return Err(BenchError::other(message));
            }
            round.record_acks(settlement_count);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ack_tracker::AckTracker;
    use crate::meridian::{MeridianCluster, SdkPublisher};
    use crate::pace::{EventGenerator, ValueHeader};
    use crate::plan::{BenchTimings, SecurityMode, Topology};
    use crate::site;

    const EVENT_COUNT: u64 = 500;

    #[tokio::test(flavor = "multi_thread")]
    async fn workers_receive_each_event_once() {
        let dir = tempfile::tempdir().unwrap();
        let binary = meridian_chaos_live::binary::find_or_build_meridian().unwrap();
        let (topology, data_dir) = (Topology::SingleNode, dir.path().join("cluster"));
        let cluster = MeridianCluster::start(
            &binary,
            SecurityMode::Off,
            topology,
            &site::loopback_sites(topology),
            data_dir,
        )
        .await
        .unwrap();
        cluster.create_stream("jobs").await.unwrap();
        let region = &cluster.regions()[0];
        let workers = Worker::join(region, ("jobs", "workers"), 2).await.unwrap();
        let tracker = Arc::new(AckTracker::new(BenchTimings::QUICK, None));
        let mut sender = SdkPublisher::new(region, "jobs", None, tracker).await.unwrap();
        let (events, scheduled_send_time) = (EventGenerator::new(100), Duration::ZERO);
        for index in 0..EVENT_COUNT {
            sender
                .send(
                    events.key(index),
                    events.value(ValueHeader { index, scheduled_send_time }),
                    scheduled_send_time,
                )
                .await
                .unwrap();
        }
        sender.finish().await.unwrap();
        let round = Arc::new(QueueDeliveryTracker::new(EVENT_COUNT));
        let tasks = workers.into_iter().map(|worker| worker.run(Arc::clone(&round)));
        futures::future::try_join_all(tasks).await.unwrap();
        assert!(!round.has_unacked_events().unwrap());
        cluster.shutdown().await.unwrap();
    }
}
