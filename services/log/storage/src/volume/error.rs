//! Error types for opening, writing and reading a volume.

use std::io;

use meridian_types::{Seq, ShardId};

use super::file_cache::is_out_of_descriptors;
use crate::disk::DirectoryMovedError;
use crate::frame::FrameError;
use crate::identity::IdentityError;
use crate::location::FrameLocation;

/// An error from opening a volume.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// The directory's identity is missing or invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The configuration is invalid.
    #[error("volume configuration: {0}")]
    InvalidConfig(&'static str),
    /// Written by a newer version of Meridian.
    #[error("{file_name} was written by a newer release ({detail}): upgrade the node; nothing was written")]
    NewerFormat {
        /// The file name.
        file_name: String,
        /// The unsupported format or version.
        detail: String,
    },
    /// The volume's files are gone.
    #[error(
        "the volume's files are missing from the data directory: restore them, or replace the node with \
         one that has a new id"
    )]
    FilesMissing,
    /// The disk has no space for the volume's first file.
    #[error("not enough disk space for a volume file: free some space, then restart the node")]
    NoSpace,
    /// A disk operation failed.
    #[error("cannot {action} {file_name}: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file name.
        file_name: String,
        source: io::Error,
    },
}

/// An error from writing to the volume.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The disk is full. Nothing was acknowledged, and the write can be retried.
    #[error("the disk is full: free some space; writing resumes automatically")]
    NoSpace,
    /// The disk failed and its contents are unknown, so the process must exit. Never retried.
    #[error("the disk failed and its contents are unknown, so this process must exit: {0}")]
    Fatal(#[source] io::Error),
    /// An entry that no file can hold. Nothing was written.
    #[error("a write of {bytes} bytes does not fit in a volume file; the maximum is {max_bytes} bytes")]
    TooLarge {
        /// Size of the rejected write in bytes.
        bytes: u64,
        /// Size in bytes of the largest write that fits in a file.
        max_bytes: u64,
    },
    /// A frame does not follow the last one of its shard, which is a bug in the caller. Nothing was written.
    #[error(
        "internal error: cannot write frame {found_seq} of shard {shard}: it is out of order, because the \
         last frame written is {last_seq}"
    )]
    OutOfOrder {
        shard: ShardId,
        /// Seq of the shard's last frame.
        last_seq: Seq,
        /// Seq of the rejected frame.
        found_seq: Seq,
    },
}

/// An error from reading a frame.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A disk read failed.
    #[error("cannot read {location:?}: {source}")]
    Io { location: FrameLocation, source: io::Error },
    /// The bytes are damaged: quarantine the frame and fetch it elsewhere.
    #[error("the frame at {location:?} is damaged: {source}")]
    Damaged { location: FrameLocation, source: FrameError },
    /// The location is in an unknown file or beyond the synced data.
    #[error("cannot read the frame at {0:?}: the location is outside the volume")]
    OutOfBounds(FrameLocation),
    /// The frame's file was freed to reclaim disk space. Frames that are still needed were moved, and the index has
    /// their new locations.
    #[error("cannot read the frame at {0:?}: the file that contained it was freed to reclaim disk space")]
    FileReleased(FrameLocation),
    /// The location holds a different frame, so the index is wrong.
    #[error(
        "the index is corrupt: it lists frame {expected_shard}:{expected_seq} at {location:?}, but that location contains \
     frame {found_shard}:{found_seq}"
    )]
    WrongFrame {
        location: FrameLocation,
        /// The requested shard.
        expected_shard: ShardId,
        /// The requested seq.
        expected_seq: Seq,
        found_shard: ShardId,
        found_seq: Seq,
    },
}

pub(super) fn is_transient_io_error(error: &io::Error) -> bool {
    is_out_of_descriptors(error) || DirectoryMovedError::is_cause_of(error)
}

impl ReadError {
    /// Returns whether the read failed for a reason other than damage to the frame: file descriptors ran out, the
    /// directory was moved, or the file was released.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_transient_io_error(source))
            || matches!(self, Self::FileReleased(_))
    }
}
