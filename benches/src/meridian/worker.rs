//! A queue worker on the raw gRPC API. It receives a batch of events and settles them all in one call.

use std::sync::Arc;

use meridian_sdk::StartFrom;
use meridian_sdk::v1::settlement::Outcome;
use meridian_sdk::v1::{QueueSettings, ReceiveRequest, SettleRequest, Settlement, StreamRef};

use super::Region;
use super::connection::{QueueClient, connect_queues};
use crate::error::BenchError;
use crate::round::{Round, TAKEN, WAIT};

pub struct Worker {
    client: QueueClient,
    stream: StreamRef,
    queue: String,
    name: String,
}

impl Worker {
    /// Creates the queue and connects `workers` workers, each on its own connection.
    ///
    /// # Errors
    /// Fails if the node rejects the request.
    pub async fn join(
        region: &Region,
        (stream, queue): (&str, &str),
        workers: usize,
    ) -> Result<Vec<Self>, BenchError> {
        let settings = QueueSettings::default();
        region.client.admin().put_queue(stream, queue, settings, StartFrom::Start).await?;
        let stream = StreamRef { tenant: "default".to_owned(), stream: stream.to_owned() };
        let mut all = Vec::new();
        for number in 0..workers {
            all.push(Self {
                client: connect_queues(region).await?,
                stream: stream.clone(),
                queue: queue.to_owned(),
                name: format!("worker-{number}"),
            });
        }
        Ok(all)
    }

    /// Processes events until the round is complete.
    ///
    /// # Errors
    /// Fails if a lease is lost or an event is delivered twice.
    pub async fn handle(mut self, round: Arc<Round>) -> Result<Self, BenchError> {
        while round.is_on()? {
            let request = ReceiveRequest {
                stream: Some(self.stream.clone()),
                group: self.queue.clone(),
                worker: self.name.clone(),
                max_events: TAKEN as u32,
                wait_ms: WAIT.as_millis() as u64,
                ..ReceiveRequest::default()
            };
            let leased = self.client.receive(request).await?.into_inner().events;
            if leased.is_empty() {
                continue;
            }
            let mut settlements = Vec::with_capacity(leased.len());
            for one in leased {
                round.taken(&one.event.and_then(|event| event.value).unwrap_or_default())?;
                settlements.push(Settlement { lease: one.lease, outcome: Some(Outcome::Done(true)) });
            }
            let events = settlements.len();
            let (stream, group) = (Some(self.stream.clone()), self.queue.clone());
            let request = SettleRequest { stream, group, settlements, ..SettleRequest::default() };
            let settled = self.client.settle(request).await?.into_inner().leases;
            let lost = settled.iter().find_map(|lease| lease.error.as_ref());
            if lost.is_some() || settled.len() != events {
                let what =
                    format!("{} leases of {events} are settled; one was lost: {lost:?}", settled.len());
                return Err(BenchError::wrong(what));
            }
            round.acknowledged(events);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::meridian::{Sdk, World};
    use crate::pace::{Events, Stamp};
    use crate::plan::{Place, Security, Spans};
    use crate::site;
    use crate::tally::Tally;

    const EVENTS: u64 = 500;

    #[tokio::test(flavor = "multi_thread")]
    async fn workers_of_a_queue_get_each_event_once() {
        let dir = tempfile::tempdir().unwrap();
        let binary = meridian_chaos_live::binary::meridian().unwrap();
        let (place, folder) = (Place::Alone, dir.path().join("world"));
        let world =
            World::start(&binary, Security::Off, place, &site::loopback(place), folder).await.unwrap();
        world.create("jobs").await.unwrap();
        let region = &world.regions()[0];
        let workers = Worker::join(region, ("jobs", "workers"), 2).await.unwrap();
        let tally = Arc::new(Tally::new(Spans::QUICK, None));
        let mut sender = Sdk::new(region, "jobs", None, tally).await.unwrap();
        let (events, due) = (Events::new(100), Duration::ZERO);
        for index in 0..EVENTS {
            sender.send(events.key(index), events.value(Stamp { index, due }), due).await.unwrap();
        }
        sender.finish().await.unwrap();
        let round = Arc::new(Round::of(EVENTS));
        let working = workers.into_iter().map(|worker| worker.handle(Arc::clone(&round)));
        futures::future::try_join_all(working).await.unwrap();
        assert!(!round.is_on().unwrap());
        world.end().await.unwrap();
    }
}
