//! Disk faults: power loss, a full disk and file corruption.

mod corrupt;
mod power;
mod small;

pub use corrupt::{WordLocations, truncate_tail, find_words, flip_bit, flip_bit_at, overwrite_random};
pub use power::{PowerLoss, PowerFs, ReleaseMode};
pub use small::SmallDisk;
