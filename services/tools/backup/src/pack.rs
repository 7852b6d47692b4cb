//! The pack file format: batches of one stream as regions store them, in arrival order, which preserves each lane's
//! order.
//!
//! A pack starts with `MERIDIAN PACK 1` and a newline, the length of its index as u32 LE, and the index as JSON. Each
//! batch then has its lane's position in the index as u32 LE, its HLC as u64 LE, its length as u32 LE, and a Kafka
//! RecordBatch v2.

use std::collections::{BTreeMap, HashMap};

use bytes::{Buf as _, Bytes};
use meridian_batch::BatchView;
use meridian_sdk::{Gap, StoredBatch};
use meridian_types::{Cursor, Hlc, Incarnation, Lane, Offset, Origin, Partition, RegionId, StreamId};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 16] = b"MERIDIAN PACK 1\n";
const HEAD: usize = MAGIC.len() + 4;
const BATCH_HEAD: usize = 16;
/// A pack is stored once it reaches this size. An interrupted backup loses at most two packs.
const FULL: usize = 32 * 1024 * 1024;

/// Identifies a lane within its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct LaneName {
    pub partition: Partition,
    pub region: RegionId,
    pub incarnation: Incarnation,
}

impl From<Lane> for LaneName {
    fn from(lane: Lane) -> Self {
        let Origin { region, incarnation } = lane.origin;
        Self { partition: lane.partition, region, incarnation }
    }
}

impl LaneName {
    pub fn origin(self) -> Origin {
        Origin { region: self.region, incarnation: self.incarnation }
    }

    pub fn of(self, stream: StreamId) -> Lane {
        Lane { stream, partition: self.partition, origin: self.origin() }
    }
}

/// The offset range and event count that a pack has of one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Part {
    #[serde(flatten)]
    pub lane: LaneName,
    /// The offset at which the previous packs end.
    pub from: Offset,
    /// The offset at which this pack ends. If `events` is less than the range, the other offsets were unavailable.
    pub next: Offset,
    pub events: u64,
}

/// A range of events that no reachable region had at the time of the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lack {
    #[serde(flatten)]
    pub lane: LaneName,
    pub first: Offset,
    pub next: Offset,
    /// The reason that the region reported.
    pub reason: String,
}

/// The end offset and event count of a lane in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reached {
    pub next: Offset,
    pub events: u64,
}

/// The position of each lane of a stream in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Positions(pub BTreeMap<LaneName, Reached>);

impl Positions {
    pub fn take(&mut self, parts: &[Part]) {
        for part in parts {
            let reached = self.0.entry(part.lane).or_insert(Reached { next: part.from, events: 0 });
            reached.next = part.next;
            reached.events += part.events;
        }
    }

    pub fn cursor(&self, stream: StreamId) -> Cursor {
        let mut cursor = Cursor::start(stream);
        for (lane, reached) in &self.0 {
            cursor.set(lane.origin(), lane.partition, reached.next);
        }
        cursor
    }
}

/// The index at the start of a pack, which lists its lanes and gaps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contents {
    pub stream: StreamId,
    /// The BLAKE3 hash of the previous pack, or `None` for the first pack.
    pub after: Option<String>,
    pub lanes: Vec<Part>,
    pub lacking: Vec<Lack>,
}

/// A pack that is being filled.
#[derive(Debug, Default)]
pub(crate) struct Packer {
    batches: Vec<u8>,
    parts: Vec<Part>,
    numbers: HashMap<LaneName, usize>,
    lacking: Vec<Lack>,
}

/// A finished pack that is ready to be stored.
#[derive(Debug)]
pub(crate) struct Sealed {
    pub contents: Contents,
    pub blake3: blake3::Hash,
    /// The header with the index, followed by the batches.
    pub bytes: [Bytes; 2],
}

impl Packer {
    /// Appends a batch, which must follow what `positions` and this pack have of its lane.
    pub fn add(&mut self, batch: &StoredBatch, before: &Positions) {
        let number = self.part(batch.lane.into(), batch.base, before);
        let part = &mut self.parts[number];
        part.next = batch.base.plus(u64::from(batch.events));
        part.events += u64::from(batch.events);
        // Lane counts and batch lengths are far below 2³².
        self.batches.extend_from_slice(&(number as u32).to_le_bytes());
        self.batches.extend_from_slice(&batch.hlc.0.to_le_bytes());
        self.batches.extend_from_slice(&(batch.bytes.len() as u32).to_le_bytes());
        self.batches.extend_from_slice(&batch.bytes);
    }

    /// Records a range of unavailable events.
    pub fn skip(&mut self, gap: Gap, before: &Positions) {
        let Gap { lane, first, next, reason } = gap;
        let number = self.part(lane.into(), next, before);
        self.parts[number].next = next;
        self.lacking.push(Lack { lane: lane.into(), first, next, reason });
    }

