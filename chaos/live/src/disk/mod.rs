//! Disk faults: power loss, a full disk and file corruption.

mod flip;
mod power;
mod small;

pub use flip::{Words, cut_end, find_words, flip_bit, flip_bit_at, garble};
pub use power::{Loss, PowerFs, Release};
pub use small::SmallDisk;
