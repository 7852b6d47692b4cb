//! Reading what is applied: frames of a shard for mirrors, frames of a lane for consumers.
//!
//! The calls block on the disk: async callers go through `spawn_blocking`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use meridian_storage::index::{
    Fates, Index, IndexError, LaneChanges, LaneState, Located, OpenTransaction, ProducerState,
};
use meridian_storage::{
    Chain, Frame, FrameHeader, KeptRow, Place, ReadError as VolumeReadError, VolumeReader,
};
use meridian_types::{Lane, LogEpoch, Offset, ProducerId, Seq, ShardId, StreamId, Timestamp};
use parking_lot::{FairMutex, RwLock};

use crate::digest_pace::DigestPace;
use crate::tail::Unapplied;
use crate::{Held, LogPoint, Quarantine, Tail};

/// Frames looked up in the index in one go.
const ROWS: usize = 1024;
/// As many are looked up first: a read of large frames needs no more.
const ROWS_FIRST: usize = 32;
/// What a shard's frames must make up of what lies around them, for that to be read along: this part.
const WINDOW_PART: u64 = 32;

/// Why something stored cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The volume's bytes are damaged, elsewhere, or out of reach.
    #[error(transparent)]
    Volume(#[from] VolumeReadError),
    /// The index cannot be read.
    #[error(transparent)]
    Index(#[from] IndexError),
}

impl ReadError {
    /// Whether it tells nothing about what is stored: see [`VolumeReadError::is_passing`].
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::Volume(error) if error.is_passing())
    }
}

/// Reads what this node holds.
#[derive(Clone)]
pub struct Reader {
    index: Arc<Index>,
    volume: VolumeReader,
    tails: Arc<RwLock<HashMap<ShardId, Arc<Tail>>>>,
    quarantine: Arc<Quarantine>,
    held: Arc<Held>,
    digest_pace: Arc<FairMutex<DigestPace>>,
}

/// A run of a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneFrames {
    /// In order.
    pub frames: Vec<Frame>,
    /// Where the lane ended when it was read, or before: whoever is not there yet reads on.
    pub end: Offset,
}

/// A part of a volume file. Shards that are read in turn go from one to the next together, so that each is read once.
struct Window {
    file: u64,
    number: u64,
    span_bytes: u64,
}

impl Window {
    fn holds(&self, place: Place) -> bool {
        place.file == self.file && place.at / self.span_bytes == self.number
    }
}

/// The window of the first of a shard's frames, if enough of them lie in it.
fn window(places: &[(ShardId, Seq, Place)], span_bytes: u64) -> Option<Window> {
    let (_, _, first) = places.first()?;
    let window = Window { file: first.file, number: first.at / span_bytes, span_bytes };
    let inside = places.iter().map(|(_, _, place)| *place).take_while(|place| window.holds(*place));
    let (bytes, end) = inside.fold((0, 0), |(bytes, _), place| {
        let len = u64::from(place.len);
        (bytes + len, place.at + len)
    });
    let all = end.saturating_sub(first.at);
    // One frame alone, or a few small ones, are read as they are.
    (bytes > u64::from(first.len) && bytes * WINDOW_PART >= all).then_some(window)
}

impl Reader {
    /// Reads an index and the volume that it points into.
    pub fn new(index: Arc<Index>, volume: VolumeReader) -> Self {
        let (tails, quarantine, held, digest_pace) = Default::default();
        Self { index, volume, tails, quarantine, held, digest_pace }
    }

    /// What is damaged here of what is applied. Whatever a read finds to be, is added to it.
    pub fn quarantine(&self) -> &Arc<Quarantine> {
        &self.quarantine
    }

    /// What is past its retention here, and kept for others.
    pub fn held(&self) -> &Held {
        &self.held
    }

    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    pub(crate) fn volume(&self) -> &VolumeReader {
        &self.volume
    }

    pub(crate) fn digest_pace(&self) -> &FairMutex<DigestPace> {
        &self.digest_pace
    }

    pub(crate) fn add_tail(&self, shard: ShardId, tail: Arc<Tail>) {
        self.tails.write().insert(shard, tail);
    }

