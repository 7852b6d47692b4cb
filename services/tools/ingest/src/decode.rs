//! Decompresses input and decodes it to UTF-8. Compression and encoding are detected from the content, never from the
//! file name.

use std::io::{self, BufRead as _, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_16BE, UTF_16LE};
use flate2::bufread::MultiGzDecoder;

/// A type-erased byte source.
pub type BoxedReader = Box<dyn Read + Send>;

const READ_BUFFER_BYTES: usize = 64 * 1024;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
const UTF_8_BOM: &[u8] = &[0xef, 0xbb, 0xbf];
const UTF_16LE_BOM: &[u8] = &[0xff, 0xfe];
const UTF_16BE_BOM: &[u8] = &[0xfe, 0xff];
/// The little-endian UTF-32 byte order mark. It begins with the little-endian UTF-16 mark, so it must be checked first.
const UTF_32LE_BOM: &[u8] = &[0xff, 0xfe, 0, 0];
const UTF_32BE_BOM: &[u8] = &[0, 0, 0xfe, 0xff];

/// Wraps the input in a reader that yields decompressed UTF-8.
pub fn utf8_reader(bytes: BoxedReader) -> io::Result<BoxedReader> {
    let (prefix, bytes) = peek_prefix(bytes, &[GZIP_MAGIC, ZSTD_MAGIC])?;
    let bytes: BoxedReader = if prefix.starts_with(GZIP_MAGIC) {
        Box::new(MultiGzDecoder::new(BufReader::with_capacity(READ_BUFFER_BYTES, bytes)))
    } else if prefix.starts_with(ZSTD_MAGIC) {
        Box::new(zstd::Decoder::new(bytes)?)
    } else {
        bytes
    };
    let signatures = [UTF_8_BOM, UTF_16LE_BOM, UTF_16BE_BOM, UTF_32LE_BOM, UTF_32BE_BOM];
    let (prefix, mut bytes) = peek_prefix(bytes, &signatures)?;
    if prefix.starts_with(UTF_32LE_BOM) || prefix.starts_with(UTF_32BE_BOM) {
        return Err(io::Error::other("UTF-32 is not supported; convert it with iconv -f UTF-32 -t UTF-8"));
    }
    if prefix.starts_with(UTF_8_BOM) {
        bytes.read_exact(&mut [0; 3])?;
        return Ok(bytes);
    }
    // Without a byte order mark, detect UTF-16 by its zero bytes. JSON starts with an ASCII character and contains no
    // NUL.
    let encoding = match prefix[..] {
        [0xff, 0xfe, ..] => UTF_16LE,
        [0xfe, 0xff, ..] => UTF_16BE,
        [1..=0x7f, 0, ..] => UTF_16LE,
        [0, 1..=0x7f, ..] => UTF_16BE,
        _ => return Ok(bytes),
    };
    Ok(Box::new(Utf8Transcoder::new(bytes, encoding)))
}

