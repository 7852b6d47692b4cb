//! Reads a file or stdin as events to publish. The format is detected from the content, not from the file name.
//!
//! Reading runs on its own thread. It buffers only a few chunks, and never a value much larger than the event size
//! limit.

mod events;
pub mod fields;
mod format;
pub mod row;
mod unpack;
mod values;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use meridian_sdk::{Event, Header, Trace};
use meridian_terminal::exit::Failure;
use tokio::sync::mpsc;

use self::events::{End, Events};

pub use self::fields::{Named, ValueError};

/// An event and its position in the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// Line on which the event starts, counted from 1.
    pub number: u64,
    /// Position among the input's events, counted from 1.
    pub index: u64,
    pub event: Event,
}

/// An error that stopped reading, and its position in the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// Line number, counted from 1.
    pub number: u64,
    /// Description of the error.
    pub reason: String,
    /// Number of events before the error.
    pub before: u64,
    /// Whether `--skip` can pass over the invalid value as if it were an event.
    pub can_be_skipped: bool,
}

/// Options that control how the input is converted to events.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// JSON fields that provide the key and the timestamp.
    pub named: Named,
    /// Whether to publish even if no event has those fields.
    pub may_lack_fields: bool,
    pub form: Form,
    /// Headers added to every event.
    pub headers: Vec<Header>,
    /// Trace context for events that have none.
    pub trace: Option<Trace>,
    /// Number of events to skip at the start.
    pub skip: u64,
    /// The stream's event size limit. `None` selects the default limit.
    pub event_bytes: Option<usize>,
}

/// How the values in the input are interpreted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// Detect the format from the first value.
    #[default]
    AsItLooks,
    /// Each JSON value, including an array, is one event value.
    Verbatim,
    /// Each value is an event with its key, timestamp and headers.
    Rows,
    /// Each line of plain text is one event value.
    Text,
}

/// Number of chunks buffered between the reader thread and the publisher.
const CHUNKS: usize = 8;

/// An open file or stdin from which events are read.
pub struct Input {
    /// File name, or `stdin`, for messages.
    pub name: String,
    /// File size before decompression. `None` for stdin.
    pub size: Option<u64>,
    /// Number of bytes read so far.
    pub position: Arc<AtomicU64>,
    /// Whether the values were detected as events with metadata.
    pub has_metadata: Arc<AtomicBool>,
    /// Whether events are being buffered until one has the requested field.
    pub holds_back: Arc<AtomicBool>,
    bytes: unpack::Bytes,
}

impl Input {
    /// Opens a file, or stdin for `-`.
    pub fn open(path: &Path) -> Result<Self, Failure> {
        let name = path.display().to_string();
        if name == "-" {
            return Ok(Self::new("stdin".to_owned(), None, io::stdin()));
        }
        let failed = |error: io::Error| Failure::input(format!("cannot read {name}: {error}"));
        let file = File::open(path).map_err(failed)?;
        let metadata = file.metadata().map_err(failed)?;
        if metadata.is_dir() {
            return Err(Failure::input(format!("{name} is a directory; specify a file, or - for stdin")));
        }
        let size = metadata.is_file().then_some(metadata.len());
        Ok(Self::new(name, size, file))
    }

    fn new(name: String, size: Option<u64>, inner: impl Read + Send + 'static) -> Self {
        let position = Arc::new(AtomicU64::new(0));
        let bytes = Box::new(Counted { inner, position: Arc::clone(&position) });
        Self { name, size, position, has_metadata: Arc::default(), holds_back: Arc::default(), bytes }
    }

    /// Reads on a new thread until the end of the input, the first invalid value, or the receiver is dropped.
    pub fn read(self, reading: Reading) -> mpsc::Receiver<Result<Vec<Line>, Broken>> {
        let (chunks, receiver) = mpsc::channel(CHUNKS);
        std::thread::spawn(move || {
            let mut events = Events::new(self.bytes, reading, Arc::clone(&self.holds_back));
            loop {
                let (chunk, end) = events.chunk();
                self.has_metadata.store(events.reading.form == Form::Rows, Ordering::Relaxed);
                // Stop if the receiver was dropped.
                if !chunk.is_empty() && chunks.blocking_send(Ok(chunk)).is_err() {
                    return;
                }
                match end {
                    None => {}
                    Some(End::Whole) => return,
                    Some(End::Broken(broken)) => {
                        let _ = chunks.blocking_send(Err(broken));
                        return;
                    }
                }
            }
        });
        receiver
    }
}

/// A reader that counts the bytes read through it.
struct Counted<R> {
    inner: R,
    position: Arc<AtomicU64>,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.position.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}