    fn tail(&self, shard: ShardId) -> Option<Arc<Tail>> {
        self.tails.read().get(&shard).cloned()
    }

    /// What is before a lane's beginning is not served from memory any more.
    pub(crate) fn forget_before(&self, state: &LaneState, lane: Lane) {
        if let Some(tail) = self.tail(state.shard) {
            tail.trim(lane, state.start);
        }
    }

    /// The rows that a shard's log keeps whose keys begin with `prefix`: see [`Index::kept`].
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn kept(
        &self,
        shard: ShardId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeptRow>, ReadError> {
        Ok(self.index.kept(shard, prefix, after, limit)?)
    }

    /// The applied frames of a shard from `from` on, from memory alone; none: go to the disk.
    pub fn cached(&self, shard: ShardId, from: Seq, max_bytes: usize) -> Option<Vec<Frame>> {
        self.tail(shard)?.from(from, max_bytes)
    }

    /// The applied frames of a shard from `from` on, contiguous, up to `max_bytes` but at least one where there is one.
    ///
    /// # Errors
    /// [`ReadError`] if the first frame cannot be read.
    pub fn frames(&self, shard: ShardId, from: Seq, max_bytes: usize) -> Result<Vec<Frame>, ReadError> {
        if let Some(frames) = self.cached(shard, from, max_bytes) {
            return Ok(frames);
        }
        let mut next = from;
        let more = |count| {
            let rows = self.index.places(shard, next, count)?;
            if let Some((last, _)) = rows.last() {
                // A checkpoint stands for more than its first frame.
                let through = self.index.dropped(shard, *last)?.map_or(*last, |(_, through, _)| through);
                next = through.next();
            }
            Ok(rows.into_iter().map(|(seq, place)| (shard, seq, place)).collect())
        };
        let span_bytes = self.volume.span_bytes();
        self.read_within(more, max_bytes, |places| window(places, span_bytes))
    }

    /// Has what follows the frames that were read last in memory, where they were read with what lies around them.
    pub fn read_ahead(&self) {
        self.volume.read_ahead();
    }

    /// The frames of a shard's log from `from` on, applied or not, as followers are fed; up to `max_bytes`, but at least
    /// one where there is one.
    ///
    /// # Errors
    /// [`ReadError`] if the first frame cannot be read.
    pub fn log(&self, shard: ShardId, from: Seq, max_bytes: usize) -> Result<Vec<Frame>, ReadError> {
        let Some(unapplied) = self.tail(shard).and_then(|tail| tail.unapplied(from, max_bytes)) else {
            return self.frames(shard, from, max_bytes);
        };
        let mut frames = Vec::with_capacity(unapplied.len());
        for frame in unapplied {
            frames.push(match frame {
                Unapplied::InMemory(frame) => frame,
                Unapplied::OnDisk(seq, place) => self.volume.read_expecting(place, shard, seq)?,
            });
        }
        Ok(frames)
    }

    /// As [`Reader::log`], from memory alone; none: go to the disk. Empty: there is nothing from `from` on.
    pub fn log_cached(&self, shard: ShardId, from: Seq, max_bytes: usize) -> Option<Vec<Frame>> {
        let tail = self.tail(shard)?;
        let Some(unapplied) = tail.unapplied(from, max_bytes) else { return tail.from(from, max_bytes) };
        let in_memory = |frame| match frame {
            Unapplied::InMemory(frame) => Some(frame),
            Unapplied::OnDisk(..) => None,
        };
        unapplied.into_iter().map(in_memory).collect()
    }

    /// The newest applied frame at or below `seq` whose epoch is at most `epoch`: the point where two logs may agree.
    ///
    /// # Errors
    /// [`ReadError`] where a frame's header on the way cannot be read.
    pub fn newest(&self, shard: ShardId, seq: Seq, epoch: LogEpoch) -> Result<LogPoint, ReadError> {
        // Epochs only rise in a log, so halving finds it. Of frames that were dropped only the last is known.
        let (mut low, mut high) = (LogPoint::START, seq.0);
        while low.seq.0 < high {
            let middle = Seq(low.seq.0 + (high - low.seq.0).div_ceil(2));
            let Some(header) = self.header(shard, middle)? else {
                high = middle.prev().0;
                continue;
            };
            let last = header.last_seq();
            if last.0 <= high && header.log_epoch <= epoch {
                low = LogPoint { seq: last, epoch: header.log_epoch, chain: header.chain };
            } else {
                high = header.seq.prev().0;
            }
        }
        Ok(low)
    }

    /// The header of an applied frame, or of the checkpoint that stands for it; none: the index has no such frame.
    pub(crate) fn header(&self, shard: ShardId, seq: Seq) -> Result<Option<FrameHeader>, ReadError> {
        if let Some(frame) = self.tail(shard).and_then(|tail| tail.get(seq)) {
            return Ok(Some(frame.header));
        }
        let (first, place) = match self.index.place(shard, seq)? {
            Some(place) => (seq, place),
            None => match self.index.dropped(shard, seq)? {
                Some((first, _, place)) => (first, place),
                None => return Ok(None),
            },
        };
        Ok(Some(self.noting(shard, first, self.volume.header_expecting(place, shard, first))?))
    }

    /// The header of the frame that an event lies in; none: there is no event at that offset, or none any more.
    ///
    /// # Errors
    /// The index or the frame cannot be read.
    pub fn frame_with(&self, lane: Lane, offset: Offset) -> Result<Option<FrameHeader>, ReadError> {
        let frame = self.index.read_lane(lane, offset, 1)?.pop();
        match frame.filter(|frame| frame.base_offset <= offset) {
            Some(frame) => self.header(frame.shard, frame.seq),
            None => Ok(None),
        }
    }

    /// Whether a frame was dropped here, so that nothing is known of it any more.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn is_dropped(&self, shard: ShardId, seq: Seq) -> Result<bool, ReadError> {
        Ok(self.index.dropped(shard, seq)?.is_some_and(|(_, last, _)| last != seq))
    }

