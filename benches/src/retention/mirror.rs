//! Runs the `mirror-batched` row with both regions writing to recycled files, in alternation with JetStream at the same
//! retention.
//!
//! A node reuses recycled files only while it keeps filling files, and deletes them seconds after that stops. So a
//! period at full speed is followed by a slow load until enough recycled files are waiting, and the measured load then
//! writes to those.

use std::path::Path;
use std::time::{Duration, Instant};

use super::{Figure, Part, REUSED};
use crate::cluster::Cluster;
use crate::error::{BenchError, io};
use crate::files;
use crate::measure::Bench;
use crate::plan::{Case, Measure, Place, Publish, Row, Security, Spans, System, VALUE_BYTES, Work};
use crate::results::median;
use crate::rows;
use crate::site;
use crate::text::{count, mib};

const ROW: &str = "mirror-batched";
const STREAM: &str = "turned-over";
const OURS: System = System::Meridian(Security::Off);
/// Bytes of the stream that each region retains.
const KEPT: u64 = 512 << 20;
/// The default of `storage.file_bytes`.
const FILE_BYTES: f64 = (64 << 20) as f64;
/// Long enough for every system to discard as much as it ingests. A node recycles at most as many files as it recently
/// filled, so a shorter period may leave too few.
const AT_FULL_SPEED: Duration = Duration::from_secs(32);
/// Events per second that fill a file every three seconds. Recycled files are deleted after five seconds without a
/// filled file.
const SLOW: u64 = 20_000;
/// Files are usually recycled within 30 seconds, but a busy node checks only once a minute.
const WITHIN: Duration = Duration::from_secs(90);
const TRIES: usize = 3;

/// The result of one case in one turn.
struct Turn {
    /// Events per second.
    rate: f64,
    /// Number of files that both regions started writing during the load.
    begun: u64,
    /// Number of started files that were recycled ones.
    reused: u64,
}

/// File counts of a node's volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Files {
    /// Sequence number of the active file, which rises by one per file.
    last: u64,
    /// Files that are recycled but not yet reused.
    waiting: u64,
    /// Files reused since the node started.
    reused: u64,
}

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    // Use the same timings as `make bench`.
    let bench = &Bench { spans: Spans::SHORT, ..*bench };
    let row = row()?;
    let (mut disks, mut turns) = (Vec::new(), Vec::new());
    for turn in 1..=part.count(bench.spans.turns as u64) {
        disks.push(files::append(bench.dir, 1 << 20, bench.spans.limit).await?.bytes);
        for case in &row.cases {
            let one = Box::pin(measure_case(bench, case)).await?;
            eprintln!("  {turn} {}: {} events/s", case.name, count(one.rate.round() as u64));
            turns.push((case.name.as_str(), one));
        }
    }
    let of = |name: &str| {
        let rates = turns.iter().filter(|(case, _)| *case == name).map(|(_, turn)| turn.rate);
        median(rates.collect()).unwrap_or_default()
    };
    let begun: u64 = turns.iter().map(|(_, turn)| turn.begun).sum();
    let reused: u64 = turns.iter().map(|(_, turn)| turn.reused).sum();
    let mut figures = Vec::new();
    for figure in &row.figures {
        let theirs = figure.theirs.unwrap_or_default();
        let (ours, beside) = (of(figure.ours), of(theirs));
        figures.push(Figure {
            what: format!("{ROW}, events a second, {reused} of {begun} files used again; beside {theirs}"),
            ours: count(ours.round() as u64),
            beside: count(beside.round() as u64),
            value: ours / beside,
            bound: Some(figure.bound),
        });
    }
    let stored = 2.0 * of(OURS.name()) * VALUE_BYTES as f64;
    let disk = median(disks).unwrap_or_default();
    figures.push(Figure {
        what: "what both regions stored of that a second, beside what the disk writes and syncs".to_owned(),
        ours: format!("{} MiB", mib(stored)),
        beside: format!("{} MiB", mib(disk)),
        value: stored / disk,
        bound: None,
    });
    Ok(figures)
}

/// Returns the row, reduced to the event rates of Meridian and JetStream.
fn row() -> Result<Row, BenchError> {
    let row = rows::all().into_iter().find(|row| row.name == ROW);
    let mut row = row.ok_or_else(|| BenchError::wrong(format!("there is no row {ROW}")))?;
    row.retain(|case| case.system == OURS || matches!(case.system, System::JetStream(_)));
    row.figures.retain(|figure| figure.measure == Measure::Rate);
    Ok(row)
}

