//! Reads nearby frames from cached spans of their file.
//!
//! CRCs are checked on every frame read. An unreadable span is not retried; its frames are read individually to find
//! the fault.

use bytes::{Bytes, BytesMut};
use meridian_types::{Seq, ShardId};

use super::error::ReadError;
use super::reader::{VolumeReader, expect};
use crate::frame::{FRAME_HEADER_BYTES, Frame};
use crate::place::Place;

/// Reads a sequence of nearby frames; created by [`VolumeReader::span_reader`].
pub struct SpanReader {
    reader: VolumeReader,
    /// Spans used so far: file, span number, and the bytes if the read succeeded.
    met: Vec<(u64, u64, Option<Bytes>)>,
}

impl VolumeReader {
    /// Returns a reader for many nearby frames, which reads and briefly caches the spans around them.
    pub fn by_spans(&self) -> SpanReader {
        SpanReader { reader: self.clone(), met: Vec::new() }
    }
}

impl SpanReader {
    /// Like [`VolumeReader::read_expecting`], but reads from spans where possible.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read_expecting`].
    pub fn read(&mut self, place: Place, shard: ShardId, seq: Seq) -> Result<Frame, ReadError> {
        let frame = self.bytes(place).and_then(|bytes| Frame::parse(bytes).ok());
        match frame.filter(|frame| expect(frame.header, place, shard, seq).is_ok()) {
            Some(frame) => Ok(frame),
            None => self.reader.read_expecting(place, shard, seq),
        }
    }

    /// Returns a frame's bytes, or `None` if it covers more than two spans or a span is unavailable.
    fn bytes(&mut self, place: Place) -> Option<Bytes> {
        let (len, span) = (place.len as usize, self.reader.span_bytes());
        if len < FRAME_HEADER_BYTES {
            return None;
        }
        let end = place.at.checked_add(u64::from(place.len))?;
        let (first, last) = (place.at / span, (end - 1) / span);
        if last > first + 1 {
            return None;
        }
        let head = self.span(place.file, first)?;
        self.reader.spans().used(place.file, last);
        let from = (place.at % span) as usize;
        if first == last {
            return Some(head.slice(from..from + len));
        }
        let rest = self.span(place.file, last)?;
        let mut both = BytesMut::with_capacity(len);
        both.extend_from_slice(&head[from..]);
        both.extend_from_slice(&rest[..len - both.len()]);
        Some(both.freeze())
    }

    fn span(&mut self, file: u64, number: u64) -> Option<Bytes> {
        if let Some((_, _, bytes)) = self.met.iter().find(|(of, no, _)| (*of, *no) == (file, number)) {
            return bytes.clone();
        }
        let open = self.reader.file(file);
        let bytes = open.and_then(|open| self.reader.spans().get(file, number, &open));
        self.met.push((file, number, bytes.clone()));
        bytes
    }
}
