//! Disk faults: power loss, a full disk and file corruption.

mod flip;
mod power;
mod small;

pub use flip::{WordLocations, truncate_tail, find_words, flip_bit, flip_bit_at, overwrite_random};
pub use power::{PowerLoss, PowerFs, ReleaseMode};
pub use small::SmallDisk;
