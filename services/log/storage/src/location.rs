//! Defines the location of a frame in a volume.

/// The file, byte offset and length of a stored frame.
///
/// A location is handed out only after the frame is synced, so an index never points past the end of its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FrameLocation {
    /// The volume file's number. Numbers are never reused, even when the file is recycled.
    pub file_number: u64,
    /// Byte offset of the frame's header in the file.
    pub byte_offset: u64,
    /// The length of header and payload, in bytes.
    pub len: u32,
}
