//! Runs Apache Kafka for comparison: one node per region, and MirrorMaker 2 in the second. All processes are killed on
//! drop.

mod broker;
mod cluster;
mod connect;
mod perf_tests;
mod publisher;
mod reader;
mod server;
mod settings;
mod workers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

pub use self::broker::Broker;
pub use self::perf_tests::PerfTests;
pub use self::publisher::{Mode, Publisher};
pub use self::reader::Reader;
pub use self::workers::Workers;

use self::cluster::Cluster;
use self::connect::Connect;
use crate::PATIENCE;
use crate::error::{BenchError, io};
use crate::pace::{Events, Stamp};
use crate::plan::{Flush, Spans, Tuned, VALUE_BYTES};
use crate::site::Site;
use crate::tally::Tally;
use crate::usage::Watched;

const POLL: Duration = Duration::from_millis(50);
/// Topic and event count of the warm-up, which lets the JIT compile the code before measurement.
const WARM_UP: (&str, u64) = ("warm-up", 50_000);

/// Kafka deployment options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Flush policy of every broker.
    pub flush: Flush,
    /// Tuning of the clients and MirrorMaker 2.
    pub tuned: Tuned,
}

/// One running Kafka cluster, or two with MirrorMaker 2. The processes are killed on drop.
pub struct Kafka {
    options: Options,
    dir: PathBuf,
    clusters: Vec<Cluster>,
    mirror: Option<Connect>,
}

impl Kafka {
    /// Starts a cluster at each site and MirrorMaker 2 at the second, in a new directory. Then sends events end to end,
    /// so that JVM start-up is not measured. `jars` is the path that `fetch.sh` printed.
    ///
    /// # Errors
    /// Fails with the log of a process that does not start.
    pub async fn start(
        jars: &Path,
        options: Options,
        sites: &[Site],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        std::fs::create_dir_all(&dir).map_err(io("make Kafka's folder"))?;
        let dir = dir.canonicalize().map_err(io("find Kafka's folder"))?;
        let (name, text) = settings::LOG4J;
        std::fs::write(dir.join(name), text).map_err(io("write how Kafka logs"))?;
        let starting = sites.iter().map(|site| Cluster::start(site, options.flush, jars, &dir));
        let clusters = futures::future::try_join_all(starting).await?;
        let mirror = match (sites, &clusters[..]) {
            ([_, site], [_, target]) => Some(Connect::start(site, target.broker.address, jars, &dir).await?),
            ([_], _) => None,
            _ => return Err(BenchError::wrong("Kafka is run in one region or in two")),
        };
        let kafka = Self { options, dir, clusters, mirror };
        kafka.warm_up().await?;
        Ok(kafka)
    }

    async fn warm_up(&self) -> Result<(), BenchError> {
        let (stream, events) = WARM_UP;
        self.create(stream).await?;
        self.mirror(stream).await?;
        let made = Events::new(VALUE_BYTES);
        for (mode, from, to) in [(Mode::Single, 0, events / 25), (Mode::Batched, events / 25, events)] {
            let tally = Arc::new(Tally::new(Spans::QUICK, None));
            let mut publisher = self.publisher(stream, mode, Arc::clone(&tally)).await?;
            for index in from..to {
                let due = tally.clock().now();
                publisher.send(made.key(index), made.value(Stamp { index, due }), due).await?;
            }
            publisher.finish().await?;
        }
        self.verify(stream, events).await?;
        self.remove(stream).await
    }

    /// Returns the processes, named us, eu and mm2.
    pub fn nodes(&self) -> Vec<Watched> {
        let servers = self.clusters.iter().map(|cluster| &cluster.server);
        servers
            .chain(self.mirror.iter().map(|mirror| &mirror.server))
            .filter_map(|one| one.watched())
            .collect()
    }

    /// Creates a topic in every cluster, and a MirrorMaker 2 connector whose tasks are started but paused.
    ///
    /// # Errors
    /// Returns the error of a cluster or MirrorMaker 2.
    pub async fn create(&self, stream: &str) -> Result<(), BenchError> {
        for cluster in &self.clusters {
            cluster.broker.create(stream).await?;
        }
        let (Some(mirror), [source, target]) = (&self.mirror, &self.clusters[..]) else { return Ok(()) };
        let config =
            settings::mirror(self.options.tuned, source.broker.address, target.broker.address, stream);
        mirror.prepare(stream, &config).await
    }

    /// Resumes mirroring of a topic and returns once the tasks report that they are running. Catch-up time counts from
    /// this call, because the tasks start polling during it. A no-op with one region.
    ///
    /// # Errors
    /// Returns the error of MirrorMaker 2.
    pub async fn mirror(&self, stream: &str) -> Result<(), BenchError> {
        match &self.mirror {
            Some(mirror) => mirror.release(stream).await,
            None => Ok(()),
        }
    }

