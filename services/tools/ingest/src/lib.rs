//! Reads a file or stdin as events to publish. The format is detected from the content, not from the file name.
//!
//! Reading runs on its own thread. It buffers only a few chunks, and never a value much larger than the event size
//! limit.

mod decode;
pub mod event_json;
mod events;
pub mod fields;
mod format;
mod publish_options;
mod values;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use meridian_sdk::{Event, Header, Trace};
use meridian_terminal::exit::CommandFailure;
use tokio::sync::mpsc;

use self::events::{EventReader, ReadEndReason};

pub use self::fields::{InputValueError, KeyAndTimeFieldNames};
pub use self::publish_options::KeyAndDeliveryOptions;

/// An event and its position in the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputEvent {
    /// Line on which the event starts, counted from 1.
    pub line_number: u64,
    /// Position among the input's events, counted from 1.
    pub event_number: u64,
    pub event: Event,
}

/// An error that stopped reading, and its position in the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputError {
    /// Line number, counted from 1.
    pub line_number: u64,
    /// Description of the error.
    pub reason: String,
    /// Number of events before the error.
    pub events_before_error: u64,
    /// Whether `--skip` can pass over the invalid value as if it were an event.
    pub is_skippable: bool,
}

/// Options that control how the input is converted to events.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// JSON fields that provide the key and the timestamp.
    pub field_names: KeyAndTimeFieldNames,
    /// Whether to publish even if no event has the key or timestamp field named in `field_names`.
    pub allow_missing_fields: bool,
    pub format: InputFormat,
    /// Headers added to every event.
    pub headers: Vec<Header>,
    pub key_and_delivery: KeyAndDeliveryOptions,
    /// Trace context for events that have none.
    pub trace: Option<Trace>,
    /// Number of events to skip at the start.
    pub events_to_skip: u64,
    /// The stream's event size limit. `None` selects the default limit.
    pub max_event_bytes: Option<usize>,
}

/// How the values in the input are interpreted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InputFormat {
    /// Detect the format from the first value.
    #[default]
    Auto,
    /// Each JSON value, including an array, is one event value.
    Verbatim,
    /// Each JSON value is an event with its key, timestamp and headers, as `consume --with-metadata` prints it.
    WithMetadata,
    /// Each line of plain text is one event value.
    Text,
}

/// Number of chunks buffered between the reader thread and the publisher.
const MAX_BUFFERED_CHUNKS: usize = 8;

/// An open file or stdin from which events are read.
pub struct InputSource {
    /// File name, or `stdin`, for messages.
    pub name: String,
    /// File size before decompression. `None` for stdin.
    pub size_bytes: Option<u64>,
    /// Number of bytes read so far.
    pub bytes_read: Arc<AtomicU64>,
    /// Whether the input was detected as `consume --with-metadata` output.
    pub has_metadata: Arc<AtomicBool>,
    /// Whether the first events are being held back until one has the requested key or timestamp field.
    pub is_buffering_until_field_found: Arc<AtomicBool>,
    reader: decode::BoxedReader,
}

impl InputSource {
    /// Opens a file, or stdin for `-`.
    pub fn open(path: &Path) -> Result<Self, CommandFailure> {
        let name = path.display().to_string();
        if name == "-" {
            return Ok(Self::new("stdin".to_owned(), None, io::stdin()));
        }
        let to_read_error =
            |error: io::Error| CommandFailure::bad_input(format!("cannot read {name}: {error}"));
        let file = File::open(path).map_err(to_read_error)?;
        let metadata = file.metadata().map_err(to_read_error)?;
        if metadata.is_dir() {
            return Err(CommandFailure::bad_input(format!(
                "{name} is a directory; specify a file, or - for stdin"
            )));
        }
        let file_size_bytes = metadata.is_file().then_some(metadata.len());
        Ok(Self::new(name, file_size_bytes, file))
    }

    fn new(name: String, size_bytes: Option<u64>, inner: impl Read + Send + 'static) -> Self {
        let bytes_read = Arc::new(AtomicU64::new(0));
        let reader = Box::new(CountingReader { inner, bytes_read: Arc::clone(&bytes_read) });
        Self {
            name,
            size_bytes,
            bytes_read,
            has_metadata: Arc::default(),
            is_buffering_until_field_found: Arc::default(),
            reader,
        }
    }

    /// Reads on a new thread until the end of the input, the first invalid value, or the receiver is dropped.
    pub fn spawn_reader(self, options: ReadOptions) -> mpsc::Receiver<Result<Vec<InputEvent>, InputError>> {
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        std::thread::spawn(move || {
            let mut events =
                EventReader::new(self.reader, options, Arc::clone(&self.is_buffering_until_field_found));
            loop {
                let (chunk, end) = events.next_chunk();
                self.has_metadata
                    .store(events.options.format == InputFormat::WithMetadata, Ordering::Relaxed);
                // Stop if the receiver was dropped.
                if !chunk.is_empty() && sender.blocking_send(Ok(chunk)).is_err() {
                    return;
                }
                match end {
                    None => {}
                    Some(ReadEndReason::Complete) => return,
                    Some(ReadEndReason::Invalid(error)) => {
                        let _ = sender.blocking_send(Err(error));
                        return;
                    }
                }
            }
        });
        receiver
    }
}

/// A reader that counts the bytes read through it.
struct CountingReader<R> {
    inner: R,
    bytes_read: Arc<AtomicU64>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read_len = self.inner.read(buffer)?;
        self.bytes_read.fetch_add(read_len as u64, Ordering::Relaxed);
        Ok(read_len)
    }
}
