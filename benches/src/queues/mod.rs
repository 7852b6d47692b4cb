//! Measures the events per second that workers receive and acknowledge from a work queue on one node, compared with
//! JetStream and Kafka.
//!
//! A duplicate delivery fails the run.

mod workers;

use std::path::PathBuf;
use std::time::Duration;

use self::workers::Workers;
use crate::cluster::Cluster;
use crate::error::BenchError;
use crate::figures::{Figure, Figures};
use crate::measure::Bench;
use crate::plan::{Bound, Flush, Place, Security, Sync, System, Tuned};
use crate::round::{TAKEN, WORKERS};
use crate::site;
use crate::text::count;
use crate::warm::WarmUp;

const OURS: &str = "meridian";
const NAMES: [&str; 3] = [OURS, "jetstream", "kafka"];
/// The equivalent features of JetStream and Kafka, each with matching guarantees and in its fastest configuration.
static PEERS: [Peer; 4] = [
    Peer {
        name: "jetstream",
        what: "JetStream's work queue, synced",
        system: System::JetStream(Sync::Always),
        events: 10_000,
    },
    Peer {
        name: "jetstream",
        what: "JetStream's work queue",
        system: System::JetStream(Sync::Lazy),
        events: 50_000,
    },
    Peer {
        name: "kafka",
        what: "Kafka's share group, synced",
        system: System::Kafka(Flush::EachMessage, Tuned::Latency),
        events: EVENTS,
    },
    Peer {
        name: "kafka",
        what: "Kafka's share group, synced, which hands out whole batches",
        system: System::Kafka(Flush::EachMessage, Tuned::Throughput),
        events: EVENTS,
    },
];

const STREAM: &str = "jobs";
/// Events published before each round and processed during it.
const EVENTS: u64 = 100_000;
/// Number of rounds measured after the warm-up.
const COUNTED: u32 = 3;

struct Peer {
    name: &'static str,
    what: &'static str,
    system: System,
    /// Events per round, enough for a few seconds of work.
    events: u64,
}

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a server misbehaves.
pub async fn measure(part: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let is_wanted = |peer: &&Peer| only.is_empty() || only.iter().any(|name| name == peer.name);
    let systems: Vec<System> = PEERS.iter().filter(is_wanted).map(|peer| peer.system).collect();
    let mut figures = Figures::begin(part, only, &NAMES, &systems, dir).await?;
    let part = figures.part;
    eprintln!("{OURS}");
    let ours = Box::pin(rate(&figures.bench(), System::Meridian(Security::Off), part.count(EVENTS))).await?;
    for name in figures.names.clone() {
        if name == OURS {
            figures.add(vec![alone(ours)]);
        }
        for peer in PEERS.iter().filter(|peer| peer.name == name) {
            eprintln!("{}", peer.system.name());
            let theirs = Box::pin(rate(&figures.bench(), peer.system, part.count(peer.events))).await?;
            figures.add(vec![beside(ours, peer, theirs)]);
        }
    }
    Ok(figures.end())
}

/// Returns the events per second at which workers receive and acknowledge a backlog.
async fn rate(bench: &Bench<'_>, system: System, events: u64) -> Result<f64, BenchError> {
    let sites = site::loopback(Place::Alone);
    let dir = bench.dir.to_path_buf();
    let cluster = Cluster::start(system, Place::Alone, &sites, bench.tools, dir).await?;
    let mut workers = Workers::join(&cluster, &sites[0], bench.tools, STREAM).await?;
    let mut warm_up = WarmUp::default();
    loop {
        bench.fill(&cluster, STREAM, events).await?;
        let took = workers.handle(events).await?;
        if warm_up.is_over(events as f64 / took.as_secs_f64()) {
            break;
        }
    }
    let mut took = Duration::ZERO;
    for _ in 0..COUNTED {
        bench.fill(&cluster, STREAM, events).await?;
        took += workers.handle(events).await?;
    }
    workers.end().await?;
    cluster.end().await?;
    Ok(f64::from(COUNTED) * events as f64 / took.as_secs_f64())
}

fn alone(ours: f64) -> Figure {
    Figure {
        what: format!(
            "events taken and acknowledged a second, by {WORKERS} workers, up to {TAKEN} at a time"
        ),
        ours: count(ours.round() as u64),
        beside: "–".to_owned(),
        value: ours,
        bound: Some(Bound::AtLeast(20_000.0)),
    }
}

fn beside(ours: f64, peer: &Peer, theirs: f64) -> Figure {
    Figure {
        what: format!("the same, beside {}", peer.what),
        ours: count(ours.round() as u64),
        beside: count(theirs.round() as u64),
        value: ours / theirs,
        bound: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_ours_or_a_peers() {
        let mut names = vec![OURS];
        names.extend(PEERS.iter().map(|peer| peer.name));
        names.dedup();
        assert_eq!(names, NAMES);
    }

    #[test]
    fn a_peer_is_judged_by_the_ratio() {
        let figure = beside(30_000.0, &PEERS[0], 10_000.0);
        assert_eq!((figure.ours.as_str(), figure.beside.as_str()), ("30,000", "10,000"));
        assert!((figure.value - 3.0).abs() < 1e-9 && figure.bound.is_none());
        assert!(alone(19_999.0).bound.is_some_and(|bound| !bound.holds(19_999.0)));
    }
}
