//! Measures the throughput, latency and idle cost of ordered streams against ordinary streams, and the time that an
//! automatic failover takes.
//!
//! Every trial has a new cluster of three single-node regions, which simulate the same round-trip time between each pair.

mod failover;
mod idle;
mod latency;
mod load;
mod throughput;

use std::path::PathBuf;

use meridian_sdk::v1::{HomeSettings, StreamSettings};

pub use self::failover::{FailoverClients, WAIT_BEFORE_HOME_FAILURE, slowest_failover};
pub use self::latency::{format_latency, require_latency_quantiles};

use crate::error::BenchError;
use crate::figures::BenchSuite;
use crate::measure::BenchRunner;
use crate::meridian::{MeridianCluster, NodeSpec};
use crate::plan::{PARTITIONS_PER_STREAM, SecurityMode};
use crate::site::RegionSite;

const BENCHMARK_NAMES: [&str; 4] = ["throughput", "latency", "idle", "failover"];
/// The regions in the order of their IDs, which start at 1. The first one is the home of all streams.
pub const REGIONS: [&str; 3] = ["us", "eu", "ap"];
/// The round-trip time between any two regions, and therefore from each region to its nearest majority.
pub const ROUND_TRIP_MS: u64 = 80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    Ordinary,
    Home,
    Ordered,
}

impl StreamKind {
    /// Returns the kind's name, which also names the measured stream.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ordinary => "ordinary",
            Self::Home => "home",
            Self::Ordered => "ordered",
        }
    }

    fn settings(self) -> StreamSettings {
        let home = (self != Self::Ordinary).then(|| HomeSettings {
            region: REGIONS[0].to_owned(),
            automatic_failover: true,
            global_order: self == Self::Ordered,
        });
        StreamSettings { partitions: PARTITIONS_PER_STREAM, home, ..StreamSettings::default() }
    }

    /// Creates the measured stream. Fails if the server is too old to support this kind of stream, and so ignored the
    /// setting.
    async fn create_stream(self, cluster: &MeridianCluster) -> Result<(), BenchError> {
        let name = self.name();
        cluster.create_stream_with_settings(name, self.settings()).await?;
        let stream = cluster.regions()[0].client.admin().get_stream(name).await?;
        if stream.settings.and_then(|settings| settings.home) == self.settings().home {
            return Ok(());
        }
        Err(BenchError::other(format!(
            "the server does not support {name} streams: use release 0.3.0 or later"
        )))
    }
}

/// Runs the benchmarks in `selected_names` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a node misbehaves.
pub async fn measure(scale: f64, selected_names: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let mut figures = BenchSuite::new(scale, selected_names, &BENCHMARK_NAMES, &[], dir).await?;
    for name in figures.selected_names.clone() {
        eprintln!("{name}");
        let (bench, scale) = (figures.bench_runner(), figures.scale);
        let new_figures = match name {
            "throughput" => Box::pin(throughput::measure(&bench, scale)).await?,
            "latency" => Box::pin(latency::measure(&bench, scale)).await?,
            "idle" => Box::pin(idle::measure(&bench, scale)).await?,
            _ => Box::pin(failover::measure(&bench, scale)).await?,
        };
        figures.add(new_figures);
    }
    Ok(figures.finish())
}

pub fn node_specs() -> Result<Vec<NodeSpec>, BenchError> {
    let round_trips =
        ["us-eu", "us-ap", "eu-ap"].map(|pair| format!("{pair} = \"{ROUND_TRIP_MS}ms\"\n")).concat();
    let mut specs = Vec::new();
    for (id, region) in (1..).zip(REGIONS) {
        let mut spec = NodeSpec::new(&RegionSite::on_loopback(region), id, SecurityMode::Off)?;
        spec.extra_config_toml = format!("\n[wan]\n{round_trips}");
        specs.push(spec);
    }
    Ok(specs)
}

/// Starts a cluster that has one stream of each of `kinds`.
pub async fn start_cluster(
    bench: &BenchRunner<'_>,
    specs: &[NodeSpec],
    kinds: &[StreamKind],
) -> Result<MeridianCluster, BenchError> {
    let (binary, dir) = (bench.binaries.meridian_path(), bench.cluster_dir.to_path_buf());
    let cluster = Box::pin(MeridianCluster::start_nodes(binary, SecurityMode::Off, specs, dir)).await?;
    for kind in kinds {
        Box::pin(kind.create_stream(&cluster)).await?;
    }
    Ok(cluster)
}
