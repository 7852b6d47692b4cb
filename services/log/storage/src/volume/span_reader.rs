//! Reads frames through a cache of large, aligned chunks of volume files (spans), so that nearby frames share one disk
//! read.
//!
//! CRCs are checked on every frame read. An unreadable span is not retried; its frames are read individually to find
//! the fault.

use bytes::{Bytes, BytesMut};
use meridian_types::{Seq, ShardId};

use super::error::ReadError;
use super::reader::{VolumeReader, check_shard_and_seq};
use crate::frame::{FRAME_HEADER_BYTES, Frame};
use crate::location::FrameLocation;

/// Reads a sequence of nearby frames; created by [`VolumeReader::file_span_reader`].
pub struct FileSpanReader {
    reader: VolumeReader,
    /// The spans (aligned file chunks) read so far, as file number, span number and contents. The contents are `None`
    /// if the read failed.
    loaded_spans: Vec<(u64, u64, Option<Bytes>)>,
}

impl VolumeReader {
    /// Returns a reader for many nearby frames. The reader fetches and briefly caches the whole span (region of a
    /// volume file) around each frame.
    pub fn file_span_reader(&self) -> FileSpanReader {
        FileSpanReader { reader: self.clone(), loaded_spans: Vec::new() }
    }
}

impl FileSpanReader {
    /// Like [`VolumeReader::read_expected_frame`], but reads from cached spans (large aligned chunks of a volume file) where
    /// possible.
    ///
    /// # Errors
    /// Same as [`VolumeReader::read_expected_frame`].
    pub fn read(&mut self, location: FrameLocation, shard: ShardId, seq: Seq) -> Result<Frame, ReadError> {
        let frame = self.frame_bytes(location).and_then(|bytes| Frame::parse(bytes).ok());
        match frame.filter(|frame| check_shard_and_seq(frame.header, location, shard, seq).is_ok()) {
            Some(frame) => Ok(frame),
            None => self.reader.read_expected_frame(location, shard, seq),
        }
    }

    /// Returns a frame's bytes from cached spans (fixed-size ranges of a volume file). Returns `None` if the frame
    /// covers more than two spans, or if a span is unavailable.
    fn frame_bytes(&mut self, location: FrameLocation) -> Option<Bytes> {
        let (len, span_bytes) = (location.len as usize, self.reader.file_span_bytes());
        if len < FRAME_HEADER_BYTES {
            return None;
        }
        let end_byte = location.byte_offset.checked_add(u64::from(location.len))?;
        let (first_span, last_span) = (location.byte_offset / span_bytes, (end_byte - 1) / span_bytes);
        if last_span > first_span + 1 {
            return None;
        }
        let first_span_bytes = self.get_span(location.file_number, first_span)?;
        self.reader.file_span_cache().record_use(location.file_number, last_span);
        let start_in_span = (location.byte_offset % span_bytes) as usize;
        if first_span == last_span {
            return Some(first_span_bytes.slice(start_in_span..start_in_span + len));
        }
        let last_span_bytes = self.get_span(location.file_number, last_span)?;
        let mut frame_buf = BytesMut::with_capacity(len);
        frame_buf.extend_from_slice(&first_span_bytes[start_in_span..]);
        frame_buf.extend_from_slice(&last_span_bytes[..len - frame_buf.len()]);
        Some(frame_buf.freeze())
    }

    fn get_span(&mut self, file: u64, number: u64) -> Option<Bytes> {
        if let Some((_, _, bytes)) = self
            .loaded_spans
            .iter()
            .find(|(span_file, span_number, _)| (*span_file, *span_number) == (file, number))
        {
            return bytes.clone();
        }
        let volume_file = self.reader.file(file);
        let bytes =
            volume_file.and_then(|volume_file| self.reader.file_span_cache().get(file, number, &volume_file));
        self.loaded_spans.push((file, number, bytes.clone()));
        bytes
    }
}