    /// Quarantines a frame that cannot be read as it was written.
    pub(crate) fn noting<T>(
        &self,
        shard: ShardId,
        seq: Seq,
        read: Result<T, VolumeReadError>,
    ) -> Result<T, VolumeReadError> {
        read.inspect_err(|error| {
            if !error.is_passing() {
                self.quarantine.add(shard, seq..=seq);
            }
        })
    }

    /// The chain through frame `seq`; none: the index has no such frame.
    ///
    /// # Errors
    /// [`ReadError`] where the frame's header cannot be read; a payload that is damaged is no matter.
    pub fn chain_at(&self, shard: ShardId, seq: Seq) -> Result<Option<Chain>, ReadError> {
        if seq == Seq::ZERO {
            return Ok(Some(Chain::GENESIS));
        }
        // Of frames that were dropped, that of the last one is known.
        Ok(self.header(shard, seq)?.filter(|header| header.last_seq() == seq).map(|header| header.chain))
    }

    /// As [`Reader::lane_frames`], from memory alone; none: go to the disk.
    pub fn cached_lane(
        &self,
        shard: ShardId,
        lane: Lane,
        from: Offset,
        max_bytes: usize,
    ) -> Option<LaneFrames> {
        let (frames, end) = self.tail(shard)?.of_lane(lane, from, max_bytes)?;
        Some(LaneFrames { frames, end })
    }

    /// The frames of a lane that hold offsets from `from` on, up to `max_bytes` but at least one where there is one.
    /// The first may begin before `from`.
    ///
    /// # Errors
    /// [`ReadError`] if the first frame cannot be read.
    pub fn lane_frames(&self, lane: Lane, from: Offset, max_bytes: usize) -> Result<LaneFrames, ReadError> {
        let Some(state) = self.index.lane(lane)? else { return Ok(LaneFrames::default()) };
        let mut next = from;
        let more = |count| {
            let rows = self.index.read_lane(lane, next, count)?;
            next = rows.last().map_or(next, Located::next_offset);
            Ok(rows.into_iter().map(|row| (state.shard, row.seq, row.place)).collect())
        };
        Ok(LaneFrames { frames: self.read_within(more, max_bytes, |_| None)?, end: state.end })
    }