    /// Sets the start of lanes that have no position yet, so that events trimmed earlier are not reported as a gap
    /// later.
    pub fn begin_at(&mut self, cursor: &Cursor, before: &Positions) {
        for (lane, first) in cursor.lanes() {
            if first > Offset::ZERO && !before.0.contains_key(&LaneName::from(lane)) {
                self.part(lane.into(), first, before);
            }
        }
    }

    /// Advances the lanes to a cursor up to which everything was delivered. This skips trailing transaction markers and
    /// aborted events, so that they are not reported as a gap once they are trimmed.
    pub fn pass(&mut self, cursor: &Cursor, before: &Positions) {
        for (lane, next) in cursor.lanes() {
            let lane = LaneName::from(lane);
            if next > before.0.get(&lane).map_or(Offset::ZERO, |reached| reached.next) {
                let number = self.part(lane, next, before);
                let part = &mut self.parts[number];
                part.next = part.next.max(next);
            }
        }
    }

    fn part(&mut self, lane: LaneName, begins: Offset, before: &Positions) -> usize {
        *self.numbers.entry(lane).or_insert_with(|| {
            let from = before.0.get(&lane).map_or(begins, |reached| reached.next);
            self.parts.push(Part { lane, from, next: from, events: 0 });
            self.parts.len() - 1
        })
    }

    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.batches.len() >= FULL
    }

    pub fn seal(self, stream: StreamId, after: Option<String>) -> Sealed {
        let contents = Contents { stream, after, lanes: self.parts, lacking: self.lacking };
        let json = serde_json::to_vec(&contents).expect("a pack index serialises to JSON");
        let mut head = Vec::with_capacity(HEAD + json.len());
        head.extend_from_slice(MAGIC);
        head.extend_from_slice(&(json.len() as u32).to_le_bytes());
        head.extend_from_slice(&json);
        let blake3 = blake3::Hasher::new().update(&head).update(&self.batches).finalize();
        Sealed { contents, blake3, bytes: [head.into(), self.batches.into()] }
    }
}

/// A parsed pack.
#[derive(Clone, Debug)]
pub(crate) struct Pack {
    pub contents: Contents,
    batches: Bytes,
}

/// A batch in a pack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PackedBatch {
    pub lane: LaneName,
    pub hlc: Hlc,
    pub base: Offset,
    pub events: u32,
    pub bytes: Bytes,
}

impl PackedBatch {
    pub fn next(&self) -> Offset {
        self.base.plus(u64::from(self.events))
    }
}

/// Returns the byte offset at which a pack's index ends, given the pack's first bytes.
pub(crate) fn contents_end(start: &[u8]) -> Result<usize, String> {
    let rest = start.strip_prefix(MAGIC).ok_or("the file is not a pack that this release can read")?;
    let length = rest.first_chunk().ok_or("the pack is truncated")?;
    Ok(HEAD + u32::from_le_bytes(*length) as usize)
}

/// Parses a pack's index from the pack's first bytes.
pub(crate) fn contents(start: &[u8]) -> Result<Contents, String> {
    let json = start.get(HEAD..contents_end(start)?).ok_or("the pack is truncated")?;
    serde_json::from_slice(json).map_err(|error| format!("cannot read the pack's index: {error}"))
}

impl Pack {
    /// Parses a pack's index. The batches are validated only when they are iterated.
    pub fn read(bytes: &Bytes) -> Result<Self, String> {
        Ok(Self { contents: contents(bytes)?, batches: bytes.slice(contents_end(bytes)?..) })
    }

    /// Iterates over the batches in order, and ends with an error if they do not match the index.
    pub fn batches(self) -> impl Iterator<Item = Result<PackedBatch, String>> {
        let Self { contents, mut batches } = self;
        let lanes = contents.lanes.into_iter();
        let mut left: Vec<(Part, Offset)> = lanes.map(|part| (part, part.from)).collect();
        let mut is_over = false;
        std::iter::from_fn(move || {
            if is_over {
                return None;
            }
            let batch = match batches.is_empty() {
                true => {
                    let is_short = left.iter().any(|(part, _)| part.events > 0);
                    is_short.then(|| Err("the pack contains fewer events than its index lists".to_owned()))
                }
                false => Some(next_batch(&mut batches, &mut left)),
            };
            is_over = !matches!(batch, Some(Ok(_)));
            batch
        })
    }
}

