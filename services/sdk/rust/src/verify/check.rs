//! Compares a stream's data across regions. All I/O goes through the `Copies` trait.

use std::collections::{BTreeMap, HashMap};

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use meridian_types::{Lane, Offset, Origin, Partition};
use parking_lot::Mutex;

use super::report::{CopyReport, CopyStatus, LaneReport, RegionReport, RegionStatus, Report};
use super::{Copies, ReadError};
use crate::digests::LANES_AT_ONCE;
use crate::{Digested, LaneExtent, LaneRange, RangeDigest};

/// The progress of a verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The number of events read so far, summed over all regions.
    pub events: u64,
    /// The total number of events to read.
    pub of: u64,
    /// The number of bytes read so far, summed over all regions.
    pub bytes: u64,
}

/// How often a lane is reread because retention trimmed it, before it counts as damaged.
const TRIMS: usize = 3;

/// A lane and its offset range in each region. An entry is `None` if the region could not be queried.
#[derive(Clone)]
struct Found {
    lane: Lane,
    origin: String,
    extents: Vec<Option<Extent>>,
}

#[derive(Clone, Copy)]
struct Extent {
    start: Offset,
    end: Offset,
}

impl Found {
    fn held(&self) -> impl Iterator<Item = &Extent> {
        self.extents.iter().flatten()
    }

    /// Returns the range that all queried regions store.
    fn common(&self) -> LaneRange {
        let start = self.held().map(|extent| extent.start).max().unwrap_or_default();
        // If the ranges do not overlap, the common range is empty.
        let end = self.held().map(|extent| extent.end).min().unwrap_or_default().max(start);
        LaneRange { lane: self.lane, start, end }
    }

    /// Returns the part before the common range, limited to the regions that still store some of it. `None` unless at
    /// least two do.
    fn earlier(&self) -> Option<Self> {
        let until = self.common().start;
        let clipped = |extent: &Option<Extent>| {
            let extent = extent.map(|Extent { start, end }| Extent { start, end: end.min(until) });
            extent.filter(|extent| extent.start < extent.end)
        };
        let earlier = Self { extents: self.extents.iter().map(clipped).collect(), ..self.clone() };
        (earlier.held().count() > 1).then_some(earlier)
    }

    /// Returns the highest end offset that any region reported.
    fn longest(&self) -> Offset {
        self.held().map(|extent| extent.end).max().unwrap_or_default()
    }
}

/// The result of reading a range in one region.
enum Reading {
    Digest([u8; 32]),
    Damaged { at: Option<Offset>, damage: String, digest: Option<[u8; 32]> },
    Failed(ReadError),
    NotAsked,
}

/// Verifies that all regions store identical data for a stream. Lists the lanes in each region, and compares each range
/// among the regions that store it.
pub async fn verify<C: Copies>(stream: &str, copies: &[C]) -> Report {
    verify_telling(stream, copies, &|_| {}).await
}

/// Like [`verify()`], but calls `on_progress` whenever a region reports progress.
#[doc(alias = "verify_with_progress")]
pub async fn verify_telling<C: Copies>(
    stream: &str,
    copies: &[C],
    told: &(dyn Fn(Progress) + Sync),
) -> Report {
    let answers = join_all(copies.iter().map(Copies::lanes)).await;
    let regions: Vec<RegionReport> = copies
        .iter()
        .zip(&answers)
        .map(|(copy, answer)| RegionReport {
            region: copy.region().to_owned(),
            status: match answer {
                Ok(_) => RegionStatus::Answered,
                Err(ReadError::Unreachable(error)) => RegionStatus::Unreachable { error: error.clone() },
                Err(error) => RegionStatus::Refused { error: error.to_string() },
            },
        })
        .collect();
    let mut found = gather(&answers);
    ask_those_behind(copies, &mut found).await;
    let earlier = found.iter().flat_map(|lane| std::iter::successors(lane.earlier(), Found::earlier));
    let earlier: Vec<Found> = earlier.collect();
    found.extend(earlier);
    let mut read = read_all(copies, &found, told).await;
    for _ in 0..TRIMS {
        if !begin_later(copies, &mut found, &mut read).await {
            break;
        }
    }
    let regions: Vec<RegionReport> =
        regions.into_iter().enumerate().map(|(at, region)| silent_since(region, at, &read)).collect();
    let names: Vec<Lane> = found.iter().map(|found| found.lane).collect();
    let checked: Vec<(LaneReport, u64)> = stream::iter(found.into_iter().zip(read))
        .map(|(found, readings)| check_lane(stream, copies, &regions, found, readings))
        .buffered(LANES_AT_ONCE)
        .collect()
        .await;
    let events = checked.iter().map(|(_, events)| events).sum();
    let mut lanes: BTreeMap<(Partition, Origin), LaneReport> = BTreeMap::new();
    for (lane, (part, _)) in names.into_iter().zip(checked) {
        let key = (lane.partition, lane.origin);
        lanes.entry(key).and_modify(|whole| add_faults(whole, &part)).or_insert(part);
    }
    let lanes: Vec<LaneReport> = lanes.into_values().collect();
    let all_answered = regions.iter().all(|region| region.status == RegionStatus::Answered);
    let agree = all_answered && lanes.iter().all(|lane| lane.agree);
    Report { agree, events, stream: stream.to_owned(), regions, lanes }
}

