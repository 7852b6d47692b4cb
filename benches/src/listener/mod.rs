//! Compares Meridian's Kafka listener, which syncs every event, with a warmed-up Kafka broker at its defaults, using
//! the same Kafka clients in alternation.
//!
//! A run that loses or duplicates an event produces no result.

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
/// Seconds after which no new warm-up round starts, for Meridian and Kafka. Meridian has no JIT, so one round is enough
/// to fill its caches.
const WARM_FOR: [f64; 2] = [1.0, 50.0];

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a server misbehaves.
pub async fn measure(part: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let has_peer = only.is_empty() || only.iter().any(|name| name != CONNECTIONS);
    let peer = has_peer.then_some(System::Kafka(KAFKA.flush, KAFKA.tuned));
    let mut figures = Figures::begin(part, only, &NAMES, peer.as_slice(), dir).await?;
    let (dir, sites) = (figures.bench().dir.to_owned(), site::loopback(Place::Alone));

    connections::allow_open_files()?;
    let address = SocketAddr::new(sites[0].address, sites[0].free_port()?);
    // Without security, `[listen]` is the last table of the config, so this line extends it.
    let listen = format!("kafka = \"{address}\"\n");
    let (binary, folder) = (figures.bench().tools.meridian(), dir.join("meridian"));
    let world = World::start_with(binary, Security::Off, Place::Alone, &sites, folder, &listen).await?;
    let listener = Broker::at(address)?;
    let ours = Side::new("meridian", &listener, world.nodes(), &dir);
    // Measure connections first: memory freed after a load would be reused and hide their cost.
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

/// Runs the comparisons. Both servers stay up throughout, so that Kafka is warmed up only once.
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