/// Peeks at the input: returns up to four of its first bytes, and a reader that yields the whole input from the start.
/// Reads at least two bytes, and more while the bytes so far could be the start of one of `signatures`.
fn peek_prefix(mut bytes: BoxedReader, signatures: &[&[u8]]) -> io::Result<(Vec<u8>, BoxedReader)> {
    let mut prefix = vec![0; READ_BUFFER_BYTES];
    let mut prefix_len = 0;
    let is_partial_signature = |prefix: &[u8]| {
        signatures.iter().any(|signature| signature.len() > prefix.len() && signature.starts_with(prefix))
    };
    while prefix_len < 2 || is_partial_signature(&prefix[..prefix_len]) {
        match bytes.read(&mut prefix[prefix_len..]) {
            Ok(0) => break,
            Ok(read_len) => prefix_len += read_len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    prefix.truncate(prefix_len);
    Ok((prefix[..prefix_len.min(4)].to_vec(), Box::new(Cursor::new(prefix).chain(bytes))))
}

/// A reader that converts text in another encoding to UTF-8.
struct Utf8Transcoder {
    source: BoxedReader,
    encoding_name: &'static str,
    decoder: Decoder,
    raw_buffer: Vec<u8>,
    /// Decoded text that has not been read yet.
    decoded_text: Cursor<Vec<u8>>,
    is_eof: bool,
}

impl Utf8Transcoder {
    fn new(source: BoxedReader, encoding: &'static Encoding) -> Self {
        let decoder = encoding.new_decoder_with_bom_removal();
        let (raw_buffer, decoded_text) = (vec![0; READ_BUFFER_BYTES], Cursor::default());
        Self { source, encoding_name: encoding.name(), decoder, raw_buffer, decoded_text, is_eof: false }
    }
}

impl Read for Utf8Transcoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded_text.fill_buf()?.is_empty() && !self.is_eof {
            let read_len = self.source.read(&mut self.raw_buffer)?;
            self.is_eof = read_len == 0;
            let max_utf8_bytes = self.decoder.max_utf8_buffer_length_without_replacement(read_len);
            let mut text = String::with_capacity(max_utf8_bytes.unwrap_or_default());
            let raw_bytes = &self.raw_buffer[..read_len];
            let (result, _) =
                self.decoder.decode_to_string_without_replacement(raw_bytes, &mut text, self.is_eof);
            if result != DecoderResult::InputEmpty {
                return Err(io::Error::other(format!(
                    "the input was detected as {} but contains invalid bytes",
                    self.encoding_name
                )));
            }
            self.decoded_text = Cursor::new(text.into_bytes());
        }
        self.decoded_text.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    /// A reader that returns one byte per call.
    struct OneByteReader(Cursor<Vec<u8>>);

    impl Read for OneByteReader {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let len = buffer.len().min(1);
            self.0.read(&mut buffer[..len])
        }
    }

    fn decode_to_string(bytes: &[u8]) -> io::Result<String> {
        let decode_all = |bytes: BoxedReader| -> io::Result<String> {
            let mut read_len = String::new();
            utf8_reader(bytes)?.read_to_string(&mut read_len)?;
            Ok(read_len)
        };
        let one_shot_result = decode_all(Box::new(Cursor::new(bytes.to_vec())));
        let bytewise_result = decode_all(Box::new(OneByteReader(Cursor::new(bytes.to_vec()))));
        assert_eq!(one_shot_result.as_ref().ok(), bytewise_result.as_ref().ok());
        one_shot_result
    }

    fn encode_utf_16(text: &str, bytes: impl Fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    const SAMPLE_TEXT: &str = "{\"a\":\"zoë 李娜 🦀\"}\r\n1";

    #[test]
    fn detects_encoding_by_bom_or_zero_bytes() {
        assert_eq!(decode_to_string(SAMPLE_TEXT.as_bytes()).unwrap(), SAMPLE_TEXT);
        let text_with_bom = format!("\u{feff}{SAMPLE_TEXT}");
        for bytes in [
            text_with_bom.clone().into_bytes(),
            encode_utf_16(&text_with_bom, u16::to_le_bytes),
            encode_utf_16(&text_with_bom, u16::to_be_bytes),
            encode_utf_16(SAMPLE_TEXT, u16::to_le_bytes),
            encode_utf_16(SAMPLE_TEXT, u16::to_be_bytes),
        ] {
            assert_eq!(decode_to_string(&bytes).unwrap(), SAMPLE_TEXT, "{:?}", &bytes[..4]);
        }
        for short_text in ["", "1", "1\n"] {
            assert_eq!(decode_to_string(short_text.as_bytes()).unwrap(), short_text);
        }
        let utf_32_bytes: Vec<u8> =
            text_with_bom.chars().flat_map(|char| (char as u32).to_le_bytes()).collect();
        assert!(decode_to_string(&utf_32_bytes).unwrap_err().to_string().contains("UTF-32"));
        let mut truncated_utf_16 = encode_utf_16(&text_with_bom, u16::to_le_bytes);
        truncated_utf_16.pop();
        assert!(
            decode_to_string(&truncated_utf_16)
                .unwrap_err()
                .to_string()
                .contains("detected as UTF-16LE but contains invalid bytes")
        );
    }

    #[test]
    fn decompresses_concatenated_streams() {
        let (mut gzip, mut zstd) = (Vec::new(), Vec::new());
        for text in ["\u{feff}1\n2\n", "3\n"] {
            let mut encoder = GzEncoder::new(&mut gzip, Compression::fast());
            encoder.write_all(text.as_bytes()).unwrap();
            encoder.finish().unwrap();
            zstd.extend(zstd::encode_all(text.as_bytes(), 1).unwrap());
        }
        assert_eq!(decode_to_string(&gzip).unwrap(), "1\n2\n3\n");
        assert_eq!(decode_to_string(&zstd).unwrap(), "1\n2\n3\n");
        for compressed in [&mut gzip, &mut zstd] {
            compressed.truncate(compressed.len() - 3);
            assert!(decode_to_string(compressed).is_err(), "the input is truncated");
        }
    }
}