/// Merges the failures found in an earlier range of a lane into the lane's report.
fn add_faults(whole: &mut LaneReport, earlier: &LaneReport) {
    let is_sound = |status: &CopyStatus| matches!(status, CopyStatus::Ok | CopyStatus::Behind { .. });
    for (copy, part) in whole.copies.iter_mut().zip(&earlier.copies) {
        if part.start.is_some() && !is_sound(&part.status) && is_sound(&copy.status) {
            copy.status = part.status.clone();
            whole.agree = false;
        }
    }
}

/// Collects every lane that any region stores. A region that responded without listing a lane has an empty range for
/// it.
fn gather(answers: &[Result<Vec<LaneExtent>, ReadError>]) -> Vec<Found> {
    let nothing = Extent { start: Offset::ZERO, end: Offset::ZERO };
    let unnamed: Vec<Option<Extent>> = answers.iter().map(|a| a.as_ref().ok().map(|_| nothing)).collect();
    let mut lanes: BTreeMap<(Partition, Origin), Found> = BTreeMap::new();
    for (region, extents) in answers.iter().enumerate() {
        for extent in extents.as_ref().map_or(&[][..], Vec::as_slice) {
            let found = lanes.entry((extent.lane.partition, extent.lane.origin)).or_insert_with(|| Found {
                lane: extent.lane,
                origin: extent.origin.clone(),
                extents: unnamed.clone(),
            });
            found.extents[region] = Some(Extent { start: extent.start, end: extent.end });
        }
    }
    lanes.into_values().collect()
}

/// Queries the regions that appear to be behind once more. Regions respond at different times while events arrive, so
/// even the origin may seem to lack some. The comparison stops at the highest end offset of the first query.
async fn ask_those_behind<C: Copies>(copies: &[C], found: &mut [Found]) {
    let is_behind = |region: usize| {
        found.iter().any(|found| found.extents[region].is_some_and(|extent| extent.end < found.longest()))
    };
    let asked = (0..copies.len()).filter(|region| is_behind(*region));
    let answers = join_all(asked.map(async |region| (region, copies[region].lanes().await))).await;
    for (region, answer) in answers {
        for held in answer.unwrap_or_default() {
            let Some(lane) = found.iter_mut().find(|found| found.lane == held.lane) else { continue };
            let longest = lane.longest();
            if let Some(extent) = &mut lane.extents[region] {
                extent.end = extent.end.max(held.end.min(longest));
            }
        }
    }
}