async fn measure_case(bench: &Bench<'_>, case: &Case) -> Result<Turn, BenchError> {
    let Work::Publish(load) = case.work else {
        return Err(BenchError::wrong(format!("{} of {ROW} publishes nothing", case.name)));
    };
    let mut cluster = bench.start(case, &site::loopback(case.place)).await?;
    cluster.keep(KEPT)?;
    cluster.create(STREAM).await?;
    cluster.mirror(STREAM).await?;
    let had = turn_over(bench, &cluster, case.place, load).await?;
    let before = volumes(&cluster).await?;
    let outcome = bench.publish(&cluster, case.place, load, (STREAM, had)).await?;
    let after = volumes(&cluster).await?;
    cluster.verify(STREAM, had + outcome.events).await?;
    cluster.end().await?;
    let mut turn = Turn { rate: outcome.sustained(), begun: 0, reused: 0 };
    for (before, after) in before.iter().zip(&after) {
        let reused = after.reused.saturating_sub(before.reused);
        if reused == 0 {
            return Err(BenchError::wrong("a region wrote to no file that had been emptied before"));
        }
        turn.begun += after.last - before.last;
        turn.reused += reused;
    }
    Ok(turn)
}

/// Publishes until the system is warm, retention is in a steady state and each Meridian region has enough recycled
/// files. Returns the stream's total event count.
async fn turn_over(
    bench: &Bench<'_>,
    cluster: &Cluster,
    place: Place,
    load: Publish,
) -> Result<u64, BenchError> {
    let (mut had, mut found) = (0, Vec::new());
    for _ in 0..TRIES {
        let begun = Instant::now();
        let (warm, rate) = bench.until_warm(cluster, place, load, (STREAM, had)).await?;
        had = warm;
        while begun.elapsed() < AT_FULL_SPEED {
            had += bench.send_some(cluster, place, load, (STREAM, had)).await?;
        }
        if !matches!(cluster, Cluster::Meridian(_)) {
            bench.settle(cluster).await?;
            return Ok(had);
        }
        // Enough files for the whole load plus one second.
        let seconds = (bench.spans.warm + bench.spans.counted).as_secs_f64() + 1.0;
        let needed = (rate * VALUE_BYTES as f64 * seconds / FILE_BYTES).ceil() as u64;
        let (slowly, begun) = (Publish { pace: Some(SLOW), ..load }, Instant::now());
        while begun.elapsed() < WITHIN {
            had += bench.send_some(cluster, place, slowly, (STREAM, had)).await?;
            found = volumes(cluster).await?;
            if found.iter().all(|files| files.waiting >= needed) {
                return Ok(had);
            }
        }
    }
    Err(BenchError::wrong(format!("too few files wait to be used again: {found:?}")))
}

/// Returns the file counts of each Meridian node, or nothing for other systems.
async fn volumes(cluster: &Cluster) -> Result<Vec<Files>, BenchError> {
    let Cluster::Meridian(world) = cluster else { return Ok(Vec::new()) };
    let mut volumes = Vec::new();
    for node in world.all() {
        let emptied = node.metric(REUSED).await? as u64;
        volumes.push(Files::of(&node.data().join("volume"), emptied)?);
    }
    Ok(volumes)
}

impl Files {
    /// `recycled` is the total number of recycled files, both reused and waiting.
    fn of(folder: &Path, emptied: u64) -> Result<Self, BenchError> {
        let (mut last, mut waiting) = (0_u64, 0);
        for entry in std::fs::read_dir(folder).map_err(io("read the volume's folder"))? {
            let name = entry.map_err(io("read the volume's folder"))?.file_name();
            let name = name.to_string_lossy();
            let number = name.strip_prefix("volume-").and_then(|name| name.strip_suffix(".rounds"));
            last = last.max(number.and_then(|number| u64::from_str_radix(number, 16).ok()).unwrap_or(0));
            waiting += u64::from(name.ends_with("-used"));
        }
        Ok(Self { last, waiting, reused: emptied.saturating_sub(waiting) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Bound;

    #[test]
    fn it_is_the_row_with_its_targets_beside_jetstream_alone() {
        let row = row().unwrap();
        let theirs: Vec<_> = row.figures.iter().map(|figure| (figure.theirs, figure.bound)).collect();
        let six = |name| (Some(name), Bound::AtLeast(6.0));
        assert_eq!(theirs, ["jetstream-lazy", "jetstream-lazy-batched"].map(six));
        assert_eq!((row.cases.len(), row.cases[0].system), (3, OURS));
    }

    #[test]
    fn a_volume_tells_which_of_its_files_are_used_again() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["volume-000000000000000f.rounds", "volume-0000000000000010.rounds", "volume.meta"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        for name in ["stock-0000000007", "stock-0000000008-used", "stock-0000000009.part"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let files = Files::of(dir.path(), 5).unwrap();
        assert_eq!(files, Files { last: 16, waiting: 1, reused: 4 });
    }
}
