//! Tracks the region that a publisher uses, and selects another one when it is unreachable.

use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_types::StreamId;
use meridian_types::limits::{EVENT_BYTES, event_bytes};
use meridian_wire::v1;

use super::{PublishError, Publisher};
use crate::client::Client;
use crate::{PublisherOptions, SdkError};

/// The time that a region has to respond to a probe.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The delay after a probe that found no reachable region.
const LOOK_GAP: Duration = Duration::from_secs(1);

/// Options for publisher failover to other regions. See [`Client::failover_publisher`].
#[derive(Clone)]
pub struct Failover {
    regions: Vec<Client>,
    after: Duration,
    repeats: bool,
}

impl Failover {
    /// Fails over to the first reachable region in `regions`. Pass one client per region, nearest first.
    pub fn to(regions: impl IntoIterator<Item = Client>) -> Self {
        Self { regions: regions.into_iter().collect(), after: Duration::from_secs(10), repeats: false }
    }

    /// Sets how long a region can be unreachable, or unable to store events, before the publisher fails over. Default:
    /// 10 s.
    #[must_use]
    pub fn after(mut self, time: Duration) -> Self {
        self.after = time;
        self
    }

    /// Republishes sent but unacknowledged events in the new region. If the previous region had stored such an event,
    /// the stream contains it twice.
    ///
    /// By default, these events fail, and [`PublishError::stored`] returns [`Stored::Unknown`](crate::Stored::Unknown).
    #[must_use]
    #[doc(alias = "republish")]
    pub fn repeat_elsewhere(mut self) -> Self {
        self.repeats = true;
        self
    }
}

impl Client {
    /// Like [`Client::publisher`], but the publisher fails over to another region if this region is unreachable. It
    /// stays in the new region until that region fails too.
    ///
    /// Unsent events are published in the new region, in order. Sent but unacknowledged events fail, because they may
    /// already be stored. To republish them instead, use [`Failover::repeat_elsewhere`].
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use meridian_sdk::{Client, ClientOptions, Failover, PublisherOptions};
    ///
    /// let us = Client::connect(vec!["https://us-1.example.com:7401".into()], ClientOptions::default())?;
    /// let eu = Client::connect(vec!["https://eu-1.example.com:7401".into()], ClientOptions::default())?;
    /// let publisher = us.failover_publisher("orders", PublisherOptions::default(), Failover::to([eu])).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Client::publisher`]. If no region is reachable, the call fails after trying each region for the time set
    /// by [`Failover::after`].
    pub async fn failover_publisher(
        &self,
        stream: &str,
        options: PublisherOptions,
        failover: Failover,
    ) -> Result<Publisher, PublishError> {
        let Failover { regions, after, repeats } = failover;
        let clients = std::iter::once(self.clone()).chain(regions).collect();
        let mut regions = Regions { stream: stream.to_owned(), clients, at: 0, patience: after, repeats };
        let found = regions.first().await?;
        regions.turn_to(found);
        Publisher::begin(regions, found, options).await
    }
}

/// The regions that a publisher can use, nearest first.
pub(super) struct Regions {
    stream: String,
    clients: Vec<Client>,
    /// The index in `clients` of the region in use.
    at: usize,
    patience: Duration,
    repeats: bool,
}

/// A reachable region, and the stream's metadata in that region.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    region: usize,
    pub(super) stream: StreamId,
    pub(super) partitions: u32,
    pub(super) event_bytes: usize,
}

impl Found {
    /// `region` is the region's index in `Regions::clients`.
    pub(super) fn new(region: usize, row: &v1::Stream) -> Self {
        let partitions = row.settings.as_ref().map_or(0, |settings| settings.partitions);
        let event_bytes = row.settings.as_ref().map_or(EVENT_BYTES, |settings| event_bytes(&settings.labels));
        Self { region, stream: StreamId(row.id), partitions, event_bytes }
    }
}

/// The result of probing for a region to fail over to.
pub(super) enum Looked {
    /// The region in use responded.
    Here,
    There(Found),
    Nowhere,
}

impl Regions {
    /// Creates a set of one region, without failover.
    pub(super) fn only(client: Client, stream: &str) -> Self {
        Self {
            stream: stream.to_owned(),
            clients: vec![client],
            at: 0,
            patience: Duration::ZERO,
            repeats: false,
        }
    }

    /// Returns the client of the region in use.
    pub(super) fn client(&self) -> &Client {
        &self.clients[self.at]
    }

    pub(super) fn stream(&self) -> &str {
        &self.stream
    }

    /// Returns whether events that the previous region may have stored are republished after a failover.
    pub(super) fn repeats(&self) -> bool {
        self.repeats
    }

    /// Returns when to fail over from a region that has stored nothing after `since`, or `None` if there is no other
    /// region.
    pub(super) fn patient_until(&self, since: Instant) -> Option<Instant> {
        since.checked_add(self.patience).filter(|_| self.clients.len() > 1)
    }

    /// Makes `target` the region in use.
    pub(super) fn turn_to(&mut self, found: Found) {
        self.at = found.region;
    }

    /// Probes for another reachable region. If `include_current` is set, the region in use is probed too and takes
    /// precedence.
    pub(super) fn look(&self, may_be_here: bool) -> BoxFuture<'static, Looked> {
        let (here, stream) = (self.client().clone(), self.stream.clone());
        let others: Vec<(usize, Client)> =
            self.clients.iter().cloned().enumerate().filter(|(region, _)| *region != self.at).collect();
        let look = async move {
            let (is_here, there) = futures::join!(
                async { may_be_here && in_time(here.admin().topology()).await.is_some() },
                first_of(&others, &stream)
            );
            match there {
                _ if is_here => Looked::Here,
                Some(found) => Looked::There(found),
                None => {
                    tokio::time::sleep(LOOK_GAP).await;
                    Looked::Nowhere
                }
            }
        };
        look.boxed()
    }

    /// Returns the nearest reachable region.
    async fn first(&self) -> Result<Found, SdkError> {
        let begun = tokio::time::Instant::now();
        let mut last = None;
        for (region, client) in self.clients.iter().enumerate() {
            let ask = client.admin();
            match tokio::time::timeout(self.patience, ask.get_stream_to("publish", &self.stream)).await {
                Ok(Ok(row)) => return Ok(Found::new(region, &row)),
                Ok(Err(SdkError::Unreachable { last: text, .. })) => last = Some(text),
                Ok(Err(error)) => return Err(error),
                Err(_) => last = client.trouble().or(last),
            }
        }
        let names: Vec<&str> = self.clients.iter().map(Client::endpoints).collect();
        let last = last.unwrap_or_else(|| "request timed out".to_owned());
        Err(SdkError::Unreachable { endpoints: names.join(", "), waited: begun.elapsed(), last })
    }
}

async fn in_time<T>(answer: impl Future<Output = Result<T, SdkError>>) -> Option<T> {
    tokio::time::timeout(ANSWER_WITHIN, answer).await.ok()?.ok()
}

/// Returns the first reachable region in `others`, after its partition leaders are known.
async fn first_of(others: &[(usize, Client)], stream: &str) -> Option<Found> {
    for (region, client) in others {
        let Some(row) = in_time(client.admin().get_stream_to("publish", stream)).await else { continue };
        let found = Found::new(*region, &row);
        client.first_learned(found.stream, found.partitions).await;
        return Some(found);
    }
    None
}
