//! Kafka's clients at the Kafka listener of one node, which syncs every event, and at one warm broker of Kafka at its defaults, in turns.
//!
//! Flows in: which part of the sizes is wanted. Flows out: a table. Must never leave a server behind, nor give a figure of a run in which an event
//! was lost or doubled.

mod connections;
mod contests;
mod side;
mod turns;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tokio::task::spawn_blocking;

use self::contests::Contests;
use self::side::Side;
use crate::error::{BenchError, io};
use crate::figures::Figures;
use crate::kafka::{Broker, Kafka, Options};
use crate::meridian::World;
use crate::plan::{Flush, Place, Security, System, Tuned};
use crate::run::WARM_UP_BYTES;
use crate::site::{self, Site};
use crate::{files, limits};

const CONNECTIONS: &str = "connections";
const NAMES: [&str; 4] = [CONNECTIONS, "librdkafka", "latency", "tools"];
const KAFKA: Options = Options { flush: Flush::Default, tuned: Tuned::Throughput };
/// Seconds after which no further round of the warm-up begins. The node has no code to compile: one round fills its caches.
const WARM_FOR: [f64; 2] = [1.0, 50.0];

/// Measures the figures of these names, or all, in a new folder. The page.
///
/// # Errors
/// There is no such figure; or a system does not do what it should.
pub async fn measure(part: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let has_peer = only.is_empty() || only.iter().any(|name| name != CONNECTIONS);
    let peer = has_peer.then_some(System::Kafka(KAFKA.flush, KAFKA.tuned));
    let mut figures = Figures::begin(part, only, &NAMES, peer.as_slice(), dir).await?;
    let (dir, sites) = (figures.bench().dir.to_owned(), site::loopback(Place::Alone));

    connections::allow_open_files()?;
    let address = SocketAddr::new(sites[0].address, sites[0].free_port()?);
    // `[listen]` is the last table of a node without security.
    let listen = format!("kafka = \"{address}\"\n");
    let (binary, folder) = (figures.bench().tools.meridian(), dir.join("meridian"));
    let world = World::start_with(binary, Security::Off, Place::Alone, &sites, folder, &listen).await?;
    let listener = Broker::at(address)?;
    let ours = Side::new("meridian", &listener, world.nodes(), &dir);
    // First: memory that a load has taken and given back would be used again, and not be seen.
    if figures.names.contains(&CONNECTIONS) {
        eprintln!("{CONNECTIONS}");
        let figure = connections::measure(&ours, figures.part).await?;
        figures.add(vec![figure]);
    }
    if has_peer {
        Box::pin(beside_kafka(&mut figures, ours, &sites, &dir)).await?;
    }
    drop(listener);
    world.end().await?;
    std::fs::remove_dir(&dir).map_err(io("remove the servers' folder"))?;
    Ok(figures.end())
}

/// Both servers run throughout, so that Kafka is warmed once.
async fn beside_kafka(
    figures: &mut Figures,
    ours: Side<'_>,
    sites: &[Site],
    dir: &Path,
) -> Result<(), BenchError> {
    let (part, jars) = (figures.part, figures.bench().tools.kafka()?.to_owned());
    eprintln!("warming up, and measuring what the disk can do");
    files::warm_up(dir, part.count(WARM_UP_BYTES)).await?;
    let folder = dir.to_owned();
    let [small, _, large] = spawn_blocking(move || limits::disk(&folder, part.time(1.0))).await??;
    let kafka = Kafka::start(&jars, KAFKA, sites, dir.join("kafka")).await?;
    let sides = [ours, Side::new("kafka", kafka.broker(0)?, kafka.nodes(), dir)];
    for (side, seconds) in sides.iter().zip(WARM_FOR) {
        side.warm_up(part.time(seconds)).await?;
    }
    let contests = Contests { sides, part };
    for name in figures.names.clone().into_iter().filter(|name| *name != CONNECTIONS) {
        eprintln!("{name}");
        figures.add(match name {
            "librdkafka" => contests.librdkafka(&large).await?,
            "latency" => contests.latency(&small).await?,
            _ => contests.tools(&kafka.perf_tests(&sites[0], &jars)).await?,
        });
    }
    kafka.end().await
}
