//! A common interface to the servers, publishers and readers of Meridian, JetStream and Kafka.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::error::BenchError;
use crate::jetstream::{self, JetStream};
use crate::kafka::{self, Kafka};
use crate::meridian::{self, Calls, Messages, Sdk, World};
use crate::plan::{Place, Shape, System};
use crate::site::Site;
use crate::tally::Tally;
use crate::tools::Tools;
use crate::usage::Watched;

/// The running servers of one system. They are killed on drop.
pub enum Cluster {
    Meridian(World),
    JetStream(JetStream),
    /// Kafka brokers and MirrorMaker 2.
    Kafka(Box<Kafka>),
}

/// A publishing client of any of the systems.
pub enum Sender {
    /// Meridian's SDK.
    Sdk(Sdk),
    /// Meridian's `PublishBatches` RPC, with one event per message.
    Messages(Messages),
    /// Meridian's unary `Publish` RPC.
    Calls(Calls),
    JetStream(jetstream::Publisher),
    Kafka(kafka::Publisher),
}

/// Reads a stream from its beginning.
pub enum Reader {
    Meridian(Box<meridian::Reader>),
    JetStream(jetstream::Reader),
    Kafka(kafka::Reader),
}

impl Cluster {
    /// Starts the servers in a new directory and waits until they are ready.
    ///
    /// # Errors
    /// Fails if a server does not start, or if only Meridian supports the topology.
    pub async fn start(
        system: System,
        place: Place,
        sites: &[Site],
        tools: &Tools,
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        if place == Place::Trio && !matches!(system, System::Meridian(_)) {
            return Err(BenchError::wrong("peers are measured with one node a region"));
        }
        Ok(match system {
            System::Meridian(security) => {
                Self::Meridian(World::start(tools.meridian(), security, place, sites, dir).await?)
            }
            System::JetStream(sync) => {
                let options = jetstream::Options { sync };
                Self::JetStream(JetStream::start(tools.jetstream()?, options, sites, dir).await?)
            }
            System::Kafka(flush, tuned) => {
                let options = kafka::Options { flush, tuned };
                let servers = Kafka::start(tools.kafka()?, options, sites, dir).await?;
                Self::Kafka(Box::new(servers))
            }
        })
    }

    /// Returns the Meridian cluster.
    ///
    /// # Errors
    /// Fails if this is JetStream or Kafka.
    pub fn meridian(&mut self) -> Result<&mut World, BenchError> {
        match self {
            Self::Meridian(world) => Ok(world),
            Self::JetStream(_) | Self::Kafka(_) => Err(BenchError::wrong("only Meridian is measured so")),
        }
    }

    /// Returns the server processes.
    pub fn nodes(&self) -> Vec<Watched> {
        match self {
            Self::Meridian(world) => world.nodes(),
            Self::JetStream(servers) => servers.nodes(),
            Self::Kafka(servers) => servers.nodes(),
        }
    }

    /// Returns the I/O mode that Meridian uses for large write rounds.
    pub fn way(&self) -> Option<String> {
        match self {
            Self::Meridian(world) => world.way(),
            Self::JetStream(_) | Self::Kafka(_) => None,
        }
    }

    /// Limits every stream created from now on to its newest `bytes` bytes in each region.
    ///
    /// # Errors
    /// Not supported for Kafka.
    pub fn keep(&mut self, bytes: u64) -> Result<(), BenchError> {
        match self {
            Self::Meridian(world) => world.keep(bytes),
            Self::JetStream(servers) => servers.keep(bytes),
            Self::Kafka(_) => return Err(BenchError::wrong("Kafka is not measured with a retention")),
        }
        Ok(())
    }

    /// Creates a stream in the publishing region.
    ///
    /// # Errors
    /// Fails if the server rejects the request.
    pub async fn create(&self, stream: &str) -> Result<(), BenchError> {
        match self {
            Self::Meridian(world) => world.create(stream).await,
            Self::JetStream(servers) => servers.create(stream).await,
            Self::Kafka(servers) => servers.create(stream).await,
        }
    }

    /// Mirrors `stream` to the second region. This is a no-op for Meridian, which mirrors every stream.
    ///
    /// # Errors
    /// Fails if the server rejects the request.
    pub async fn mirror(&self, stream: &str) -> Result<(), BenchError> {
        match self {
            Self::Meridian(_) => Ok(()),
            Self::JetStream(servers) => servers.mirror(stream).await,
            Self::Kafka(servers) => servers.mirror(stream).await,
        }
    }

    /// Prevents the second region from mirroring. Meridian's processes are paused; the other systems do not mirror
    /// until requested.
    ///
    /// # Errors
    /// Fails if a process cannot be paused.
    pub fn hold(&self) -> Result<(), BenchError> {
        match self {
            Self::Meridian(world) => world.pause_second(),
            Self::JetStream(_) | Self::Kafka(_) => Ok(()),
        }
    }