    /// The lanes of a shard that have grown by frames after `seq`, from memory alone; none: memory does not tell.
    pub fn lanes_after(&self, shard: ShardId, seq: Seq) -> Option<BTreeSet<Lane>> {
        self.tail(shard)?.lanes_after(seq)
    }

    /// Reads what `more` names, so many frames at a time, up to `max_bytes`; where there is a `window`, no further than that.
    fn read_within(
        &self,
        mut more: impl FnMut(usize) -> Result<Vec<(ShardId, Seq, Place)>, IndexError>,
        max_bytes: usize,
        window: impl Fn(&[(ShardId, Seq, Place)]) -> Option<Window>,
    ) -> Result<Vec<Frame>, ReadError> {
        let mut frames = Vec::new();
        let (mut bytes, mut count) = (0, ROWS_FIRST);
        let (mut within, mut by_spans) = (None, self.volume.by_spans());
        loop {
            let places = more(count)?;
            let is_last = places.len() < count;
            if bytes == 0 {
                within = window(&places);
            }
            for (shard, seq, place) in places {
                let is_beyond = |window: &Window| !window.holds(place);
                let is_full =
                    bytes + place.len as usize > max_bytes || within.as_ref().is_some_and(is_beyond);
                if bytes > 0 && is_full {
                    return Ok(frames);
                }
                bytes += place.len as usize;
                let frame = match self.tail(shard).and_then(|tail| tail.get(seq)) {
                    Some(frame) => Ok(frame),
                    None if within.is_some() => self.noting(shard, seq, by_spans.read(place, shard, seq)),
                    None => self.noting(shard, seq, self.volume.read_expecting(place, shard, seq)),
                };
                match frame {
                    Ok(frame) => frames.push(frame),
                    Err(error) if frames.is_empty() => return Err(error.into()),
                    // What is before it is whole: whoever goes on meets the error then.
                    Err(_) => return Ok(frames),
                }
            }
            if is_last || frames.len() >= ROWS {
                return Ok(frames);
            }
            count = ROWS.min(count * 2);
        }
    }

    /// What a lane adds up to.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn lane(&self, lane: Lane) -> Result<Option<LaneState>, ReadError> {
        Ok(self.index.lane(lane)?)
    }

    /// What became of the transactions that have batches in `[from, to)` of a lane.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn fates(&self, lane: Lane, from: Offset, to: Offset) -> Result<Fates, ReadError> {
        Ok(self.index.fates(lane, from, to)?)
    }

    /// The offset before which no transaction is open in a lane, as it was just read.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn stable(&self, lane: Lane, state: &LaneState) -> Result<Offset, ReadError> {
        Ok(self.index.first_open(lane)?.map_or(state.end, |first| first.clamp(state.start, state.end)))
    }

    /// The transactions that are open, in all lanes.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn open_transactions(&self) -> Result<Vec<(Lane, OpenTransaction)>, ReadError> {
        Ok(self.index.open_transactions()?)
    }

    /// Up to `limit` producers of a lane, by rising id from `from` on.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn producers(
        &self,
        lane: Lane,
        from: ProducerId,
        limit: usize,
    ) -> Result<Vec<(ProducerId, ProducerState)>, ReadError> {
        Ok(self.index.producers_of(lane, from, limit)?)
    }

    /// The lanes of a stream that hold anything.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn lanes_of(&self, stream: StreamId) -> Result<Vec<(Lane, LaneState)>, ReadError> {
        Ok(self.index.lanes_of(stream)?)
    }

    /// All lanes that this node knows, also those of deleted streams: what a lane adds up to stays for ever.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn all_lanes(&self) -> Result<Vec<(Lane, LaneState)>, ReadError> {
        Ok(self.index.all_lanes()?)
    }

    /// What has happened to lanes lately.
    pub fn changes(&self) -> &LaneChanges {
        self.index.changes()
    }

    /// The first offset of the first batch with an event at `time` or later; none: all are earlier.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn offset_at(&self, lane: Lane, time: Timestamp) -> Result<Option<Offset>, ReadError> {
        Ok(self.index.offset_at(lane, time)?)
    }
}
