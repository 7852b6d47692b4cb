//! Regions on this machine, each node a process. Nothing outlives the value.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::verify::{RemoteCopy, Report, verify};
use meridian_sdk::{Client, ClientOptions, SdkError, TlsOptions};
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::node::{Node, Seat};
use super::security::{Credentials, certify};
use crate::PATIENCE;
use crate::error::{BenchError, io};
use crate::plan::{PARTITIONS, Place, Security};
use crate::site::Site;
use crate::usage::Watched;

const CREATED_AT_ONCE: usize = 64;
const POLL: Duration = Duration::from_millis(50);
/// Nodes of a region of three.
const TRIO: usize = 3;

/// A running world.
pub struct World {
    dir: PathBuf,
    nodes: Vec<Node>,
    regions: Vec<Region>,
    /// How many bytes each region keeps of a stream; none: all.
    kept: Option<u64>,
}

/// One of its regions.
pub struct Region {
    /// Its name.
    pub name: &'static str,
    /// A client of it.
    pub client: Client,
    /// What a plain client dials.
    pub endpoint: String,
    /// What it needs there, if the world is secure.
    pub credentials: Option<Credentials>,
}

impl World {
    /// Starts it in a folder that is not there yet, and waits until it is ready.
    ///
    /// # Errors
    /// A node does not come up.
    pub async fn start(
        binary: &Path,
        security: Security,
        place: Place,
        sites: &[Site],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        Self::start_with(binary, security, place, sites, dir, "").await
    }

    /// The same with more in each `node.toml`.
    ///
    /// # Errors
    /// A node does not come up.
    pub async fn start_with(
        binary: &Path,
        security: Security,
        place: Place,
        sites: &[Site],
        dir: PathBuf,
        settings: &str,
    ) -> Result<Self, BenchError> {
        let each = if place == Place::Trio { TRIO } else { 1 };
        let seats = sites.iter().flat_map(|site| std::iter::repeat_n(site, each));
        let mut seats: Vec<Seat> =
            (1..).zip(seats).map(|(id, site)| Seat::new(site, id, security)).collect::<Result<_, _>>()?;
        seats.iter_mut().for_each(|seat| settings.clone_into(&mut seat.settings));
        if security == Security::On {
            certify(binary, &dir, &seats).await?;
        }
        let mut nodes = Vec::new();
        for seat in &seats {
            let folder = dir.join(format!("node-{}", seat.id));
            nodes.push(Node::start(binary, seat.clone(), &seats, folder).await?);
        }
        for node in &mut nodes {
            node.until_ready().await?;
        }
        let credentials = match security {
            Security::Off => None,
            Security::On => Some(Credentials::find(&dir, &nodes[0])?),
        };
        let region = |site| Region::new(site, &seats, credentials.clone());
        let regions: Vec<Region> = sites.iter().map(region).collect::<Result<_, _>>()?;
        if security == Security::On {
            // The catalog takes the owner's key up when the first node starts.
            for region in &regions {
                until_taken(async || region.client.admin().who_am_i().await).await?;
            }
        }
        Ok(Self { dir, nodes, regions, kept: None })
    }

    /// Has streams that [`World::create`] makes from now on keep no more than so many bytes.
    pub fn keep(&mut self, bytes: u64) {
        self.kept = Some(bytes);
    }

    /// Its regions: events are published in the first, and read in the last.
    pub fn regions(&self) -> &[Region] {
        &self.regions
    }

    /// Its processes.
    pub fn nodes(&self) -> Vec<Watched> {
        self.nodes.iter().map(Node::watched).collect()
    }

    /// The sum of a metric without labels, over all nodes.
    ///
    /// # Errors
    /// One does not answer, or has no such metric.
    pub async fn metric_of_all(&self, name: &str) -> Result<f64, BenchError> {
        let all = futures::future::try_join_all(self.nodes.iter().map(|node| node.metric(name))).await?;
        Ok(all.into_iter().sum())
    }

    /// Which way to the disk the first region's large rounds take.
    pub fn way(&self) -> Option<String> {
        self.nodes.iter().find_map(Node::way)
    }

    /// Creates a stream, and waits until every region knows it.
    ///
    /// # Errors
    /// It is refused.
    pub async fn create(&self, stream: &str) -> Result<(), BenchError> {
        let retention_bytes = self.kept.map(|bytes| bytes / u64::from(PARTITIONS));
        let settings =
            StreamSettings { partitions: PARTITIONS, retention_bytes, ..StreamSettings::default() };
        self.regions[0].client.admin().create_stream(stream, settings).await?;
        for region in &self.regions {
            until_taken(async || region.client.admin().get_stream(stream).await).await?;
        }
        Ok(())
    }

    /// Creates streams in which nothing will happen, which keep their events for so long; none: for ever.
    ///
    /// # Errors
    /// One is refused.
    pub async fn create_many(&self, streams: u64, retention: Option<Duration>) -> Result<(), BenchError> {
        let client = &self.regions[0].client;
        let retention_ms = retention.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let settings = StreamSettings { partitions: PARTITIONS, retention_ms, ..StreamSettings::default() };
        let creating = futures::stream::iter(0..streams).map(|number| {
            let (admin, settings) = (client.admin(), settings.clone());
            async move { admin.create_stream(&idle(number), settings).await }
        });
        creating.buffer_unordered(CREATED_AT_ONCE).try_for_each(|_| async { Ok(()) }).await?;
        Ok(())
    }