    /// Resumes mirroring and returns the number of events that the second region already had.
    ///
    /// # Errors
    /// Fails if a process cannot be resumed or the mirror is rejected.
    pub async fn let_go(&self, stream: &str) -> Result<u64, BenchError> {
        match self {
            Self::Meridian(world) => {
                world.resume_second()?;
                world.stored(1, stream).await
            }
            Self::JetStream(servers) => servers.mirror(stream).await.map(|()| 0),
            Self::Kafka(servers) => servers.mirror(stream).await.map(|()| 0),
        }
    }

    /// Connects a publisher to the first region.
    ///
    /// # Errors
    /// Fails if it cannot connect or the system does not support the batch mode.
    pub async fn sender(&self, stream: &str, shape: Shape, tally: Arc<Tally>) -> Result<Sender, BenchError> {
        let no_shape = || Err(BenchError::wrong("only Meridian is measured in this shape"));
        Ok(match self {
            Self::Meridian(world) => {
                let first = &world.regions()[0];
                match shape {
                    Shape::Batched => Sender::Sdk(Sdk::new(first, stream, None, tally).await?),
                    Shape::Batches(bytes) => Sender::Sdk(Sdk::new(first, stream, Some(bytes), tally).await?),
                    Shape::Single => Sender::Messages(Messages::new(first, stream, tally).await?),
                    Shape::Call => Sender::Calls(Calls::new(first, stream, tally).await?),
                }
            }
            Self::JetStream(servers) => {
                let mode = match shape {
                    Shape::Single => jetstream::Mode::Single,
                    Shape::Batched => jetstream::Mode::Batched,
                    Shape::Call | Shape::Batches(_) => return no_shape(),
                };
                Sender::JetStream(servers.publisher(stream, mode, tally).await?)
            }
            Self::Kafka(servers) => {
                let mode = match shape {
                    Shape::Single => kafka::Mode::Single,
                    Shape::Batched => kafka::Mode::Batched,
                    Shape::Batches(bytes) => kafka::Mode::Batches(bytes),
                    Shape::Call => return no_shape(),
                };
                Sender::Kafka(servers.publisher(stream, mode, tally).await?)
            }
        })
    }

    /// Connects a reader to `region`.
    ///
    /// # Errors
    /// Fails if it cannot connect.
    pub async fn reader(&self, region: usize, stream: &str) -> Result<Reader, BenchError> {
        Ok(match self {
            Self::Meridian(world) => {
                let reader = meridian::Reader::new(&world.regions()[region], stream).await?;
                Reader::Meridian(Box::new(reader))
            }
            Self::JetStream(servers) => Reader::JetStream(servers.reader(region, stream).await?),
            Self::Kafka(servers) => Reader::Kafka(servers.reader(region, stream).await?),
        })
    }

    /// Returns the number of events that the second region has received, including those since removed by retention.
    ///
    /// # Errors
    /// Fails if the query fails or the mirror can no longer receive all events.
    pub async fn mirrored(&self, stream: &str) -> Result<u64, BenchError> {
        match self {
            Self::Meridian(world) => world.mirrored(stream).await,
            Self::JetStream(servers) => servers.mirrored(stream).await,
            Self::Kafka(servers) => servers.stored(1, stream).await,
        }
    }

    /// Waits until each region has exactly `events` events, with equal content as far as the system can report it.
    /// Events removed by retention count as present.
    ///
    /// # Errors
    /// Fails if the regions do not converge.
    pub async fn verify(&self, stream: &str, events: u64) -> Result<(), BenchError> {
        match self {
            Self::Meridian(world) => world.verify(stream, events).await,
            Self::JetStream(servers) => servers.verify(stream, events).await,
            Self::Kafka(servers) => servers.verify(stream, events).await,
        }
    }

    /// Stops the servers and deletes their data.
    ///
    /// # Errors
    /// Fails if a server does not stop.
    pub async fn end(self) -> Result<(), BenchError> {
        match self {
            Self::Meridian(world) => world.end().await,
            Self::JetStream(servers) => servers.end().await,
            Self::Kafka(servers) => servers.end().await,
        }
    }
}

impl Sender {
    /// Sends an event, waiting while the client's buffers are full.
    ///
    /// # Errors
    /// Fails if the client rejects the event.
    pub async fn send(&mut self, key: Bytes, value: Bytes, due: Duration) -> Result<(), BenchError> {
        match self {
            Self::Sdk(sender) => sender.send(key, value, due).await,
            Self::Messages(sender) => sender.send(key, value, due).await,
            Self::Calls(sender) => sender.send(key, value, due).await,
            Self::JetStream(sender) => sender.send(value, due).await,
            Self::Kafka(sender) => sender.send(key, value, due).await,
        }
    }

