//! Compresses the frames of a link connection as one zstd stream.
//!
//! The stream is flushed after each message. A small message can therefore refer to earlier ones, and the mirror must
//! decompress every message in order.

use std::io::{self, Write as _};

use bytes::Bytes;
use meridian_wire::v1;
use zstd::stream::raw::{DParameter, Decoder, Operation as _};
use zstd::stream::write::Encoder;

use crate::protocol::MAX_MESSAGE_BYTES;

/// The fastest regular zstd level, because a source compresses the same frames separately for each region.
const ZSTD_LEVEL: i32 = 1;
/// Log2 of the largest zstd window that the decoder allocates: 1 MiB. [`ZSTD_LEVEL`] uses half of that.
const MAX_ZSTD_WINDOW_LOG: u32 = 20;
/// Size of the sample that tests whether a message is compressible. A message over four times this size is compressed
/// only if its sample shrinks by a tenth.
const COMPRESSIBILITY_SAMPLE_BYTES: usize = 16 * 1024;

/// The source's end of a connection's zstd stream.
#[derive(Default)]
pub(crate) struct Compressor(Option<Encoder<'static, Vec<u8>>>);

impl Compressor {
    /// Compresses a message's frames in place, unless they are incompressible.
    pub fn compress(&mut self, message: &mut v1::Frames) -> io::Result<()> {
        let frames = &message.frames;
        if frames.len() > 4 * COMPRESSIBILITY_SAMPLE_BYTES {
            let sample = &frames[frames.len() / 2..][..COMPRESSIBILITY_SAMPLE_BYTES];
            if zstd::bulk::compress(sample, ZSTD_LEVEL)?.len()
                > COMPRESSIBILITY_SAMPLE_BYTES - COMPRESSIBILITY_SAMPLE_BYTES / 10
            {
                return Ok(());
            }
        }
        let encoder = match &mut self.0 {
            Some(encoder) => encoder,
            unset => unset.insert(Encoder::new(Vec::new(), ZSTD_LEVEL)?),
        };
        encoder.write_all(frames)?;
        encoder.flush()?;
        message.uncompressed_bytes = frames.len() as u64;
        message.frames = std::mem::take(encoder.get_mut()).into();
        Ok(())
    }
}

/// The mirror's end of a connection's zstd stream.
#[derive(Default)]
pub(crate) struct Decompressor(Option<Decoder<'static>>);

impl Decompressor {
    /// Returns a message's frames. Allocates no more than the size that the message announces, which may not exceed
    /// the size limit of an uncompressed message. After an error, the connection must be closed.
    pub fn decompress(&mut self, message: v1::Frames) -> io::Result<Bytes> {
        let size = usize::try_from(message.uncompressed_bytes).unwrap_or(usize::MAX);
        if size == 0 {
            return Ok(message.frames);
        }
        if size > MAX_MESSAGE_BYTES {
            return Err(io::Error::other(format!("{size} bytes exceed the limit of {MAX_MESSAGE_BYTES}")));
        }
        let decoder = match &mut self.0 {
            Some(decoder) => decoder,
            unset => {
                let mut decoder = Decoder::new()?;
                decoder.set_parameter(DParameter::WindowLogMax(MAX_ZSTD_WINDOW_LOG))?;
                unset.insert(decoder)
            }
        };
        // Allocate one extra byte to detect output beyond the announced size.
        let mut frames = vec![0; size + 1];
        let (mut read, mut written) = (0, 0);
        while read < message.frames.len() || written < size {
            let status = decoder.run_on_buffers(&message.frames[read..], &mut frames[written..])?;
            if status.bytes_read == 0 && status.bytes_written == 0 {
                break;
            }
            read += status.bytes_read;
            written += status.bytes_written;
        }
        if (read, written) != (message.frames.len(), size) {
            return Err(io::Error::other(format!(
                "the frames do not have the announced size of {size} bytes"
            )));
        }
        frames.truncate(size);
        Ok(frames.into())
    }
}

#[cfg(test)]
mod tests {
    use rand::RngExt as _;

    use super::*;

    fn compressed(compressor: &mut Compressor, frames: &[u8]) -> v1::Frames {
        let mut message = v1::Frames { frames: Bytes::copy_from_slice(frames), ..Default::default() };
        compressor.compress(&mut message).unwrap();
        message
    }

    fn random_bytes(count: usize) -> Vec<u8> {
        let mut rng = rand::rng();
        (0..count).map(|_| rng.random()).collect()
    }

    #[test]
    fn stream_spans_messages_and_skips_incompressible_ones() {
        let (mut compressor, mut decompressor) = (Compressor::default(), Decompressor::default());
        let mut wire_bytes = |frames: &[u8]| {
            let message = compressed(&mut compressor, frames);
            let wire_bytes = message.frames.len();
            assert!(decompressor.decompress(message).unwrap() == frames);
            wire_bytes
        };
        let event = random_bytes(400);
        assert!(wire_bytes(&event) > 400);
        assert_eq!(wire_bytes(&random_bytes(100_000)), 100_000);
        assert!(wire_bytes(&event) < 100, "it refers to the first message");
        assert!(wire_bytes(&event.repeat(10_000)) < 40_000);
    }

    #[test]
    fn rejects_output_that_differs_from_the_announced_size() {
        let message = compressed(&mut Compressor::default(), &vec![0; 1 << 20]);
        for uncompressed_bytes in [1, (1 << 20) - 1, (1 << 20) + 1, MAX_MESSAGE_BYTES as u64 + 1, u64::MAX] {
            let message = v1::Frames { uncompressed_bytes, ..message.clone() };
            assert!(Decompressor::default().decompress(message).is_err(), "{uncompressed_bytes}");
        }
    }

    #[test]
    fn rejects_a_large_window() {
        let mut compressor = Compressor(Some(Encoder::new(Vec::new(), 3).unwrap()));
        assert!(Decompressor::default().decompress(compressed(&mut compressor, &[0; 100])).is_err());
    }
}
