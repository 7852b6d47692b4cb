//! Disk faults: power loss, a full disk and file corruption.

mod corrupt;
mod power;
mod small;

pub use corrupt::{
    WordLocations, find_words, flip_bit, flip_bit_at, overwrite_with_random_bytes, truncate_tail,
};
pub use power::{PowerLoss, PowerLossFs, SyncReleaseMode};
pub use small::SmallDisk;