    /// Waits until all events are acknowledged or one has failed.
    ///
    /// # Errors
    /// Fails if the client has stopped.
    pub async fn finish(self) -> Result<(), BenchError> {
        match self {
            Self::Sdk(sender) => sender.finish().await,
            Self::Messages(sender) => sender.finish().await,
            Self::Calls(sender) => sender.finish().await,
            Self::JetStream(sender) => sender.finish().await,
            Self::Kafka(sender) => sender.finish().await,
        }
    }
}

impl Reader {
    /// Returns the value of the next event.
    ///
    /// # Errors
    /// Fails if the subscription has ended.
    pub async fn next(&mut self) -> Result<Bytes, BenchError> {
        match self {
            Self::Meridian(reader) => reader.next().await,
            Self::JetStream(reader) => reader.next().await,
            Self::Kafka(reader) => reader.next().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Instant;

    use meridian_sdk::{Client, ClientOptions, Reason, SdkError, TlsOptions};
    use tokio::time::sleep;

    use super::*;
    use crate::PATIENCE;
    use crate::latency::Latencies;
    use crate::pace::{Events, Stamp};
    use crate::plan::{Security, Spans};

    const STREAM: &str = "orders";
    const EACH: u64 = 100;

    async fn publish(cluster: &Cluster, shape: Shape, numbers: Range<u64>) {
        let (events, count) = (Events::new(100), numbers.end - numbers.start);
        let tally = Arc::new(Tally::new(Spans::QUICK, None));
        let mut sender = cluster.sender(STREAM, shape, Arc::clone(&tally)).await.unwrap();
        for index in numbers {
            let due = tally.clock().now();
            sender.send(events.key(index), events.value(Stamp { index, due }), due).await.unwrap();
        }
        sender.finish().await.unwrap();
        assert_eq!(tally.end(Latencies::new(), Duration::ZERO).unwrap().total, count, "{shape:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn events_that_a_region_is_not_to_keep_are_not_missed() {
        let dir = tempfile::tempdir().unwrap();
        let binary = meridian_chaos_live::binary::meridian().unwrap();
        let (sites, folder) = (crate::site::loopback(Place::Two), dir.path().join("world"));
        let soon = "\n[storage]\nretention_check_every = \"100ms\"\n";
        let world =
            World::start_with(&binary, Security::Off, Place::Two, &sites, folder, soon).await.unwrap();
        let mut cluster = Cluster::Meridian(world);
        // The test publishes about 18 KB.
        cluster.keep(4 << 10).unwrap();
        cluster.create(STREAM).await.unwrap();
        publish(&cluster, Shape::Single, 0..EACH).await;
        let world = cluster.meridian().unwrap();
        let begun = Instant::now();
        while world.mirrored(STREAM).await.unwrap() < EACH || world.stored(1, STREAM).await.unwrap() == EACH {
            assert!(begun.elapsed() < PATIENCE, "nothing goes");
            sleep(Duration::from_millis(20)).await;
        }
        cluster.verify(STREAM, EACH).await.unwrap();
        cluster.end().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_secure_world_takes_the_events_of_each_client_and_nobody_without_a_key() {
        let dir = tempfile::tempdir().unwrap();
        let binary = meridian_chaos_live::binary::meridian().unwrap();
        let (sites, folder) = (crate::site::loopback(Place::Two), dir.path().join("world"));
        let world = World::start(&binary, Security::On, Place::Two, &sites, folder).await.unwrap();
        let region = &world.regions()[0];
        let tls = TlsOptions::default().with_ca(&region.credentials.as_ref().unwrap().ca);
        let stranger = Client::connect(vec![region.endpoint.clone()], ClientOptions::default()).unwrap();
        let refused = stranger.with_tls(&tls).unwrap().admin().get_stream(STREAM).await.unwrap_err();
        assert!(
            matches!(&refused, SdkError::Refused(error) if error.reason == Reason::Unauthenticated),
            "{refused}"
        );

        let cluster = Cluster::Meridian(world);
        cluster.create(STREAM).await.unwrap();
        let mut reader = cluster.reader(1, STREAM).await.unwrap();
        let mut sent = 0;
        for shape in [Shape::Batched, Shape::Single, Shape::Call] {
            publish(&cluster, shape, sent..sent + EACH).await;
            sent += EACH;
        }
        for _ in 0..sent {
            reader.next().await.unwrap();
        }
        cluster.verify(STREAM, sent).await.unwrap();
        cluster.end().await.unwrap();
    }
}