    /// Deletes a topic from all clusters, along with its connector.
    ///
    /// # Errors
    /// Returns the error of a cluster or MirrorMaker 2.
    pub async fn remove(&self, stream: &str) -> Result<(), BenchError> {
        if let Some(mirror) = &self.mirror {
            mirror.remove(stream).await?;
        }
        for cluster in &self.clusters {
            cluster.broker.remove(stream).await?;
        }
        Ok(())
    }

    /// Connects a publisher to the first cluster.
    ///
    /// # Errors
    /// Returns the client's error.
    pub async fn publisher(
        &self,
        stream: &str,
        mode: Mode,
        tally: Arc<Tally>,
    ) -> Result<Publisher, BenchError> {
        self.broker(0)?.publisher(stream, self.options.tuned, mode, tally).await
    }

    /// Connects a reader of all partitions, from the beginning.
    ///
    /// # Errors
    /// Returns the client's error.
    pub async fn reader(&self, region: usize, stream: &str) -> Result<Reader, BenchError> {
        self.broker(region)?.reader(stream, self.options.tuned)
    }

    /// Starts share group workers for the first cluster, which runs at `site`. `jars` is as in [`Kafka::start`].
    ///
    /// # Errors
    /// Fails if Java is not installed.
    pub fn workers(
        &self,
        site: &Site,
        jars: &Path,
        of: (&str, &str),
        workers: usize,
    ) -> Result<Workers, BenchError> {
        let acquire = match self.options.tuned {
            Tuned::Latency => "record_limit",
            Tuned::Throughput => "batch_optimized",
        };
        let settings = (workers, acquire);
        Workers::start(site, self.broker(0)?.address, of, settings, jars, &self.dir)
    }

    /// Returns a runner for Kafka's performance tools at `site`. `jars` is as in [`Kafka::start`].
    pub fn perf_tests(&self, site: &Site, jars: &Path) -> PerfTests {
        PerfTests::new(site, jars, &self.dir)
    }

    /// Returns the number of events in a region's topic.
    ///
    /// # Errors
    /// Returns the client's error.
    pub async fn stored(&self, region: usize, stream: &str) -> Result<u64, BenchError> {
        self.broker(region)?.stored(stream).await
    }

    /// Waits until every cluster has exactly `events` events.
    ///
    /// # Errors
    /// Fails if a cluster has more, or has fewer and makes no progress.
    pub async fn verify(&self, stream: &str, events: u64) -> Result<(), BenchError> {
        for (region, cluster) in self.clusters.iter().enumerate() {
            let (mut last, mut since) = (0, Instant::now());
            loop {
                let stored = self.stored(region, stream).await?;
                if stored == events {
                    break;
                }
                if stored > last {
                    (last, since) = (stored, Instant::now());
                }
                if stored > events || since.elapsed() > PATIENCE {
                    return Err(BenchError::wrong(differs(cluster.server.name, stream, events, stored)));
                }
                sleep(POLL).await;
            }
        }
        Ok(())
    }

    /// Stops all processes and deletes their data.
    ///
    /// # Errors
    /// Fails if a process does not stop.
    pub async fn end(self) -> Result<(), BenchError> {
        if let Some(mirror) = self.mirror {
            mirror.server.end().await?;
        }
        for cluster in self.clusters {
            cluster.server.end().await?;
        }
        std::fs::remove_dir_all(&self.dir).map_err(io("remove Kafka's folder"))
    }

    /// Returns the broker of `region`.
    ///
    /// # Errors
    /// Fails if the region does not exist.
    pub fn broker(&self, region: usize) -> Result<&Broker, BenchError> {
        let broker = self.clusters.get(region).map(|cluster| &cluster.broker);
        broker.ok_or_else(|| BenchError::wrong(format!("there is no region {region}")))
    }
}

fn differs(region: &str, stream: &str, events: u64, stored: u64) -> String {
    let difference = stored.abs_diff(events);
    let how = if stored > events {
        format!("{difference} more than that: MirrorMaker 2 writes again what it did not see acknowledged")
    } else {
        format!("{difference} fewer, and none came any more")
    };
    format!("topic {stream}: {events} acknowledged, and {region} holds {stored}, {how}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn says_how_many_more_or_fewer() {
        assert!(differs("eu", "row", 10, 12).contains("eu holds 12, 2 more"));
        assert!(differs("eu", "row", 10, 7).contains("eu holds 7, 3 fewer"));
    }
}
