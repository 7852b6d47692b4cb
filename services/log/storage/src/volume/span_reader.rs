//! Reads nearby frames from cached spans of their file.
//!
//! CRCs are checked on every frame read. An unreadable span is not retried; its frames are read individually to find
//! the fault.

use bytes::{Bytes, BytesMut};
use meridian_types::{Seq, ShardId};

use super::error::ReadError;
use super::reader::{VolumeReader, check_identity};
use crate::frame::{FRAME_HEADER_BYTES, Frame};
use crate::location::FrameLocation;

/// Reads a sequence of nearby frames; created by [`VolumeReader::span_reader`].
pub struct SpanReader {
    reader: VolumeReader,
    /// Spans used so far: file, span number, and the bytes if the read succeeded.
    spans: Vec<(u64, u64, Option<Bytes>)>,
}

impl VolumeReader {
    /// Returns a reader for many nearby frames, which reads and briefly caches the spans around them.
    pub fn span_reader(&self) -> SpanReader {
        SpanReader { reader: self.clone(), spans: Vec::new() }
    }
}

impl SpanReader {
    /// Like [`VolumeReader::read_expecting`], but reads from spans where possible.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read_expecting`].
    pub fn read(&mut self, location: FrameLocation, shard: ShardId, seq: Seq) -> Result<Frame, ReadError> {
        let frame = self.frame_bytes(location).and_then(|bytes| Frame::parse(bytes).ok());
        match frame.filter(|frame| check_identity(frame.header, location, shard, seq).is_ok()) {
            Some(frame) => Ok(frame),
            None => self.reader.read_expecting(location, shard, seq),
        }
    }

    /// Returns a frame's bytes, or `None` if it covers more than two spans or a span is unavailable.
    fn frame_bytes(&mut self, location: FrameLocation) -> Option<Bytes> {
        let (len, span_bytes) = (location.len as usize, self.reader.span_bytes());
        if len < FRAME_HEADER_BYTES {
            return None;
        }
        let end = location.offset.checked_add(u64::from(location.len))?;
        let (first, last) = (location.offset / span_bytes, (end - 1) / span_bytes);
        if last > first + 1 {
            return None;
        }
        let head = self.span(location.file, first)?;
        self.reader.spans().record_use(location.file, last);
        let from = (location.offset % span_bytes) as usize;
        if first == last {
            return Some(head.slice(from..from + len));
        }
        let rest = self.span(location.file, last)?;
        let mut joined = BytesMut::with_capacity(len);
        joined.extend_from_slice(&head[from..]);
        joined.extend_from_slice(&rest[..len - joined.len()]);
        Some(joined.freeze())
    }

    fn span(&mut self, file: u64, number: u64) -> Option<Bytes> {
        if let Some((_, _, bytes)) =
            self.spans.iter().find(|(span_file, span_number, _)| (*span_file, *span_number) == (file, number))
        {
            return bytes.clone();
        }
        let volume_file = self.reader.file(file);
        let bytes = volume_file.and_then(|volume_file| self.reader.spans().get(file, number, &volume_file));
        self.spans.push((file, number, bytes.clone()));
        bytes
    }
}
