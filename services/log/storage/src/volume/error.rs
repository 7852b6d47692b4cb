//! What can go wrong with a volume.

use std::io;

use meridian_types::{Seq, ShardId};

use super::files::is_out_of_files;
use crate::disk::FolderMoved;
use crate::frame::FrameError;
use crate::identity::IdentityError;
use crate::place::Place;

/// Why a volume cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// The folder's identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The configuration makes no sense.
    #[error("volume configuration: {0}")]
    Config(&'static str),
    /// Written by a newer version of Meridian.
    #[error("{name} was written by a newer release ({what}): upgrade the node; nothing was written")]
    Newer {
        /// The file.
        name: String,
        /// What is not known to this build.
        what: String,
    },
    /// The volume's files are gone.
    #[error(
        "the volume's files are missing from the data directory: restore them, or replace the node with \
         one that has a new id"
    )]
    Lost,
    /// No room for the first file.
    #[error("not enough disk space for a volume file: free some space, then restart the node")]
    NoSpace,
    /// The disk fails.
    #[error("cannot {action} {name}: {source}")]
    Io {
        /// What was tried.
        action: &'static str,
        /// On which file.
        name: String,
        /// The disk's answer.
        source: io::Error,
    },
}

/// Why a round was not written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// Nothing was acknowledged; may be tried again when there is room.
    #[error("the disk is full: free some space; writing resumes automatically")]
    NoSpace,
    /// The disk failed: what it holds is unknown, so the process has to end. Never retried.
    #[error("the disk failed and its contents are unknown, so this process must exit: {0}")]
    Fatal(#[source] io::Error),
    /// An entry that no file can hold. Nothing was written.
    #[error("a write of {bytes} bytes does not fit in a volume file; the maximum is {max} bytes")]
    TooLarge {
        /// The round's length.
        bytes: u64,
        /// The longest that a file holds.
        max: u64,
    },
    /// A frame that does not follow the last one of its shard: a bug of the caller. Nothing was written.
    #[error(
        "shard {shard}: got frame {found} after {last}; a frame must follow the previous frame or a truncation"
    )]
    OutOfOrder {
        /// The shard.
        shard: ShardId,
        /// The last frame.
        last: Seq,
        /// The frame that was to be written.
        found: Seq,
    },
}

/// Why a place could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The disk fails.
    #[error("cannot read {place:?}: {source}")]
    Io {
        /// Where.
        place: Place,
        /// The disk's answer.
        source: io::Error,
    },
    /// The bytes are damaged: quarantine the frame and fetch it elsewhere.
    #[error("the frame at {place:?} is damaged: {source}")]
    Damaged {
        /// Where.
        place: Place,
        /// What is wrong with it.
        source: FrameError,
    },
    /// The place is in no file, or past what is synced.
    #[error("{0:?} is outside the volume")]
    Outside(Place),
    /// The file was released: what lived in it is elsewhere, and the index says where.
    #[error("{0:?} was in a file that has been released")]
    Released(Place),
    /// Another frame is there: the index is wrong about it.
    #[error("{place:?} holds frame {found_shard}:{found_seq}, not {shard}:{seq}")]
    Other {
        /// Where.
        place: Place,
        /// The shard that was asked for.
        shard: ShardId,
        /// The seq that was asked for.
        seq: Seq,
        /// The shard that is there.
        found_shard: ShardId,
        /// The seq that is there.
        found_seq: Seq,
    },
}

impl ReadError {
    /// Whether it tells nothing about the frame: the process may open no more files for now, or the volume's folder was moved under it.
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_out_of_files(source) || FolderMoved::is_why(source))
            || matches!(self, Self::Released(_))
    }
}
