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
use crate::figures::{Figure, FigureSet};
use crate::measure::Bench;
use crate::plan::{Bound, Flush, Security, Sync, System, Topology, Tuning};
use crate::round::{MAX_BATCH_EVENTS, WORKERS};
use crate::site;
use crate::text::count;
use crate::warm::WarmUp;

const MERIDIAN: &str = "meridian";
const NAMES: [&str; 3] = [MERIDIAN, "jetstream", "kafka"];
/// The equivalent features of JetStream and Kafka, each with matching guarantees and in its fastest configuration.
static PEERS: [Peer; 4] = [
    Peer {
        name: "jetstream",
        label: "JetStream's work queue, synced",
        system: System::JetStream(Sync::Always),
        events: 10_000,
    },
    Peer {
        name: "jetstream",
        label: "JetStream's work queue",
        system: System::JetStream(Sync::Lazy),
        events: 50_000,
    },
    Peer {
        name: "kafka",
        label: "Kafka's share group, synced",
        system: System::Kafka(Flush::EachMessage, Tuning::Latency),
        events: EVENTS_PER_ROUND,
    },
    Peer {
        name: "kafka",
        label: "Kafka's share group, synced, which hands out whole batches",
        system: System::Kafka(Flush::EachMessage, Tuning::Throughput),
        events: EVENTS_PER_ROUND,
    },
];

const STREAM: &str = "jobs";
/// Number of events in the backlog that the workers drain in one benchmark round.
const EVENTS_PER_ROUND: u64 = 100_000;
/// Number of rounds measured after the warm-up.
const MEASURED_ROUNDS: u32 = 3;

struct Peer {
    name: &'static str,
    label: &'static str,
    system: System,
    /// Events per round, enough for a few seconds of work.
    events: u64,
}

/// Runs the benchmarks named in `only` (all if empty) in a new directory and returns a Markdown table.
///
/// # Errors
/// Fails if a name is unknown or a server misbehaves.
pub async fn measure(scale: f64, only: &[String], dir: PathBuf) -> Result<String, BenchError> {
    let is_selected = |peer: &&Peer| only.is_empty() || only.iter().any(|name| name == peer.name);
    let systems: Vec<System> = PEERS.iter().filter(is_selected).map(|peer| peer.system).collect();
    let mut figures = FigureSet::new(scale, only, &NAMES, &systems, dir).await?;
    let scale = figures.scale;
    eprintln!("{MERIDIAN}");
    let ours = Box::pin(measure_rate(
        &figures.bench(),
        System::Meridian(Security::Off),
        scale.count(EVENTS_PER_ROUND),
    ))
    .await?;
    for name in figures.names.clone() {
        if name == MERIDIAN {
            figures.add(vec![absolute_figure(ours)]);
        }
        for peer in PEERS.iter().filter(|peer| peer.name == name) {
            eprintln!("{}", peer.system.name());
            let theirs =
                Box::pin(measure_rate(&figures.bench(), peer.system, scale.count(peer.events))).await?;
            figures.add(vec![comparison_figure(ours, peer, theirs)]);
        }
    }
    Ok(figures.finish())
}

/// Returns the events per second at which workers receive and acknowledge a backlog.
async fn measure_rate(bench: &Bench<'_>, system: System, events: u64) -> Result<f64, BenchError> {
    let sites = site::loopback(Topology::SingleNode);
    let dir = bench.dir.to_path_buf();
    let cluster = Cluster::start(system, Topology::SingleNode, &sites, bench.tools, dir).await?;
    let mut workers = Workers::join(&cluster, &sites[0], bench.tools, STREAM).await?;
    let mut warm_up = WarmUp::default();
    loop {
        bench.fill(&cluster, STREAM, events).await?;
        let elapsed = workers.run_round(events).await?;
        if warm_up.is_over(events as f64 / elapsed.as_secs_f64()) {
            break;
        }
    }
    let mut elapsed = Duration::ZERO;
    for _ in 0..MEASURED_ROUNDS {
        bench.fill(&cluster, STREAM, events).await?;
        elapsed += workers.run_round(events).await?;
    }
    workers.shutdown().await?;
    cluster.shutdown().await?;
    Ok(f64::from(MEASURED_ROUNDS) * events as f64 / elapsed.as_secs_f64())
}

fn absolute_figure(ours: f64) -> Figure {
    Figure {
        label: format!(
            "events taken and acknowledged a second, by {WORKERS} workers, up to {MAX_BATCH_EVENTS} at a time"
        ),
        ours: count(ours.round() as u64),
        baseline: "–".to_owned(),
        value: ours,
        bound: Some(Bound::AtLeast(20_000.0)),
    }
}

fn comparison_figure(ours: f64, peer: &Peer, theirs: f64) -> Figure {
    Figure {
        label: format!("the same, beside {}", peer.label),
        ours: count(ours.round() as u64),
        baseline: count(theirs.round() as u64),
        value: ours / theirs,
        bound: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cover_meridian_and_all_peers() {
        let mut names = vec![MERIDIAN];
        names.extend(PEERS.iter().map(|peer| peer.name));
        names.dedup();
        assert_eq!(names, NAMES);
    }

    #[test]
    fn compares_with_peer_by_ratio() {
        let figure = comparison_figure(30_000.0, &PEERS[0], 10_000.0);
        assert_eq!((figure.ours.as_str(), figure.baseline.as_str()), ("30,000", "10,000"));
        assert!((figure.value - 3.0).abs() < 1e-9 && figure.bound.is_none());
        assert!(absolute_figure(19_999.0).bound.is_some_and(|bound| !bound.is_met(19_999.0)));
    }
}