/// Rereads lanes that retention trimmed during the read, which looks like damage, from their new start. Returns whether
/// there were any.
async fn begin_later<C: Copies>(copies: &[C], found: &mut [Found], read: &mut [Vec<Reading>]) -> bool {
    let is_short =
        |readings: &Vec<Reading>| readings.iter().any(|copy| matches!(copy, Reading::Damaged { .. }));
    if !read.iter().any(is_short) {
        return false;
    }
    let before: Vec<Offset> = found.iter().map(|lane| lane.common().start).collect();
    for (region, answer) in join_all(copies.iter().map(Copies::lanes)).await.into_iter().enumerate() {
        for held in answer.unwrap_or_default() {
            let parts = found.iter_mut().filter(|found| found.lane == held.lane);
            for extent in parts.filter_map(|part| part.extents[region].as_mut()) {
                extent.start = extent.start.max(held.start.min(extent.end));
            }
        }
    }
    let later: Vec<usize> = (0..found.len())
        .filter(|lane| is_short(&read[*lane]) && found[*lane].common().start > before[*lane])
        .collect();
    let lanes: Vec<Found> = later.iter().map(|lane| found[*lane].clone()).collect();
    for (lane, readings) in later.iter().zip(read_all(copies, &lanes, &|_| {}).await) {
        read[*lane] = readings;
    }
    !later.is_empty()
}

/// Reads the common range of every lane in all regions concurrently. The results are indexed by lane, then region.
async fn read_all<C: Copies>(
    copies: &[C],
    found: &[Found],
    told: &(dyn Fn(Progress) + Sync),
) -> Vec<Vec<Reading>> {
    // Skip regions that could not be queried.
    let wanted = |region: usize| found.iter().filter(move |found| found.extents[region].is_some());
    let ranges: Vec<Vec<LaneRange>> =
        (0..copies.len()).map(|region| wanted(region).map(Found::common).collect()).collect();
    let of: u64 = ranges.iter().flatten().map(|range| range.end.0 - range.start.0).sum();
    let read = Mutex::new(vec![Digested::default(); copies.len()]);
    let tell = |region: usize, digested: Digested| {
        let mut read = read.lock();
        read[region] = digested;
        let (events, bytes) = read.iter().fold((0, 0), |sum, read| (sum.0 + read.events, sum.1 + read.bytes));
        drop(read);
        told(Progress { events, of, bytes });
    };
    let digests = join_all(copies.iter().zip(&ranges).enumerate().map(|(region, (copy, ranges))| {
        let tell = &tell;
        async move {
            let told = move |digested| tell(region, digested);
            let digests = if ranges.is_empty() { Vec::new() } else { copy.digests(ranges, &told).await };
            ranges.iter().zip(digests).map(|(range, digest)| reading(range, digest)).collect::<Vec<_>>()
        }
    }))
    .await;
    let mut digests: Vec<_> = digests.into_iter().map(Vec::into_iter).collect();
    let mut reading_of = |found: &Found, region: usize| {
        found.extents[region].and_then(|_| digests[region].next()).unwrap_or(Reading::NotAsked)
    };
    found.iter().map(|found| (0..copies.len()).map(|region| reading_of(found, region)).collect()).collect()
}

async fn check_lane<C: Copies>(
    stream: &str,
    copies: &[C],
    regions: &[RegionReport],
    found: Found,
    readings: Vec<Reading>,
) -> (LaneReport, u64) {
    let LaneRange { start, end, .. } = found.common();
    let longest = found.longest();
    let reference = reference(copies, &readings, &found.origin);
    let mut reports = Vec::with_capacity(copies.len());
    for (index, reading) in readings.iter().enumerate() {
        let extent = found.extents[index];
        let lacks = extent.map_or(0, |extent| longest.0 - extent.end.0);
        let (digest, status) = match reading {
            Reading::Digest(digest) => {
                let status = match reference {
                    Some((other, wanted)) if wanted != *digest => CopyStatus::Differs {
                        differs_at: first_difference(&copies[index], &copies[other], found.lane, start, end)
                            .await
                            .0,
                        from: copies[other].region().to_owned(),
                    },
                    _ if lacks > 0 => CopyStatus::Behind { behind_by: lacks },
                    _ => CopyStatus::Ok,
                };
                (Some(*digest), status)
            }
            Reading::Damaged { at, damage, digest } => {
                let damaged_at = at.map(|at| at.0);
                (*digest, CopyStatus::Damaged { damaged_at, damage: damage.clone() })
            }
            Reading::Failed(ReadError::Unreachable(_)) => (None, CopyStatus::Unreachable),
            Reading::Failed(error) => (None, CopyStatus::Refused { error: error.to_string() }),
            Reading::NotAsked => (None, not_asked(&regions[index].status)),
        };
        reports.push(CopyReport {
            region: copies[index].region().to_owned(),
            start: extent.map(|extent| extent.start.0),
            end: extent.map(|extent| extent.end.0),
            digest: digest.map(hex),
            status,
        });
    }
    let agree = reports.iter().all(|copy| copy.status == CopyStatus::Ok);
    let report = LaneReport {
        stream: stream.to_owned(),
        partition: found.lane.partition.0,
        origin: found.origin,
        incarnation: found.lane.origin.incarnation.0,
        agree,
        copies: reports,
    };
    (report, end.0 - start.0)
}

