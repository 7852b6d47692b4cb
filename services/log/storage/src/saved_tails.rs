//! Stores *saved tails*: frames from before a region restore that may have been acknowledged, but are in no log.
//!
//! Each tail is a file of consecutive encoded frames beside the volume. Its name gives the shard and the last frame.

use std::io;
use std::sync::Arc;

use meridian_types::{LogEnd, LogEpoch, Origin, Seq, ShardId, ShardNo};

use crate::disk::Disk;
use crate::frame::{Frame, FrameHeader, MAX_FRAME_HEADER_BYTES};

/// The number is the format version.
const FILE_PREFIX: &str = "tail-1-";
const TEMPORARY_FILE: &str = "tail-1.tmp";
/// Marks a tail whose deletion has begun, because a crash can leave it partly overwritten.
const DELETED_FILE_PREFIX: &str = "deleted-tail-1-";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SavedTail {
    pub shard: ShardId,
    pub end: LogEnd,
    pub first_seq: Seq,
}

impl SavedTail {
    pub fn file_name(&self) -> String {
        let Self { shard, end, first_seq } = self;
        format!(
            "{FILE_PREFIX}{}-{}-{}-{}-{}",
            shard.origin.to_u32(),
            shard.no.0,
            first_seq.0,
            end.seq.0,
            end.epoch.0
        )
    }

    pub fn from_file_name(name: &str) -> Option<Self> {
        let fields: Vec<&str> = name.strip_prefix(FILE_PREFIX)?.split('-').collect();
        let [origin, no, first_seq, last_seq, epoch] = fields[..] else { return None };
        Some(Self {
            shard: ShardId { origin: Origin::from_u32(origin.parse().ok()?), no: ShardNo(no.parse().ok()?) },
            end: LogEnd { epoch: LogEpoch(epoch.parse().ok()?), seq: Seq(last_seq.parse().ok()?) },
            first_seq: Seq(first_seq.parse().ok()?),
        })
    }
}

/// The saved tails in a volume's directory. All calls block, and can be repeated after an error.
#[derive(Clone)]
pub struct SavedTailStore(pub Arc<dyn Disk>);

impl SavedTailStore {
    /// Durably stores consecutive frames of one shard. Returns `None` if there are none.
    pub fn save(&self, mut frames: impl Iterator<Item = Frame>) -> io::Result<Option<SavedTail>> {
        let Some(first) = frames.next() else { return Ok(None) };
        let mut tail =
            SavedTail { shard: first.header.shard_id(), end: LogEnd::default(), first_seq: first.header.seq };
        let file = self.0.create(TEMPORARY_FILE)?;
        let (mut bytes, mut position) = (Vec::new(), 0);
        for frame in std::iter::once(first).chain(frames) {
            bytes.clear();
            frame.encode_into(&mut bytes);
            file.write_at(&bytes, position)?;
            position += bytes.len() as u64;
            tail.end = LogEnd { epoch: frame.header.log_epoch, seq: frame.header.seq };
        }
        file.sync_data()?;
        self.0.rename(TEMPORARY_FILE, &tail.file_name())?;
        self.0.sync_dir()?;
        Ok(Some(tail))
    }

    /// Deletes the tails that `is_kept` rejects, and returns the others.
    pub fn retain(&self, is_kept: impl Fn(&SavedTail) -> bool) -> io::Result<Vec<SavedTail>> {
        let mut kept = Vec::new();
        for name in self.0.list()? {
            match SavedTail::from_file_name(&name) {
                Some(tail) if is_kept(&tail) => kept.push(tail),
                Some(_) => {
                    let deleted_name = name.replacen(FILE_PREFIX, DELETED_FILE_PREFIX, 1);
                    self.0.rename(&name, &deleted_name)?;
                    self.0.sync_dir()?;
                    self.erase(&deleted_name)?;
                }
                None if name == TEMPORARY_FILE || name.starts_with(DELETED_FILE_PREFIX) => {
                    self.erase(&name)?
                }
                None => {}
            }
        }
        Ok(kept)
    }

    fn erase(&self, name: &str) -> io::Result<()> {
        match self.0.erase(name) {
            // A concurrent call has erased it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
        self.0.sync_dir()
    }

    /// Reads the frames that start within `max_bytes` of byte `position`.
    pub fn read(&self, tail: SavedTail, mut position: u64, max_bytes: u64) -> io::Result<Vec<Frame>> {
        let file = self.0.open(&tail.file_name())?;
        let len = file.len()?;
        let end = len.min(position.saturating_add(max_bytes));
        let mut frames = Vec::new();
        while position < end {
            let mut bytes = vec![0_u8; (len - position).min(MAX_FRAME_HEADER_BYTES as u64) as usize];
            file.read_at(&mut bytes, position)?;
            let header = FrameHeader::decode(&bytes).map_err(io::Error::other)?;
            bytes.resize(header.frame_len(), 0);
            file.read_at(&mut bytes, position)?;
            position += bytes.len() as u64;
            frames.push(Frame::parse(bytes.into()).map_err(io::Error::other)?);
        }
        Ok(frames)
    }
}