/// Parses the next batch. `remaining` has each lane's outstanding event count and its next offset.
fn next_batch(batches: &mut Bytes, left: &mut [(Part, Offset)]) -> Result<PackedBatch, String> {
    if batches.len() < BATCH_HEAD {
        return Err("the pack is truncated".to_owned());
    }
    let (number, hlc, length) = (batches.get_u32_le(), batches.get_u64_le(), batches.get_u32_le() as usize);
    if batches.len() < length {
        return Err("the pack is truncated".to_owned());
    }
    let bytes = batches.split_to(length);
    let view = BatchView::new(&bytes).map_err(|error| error.to_string())?;
    let (base, events) = (view.base_offset(), u32::try_from(view.records_count()).unwrap_or(0));
    let (part, next) = left.get_mut(number as usize).ok_or("the pack contains a batch of an unknown lane")?;
    let batch = PackedBatch { lane: part.lane, hlc: Hlc(hlc), base, events, bytes };
    let rest = part.events.checked_sub(u64::from(events));
    match rest.filter(|_| base >= *next && batch.next() <= part.next) {
        Some(rest) => {
            (part.events, *next) = (rest, batch.next());
            Ok(batch)
        }
        None => {
            Err(format!("offset {base} of partition {} does not match the pack's index", part.lane.partition))
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, stamped};
    use meridian_types::LogEpoch;
    use proptest::prelude::*;

    use super::*;

    const STREAM: StreamId = StreamId(7);

    pub fn batch(partition: u32, base: u64, events: u32) -> StoredBatch {
        let mut builder = BatchBuilder::new(Codec::None);
        (0..events).for_each(|_| builder.push(&Event::default()).unwrap());
        let lane =
            Lane { stream: STREAM, partition: Partition(partition), origin: Origin::first(RegionId(1)) };
        let bytes = stamped(builder.build().unwrap(), Offset(base), LogEpoch(1));
        StoredBatch { lane, base: Offset(base), events, hlc: Hlc(base + 9), bytes }
    }

    fn whole(sealed: &Sealed) -> Bytes {
        sealed.bytes.concat().into()
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        /// Batches round-trip regardless of gaps, and each pack starts where the previous one ends.
        #[test]
        fn packs_give_back_their_batches(steps in prop::collection::vec((0u32..3, 1u32..5, 0u64..3, any::<bool>()), 1..40)) {
            let (mut ends, mut positions, mut packer) = ([0u64; 3], Positions::default(), Packer::default());
            let (mut written, mut read) = (Vec::new(), Vec::new());
            let mut store = |packer: &mut Packer, positions: &mut Positions| {
                let sealed = std::mem::take(packer).seal(STREAM, None);
                let pack = Pack::read(&whole(&sealed)).unwrap();
                assert_eq!(pack.contents, sealed.contents);
                for part in &pack.contents.lanes {
                    assert!(positions.0.get(&part.lane).is_none_or(|reached| reached.next == part.from));
                }
                positions.take(&pack.contents.lanes);
                read.extend(pack.batches().map(|batch| batch.unwrap()));
            };
            for (partition, events, gap, is_last) in steps {
                let end = &mut ends[partition as usize];
                *end += gap;
                let batch = batch(partition, *end, events);
                *end += u64::from(events);
                packer.add(&batch, &positions);
                written.push(batch);
                if is_last {
                    store(&mut packer, &mut positions);
                }
            }
            store(&mut packer, &mut positions);
            prop_assert_eq!(written.len(), read.len());
            for (written, read) in written.iter().zip(&read) {
                prop_assert_eq!((written.base, written.events, written.hlc), (read.base, read.events, read.hlc));
                prop_assert_eq!((LaneName::from(written.lane), &written.bytes), (read.lane, &read.bytes));
            }
            let events: u64 = written.iter().map(|batch| u64::from(batch.events)).sum();
            prop_assert_eq!(positions.0.values().map(|reached| reached.events).sum::<u64>(), events);
        }
    }

    #[test]
    fn what_is_cut_short_is_no_pack() {
        let mut packer = Packer::default();
        packer.add(&batch(0, 0, 2), &Positions::default());
        packer.add(&batch(1, 5, 3), &Positions::default());
        let bytes = whole(&packer.seal(STREAM, None));
        for length in 0..bytes.len() {
            let read = Pack::read(&bytes.slice(..length));
            let is_whole = read.is_ok_and(|pack| pack.batches().all(|batch| batch.is_ok()));
            assert!(!is_whole, "{length} of {} bytes", bytes.len());
        }
    }

    #[test]
    fn what_nobody_had_lies_between_two_packs_and_is_named() {
        let lane = batch(0, 0, 1).lane;
        let gap = |first, next| Gap { lane, first: Offset(first), next: Offset(next), reason: "gone".into() };
        let mut packer = Packer::default();
        packer.skip(gap(0, 100), &Positions::default());
        packer.add(&batch(0, 100, 2), &Positions::default());
        let contents = packer.seal(STREAM, None).contents;
        assert_eq!((contents.lanes[0].from, contents.lanes[0].next), (Offset(100), Offset(102)));
        let mut positions = Positions::default();
        positions.take(&contents.lanes);
        let mut packer = Packer::default();
        packer.skip(gap(102, 110), &positions);
        let contents = packer.seal(STREAM, None).contents;
        let part = contents.lanes[0];
        assert_eq!((part.from, part.next, part.events), (Offset(102), Offset(110), 0));
        let lack = &contents.lacking[0];
        assert_eq!((lack.lane, lack.first, lack.next), (lane.into(), Offset(102), Offset(110)));
    }
}