/// Marks a region as unreachable if it listed its lanes but was unreachable when they were read.
fn silent_since(region: RegionReport, at: usize, read: &[Vec<Reading>]) -> RegionReport {
    let why = read.iter().find_map(|lane| match &lane[at] {
        Reading::Failed(ReadError::Unreachable(error)) => Some(error.clone()),
        _ => None,
    });
    let status = match why {
        Some(error) if region.status == RegionStatus::Answered => RegionStatus::Unreachable { error },
        _ => region.status,
    };
    RegionReport { region: region.region, status }
}

fn not_asked(region: &RegionStatus) -> CopyStatus {
    match region {
        RegionStatus::Refused { error } => CopyStatus::Refused { error: error.clone() },
        RegionStatus::Unreachable { .. } | RegionStatus::Answered => CopyStatus::Unreachable,
    }
}

fn reading(range: &LaneRange, digest: Result<RangeDigest, ReadError>) -> Reading {
    let LaneRange { start, end, .. } = *range;
    match digest {
        Ok(digest) => match digest.damaged {
            Some((at, damage)) => Reading::Damaged { at: Some(at), damage, digest: Some(digest.blake3) },
            // A region must have an event at every offset that it reported. It may return more if its last frame
            // extends past the end of the shortest mirror. The framing then differs, which counts as a difference and
            // not as damage.
            None if digest.events < end.0 - start.0 => Reading::Damaged {
                at: None,
                damage: format!(
                    "received {} events for offsets {start} to {end}, but expected {}",
                    digest.events,
                    end.0 - start.0
                ),
                digest: Some(digest.blake3),
            },
            None => Reading::Digest(digest.blake3),
        },
        Err(ReadError::Damaged(damage)) => Reading::Damaged { at: None, damage, digest: None },
        Err(error) => Reading::Failed(error),
    }
}

/// Selects the reference digest: the origin's if it is intact, otherwise the most common one.
fn reference<C: Copies>(copies: &[C], readings: &[Reading], origin: &str) -> Option<(usize, [u8; 32])> {
    let digests = || {
        readings.iter().enumerate().filter_map(|(index, reading)| match reading {
            Reading::Digest(digest) => Some((index, *digest)),
            _ => None,
        })
    };
    if let Some(own) = digests().find(|(index, _)| copies[*index].region() == origin) {
        return Some(own);
    }
    let mut alike: HashMap<[u8; 32], usize> = HashMap::new();
    digests().for_each(|(_, digest)| *alike.entry(digest).or_default() += 1);
    let most = alike.values().copied().max()?;
    digests().find(|(_, digest)| alike[digest] == most)
}

/// Bisects `[start, end)` for the first offset of the first frame in which two regions differ. Each region reads the
/// range about twice. If a region stops responding, returns the start of the remaining range.
async fn first_difference<C: Copies>(a: &C, b: &C, lane: Lane, start: Offset, end: Offset) -> Offset {
    let (mut low, mut high) = (start.0, end.0);
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        let (left, right) = futures::join!(
            a.digest(lane, Offset(low), Offset(middle)),
            b.digest(lane, Offset(low), Offset(middle))
        );
        match (left, right) {
            (Ok(left), Ok(right)) if left.blake3 == right.blake3 => low = middle,
            (Ok(_), Ok(_)) => high = middle,
            _ => break,
        }
    }
    Offset(low)
}

fn hex(digest: [u8; 32]) -> String {
    use std::fmt::Write as _;
    digest.iter().fold(String::with_capacity(64), |mut text, byte| {
        // Writing to a string does not fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}
