//! Disk faults: power loss, a full disk and file corruption.

mod corrupt;
mod power;
mod small;

pub use corrupt::{
    FileLocationsByWord, find_words_with_prefix, flip_bit, flip_bit_at, overwrite_with_random_bytes,
    truncate_tail,
};
pub use power::{BlockedSyncOutcome, PowerLossFs, PowerLossMode};
pub use small::SizeLimitedDisk;