    /// How many events of a stream a region holds.
    ///
    /// # Errors
    /// It cannot be asked.
    pub async fn stored(&self, region: usize, stream: &str) -> Result<u64, BenchError> {
        let lanes = self.regions[region].client.admin().list_lanes(stream).await?;
        Ok(lanes.iter().map(|lane| lane.end.0 - lane.start.0).sum())
    }

    /// How many events of a stream the second region has got. Those that it keeps no more count, too.
    ///
    /// # Errors
    /// It cannot be asked.
    pub async fn mirrored(&self, stream: &str) -> Result<u64, BenchError> {
        let lanes = self.regions[1].client.admin().list_lanes(stream).await?;
        Ok(lanes.iter().map(|lane| lane.end.0).sum())
    }

    /// Compares the stored bytes of a stream in all regions, until they agree or it is clear that they do not. What is not to be kept is not missed.
    ///
    /// # Errors
    /// They do not.
    pub async fn verify(&self, stream: &str, events: u64) -> Result<(), BenchError> {
        let copy = |region: &Region| RemoteCopy::new(region.name, stream, &region.client);
        let copies: Vec<RemoteCopy> = self.regions.iter().map(copy).collect();
        let begun = Instant::now();
        loop {
            let report: Report = verify(stream, &copies).await;
            let had: u64 = match self.kept {
                None => report.events,
                // Lanes begin at 0, and end alike where all agree.
                Some(_) => report.lanes.iter().filter_map(|lane| lane.copies.first()?.end).sum(),
            };
            if report.agree && had == events {
                return self.check_kept(stream).await;
            }
            if begun.elapsed() > PATIENCE {
                let what = format!(
                    "stream {stream}: {events} acknowledged, {had} held alike, {} lanes disagree; the first: {:?}",
                    report.disagreeing().count(),
                    report.disagreeing().next()
                );
                return Err(BenchError::wrong(what));
            }
            sleep(POLL).await;
        }
    }

    /// Whether no more is gone of a stream than is to go: each region got all of it, and has as much as it is to keep.
    async fn check_kept(&self, stream: &str) -> Result<(), BenchError> {
        let Some(kept) = self.kept else { return Ok(()) };
        for Region { name, client, .. } in &self.regions {
            let admin = client.admin();
            let held: u64 = admin.list_lanes(stream).await?.iter().map(|lane| lane.bytes).sum();
            let missed = admin.list_gaps().await?;
            if held < kept || !missed.is_empty() {
                let what =
                    format!("region {name} has {held} bytes of {kept} of {stream}, and missed {missed:?}");
                return Err(BenchError::wrong(what));
            }
        }
        Ok(())
    }

    /// Stops the second region's processes where they are.
    ///
    /// # Errors
    /// The system refuses.
    pub fn pause_second(&self) -> Result<(), BenchError> {
        self.signal_second(Signal::SIGSTOP)
    }

    /// Lets them go on.
    ///
    /// # Errors
    /// The system refuses.
    pub fn resume_second(&self) -> Result<(), BenchError> {
        self.signal_second(Signal::SIGCONT)
    }

    fn signal_second(&self, signal: Signal) -> Result<(), BenchError> {
        let first = self.regions[0].name;
        let mut others = self.nodes.iter().filter(|node| node.seat.site.region != first);
        others.try_for_each(|node| node.signal(signal))
    }

    /// All nodes.
    pub fn all(&self) -> &[Node] {
        &self.nodes
    }

    /// The first node.
    pub fn first(&mut self) -> &mut Node {
        &mut self.nodes[0]
    }

    /// Ends it and removes what it stored.
    ///
    /// # Errors
    /// A node does not end.
    pub async fn end(self) -> Result<(), BenchError> {
        for node in self.nodes {
            node.end().await?;
        }
        std::fs::remove_dir_all(&self.dir).map_err(io("remove the world's folder"))
    }
}

impl Region {
    fn new(site: &Site, seats: &[Seat], credentials: Option<Credentials>) -> Result<Self, BenchError> {
        let ours = seats.iter().filter(|seat| seat.site.region == site.region);
        let endpoints: Vec<String> = ours.map(Seat::client).collect();
        let Some(endpoint) = endpoints.first().cloned() else {
            return Err(BenchError::wrong(format!("region {} has no node", site.region)));
        };
        let options = ClientOptions { retry_for: PATIENCE, ..ClientOptions::default() };
        let mut client = Client::connect(endpoints, options)?;
        if let Some(Credentials { ca, key }) = &credentials {
            let tls = client.with_tls(&TlsOptions::default().with_ca(ca));
            client = tls.map_err(|error| BenchError::wrong(error.to_string()))?.with_api_key(key);
        }
        Ok(Self { client, endpoint, credentials, name: site.region })
    }
}

/// The name of one of the streams of [`World::create_many`].
pub fn idle(number: u64) -> String {
    format!("idle-{number}")
}

/// Asks until it is refused no more: a region learns a moment later what happened in another.
async fn until_taken<T>(ask: impl AsyncFn() -> Result<T, SdkError>) -> Result<T, BenchError> {
    let begun = Instant::now();
    loop {
        match ask().await {
            Err(SdkError::Refused(_)) if begun.elapsed() <= PATIENCE => sleep(POLL).await,
            answer => return Ok(answer?),
        }
    }
}
