//! A file, or stdin, as events that are ready to be published: what it holds is looked at, and not what it is called. Reads on a
//! thread of its own; never holds more than a few chunks, and never a value much longer than an event may be.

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

/// An event, and where it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The line on which it begins, from 1.
    pub number: u64,
    /// Which of the file's events it is, from 1.
    pub index: u64,
    /// What is published.
    pub event: Event,
}

/// Where reading stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The line, from 1.
    pub number: u64,
    /// What is wrong with it.
    pub reason: String,
    /// How many events are before it.
    pub before: u64,
    /// Whether it can be left out as if it were one more.
    pub can_be_skipped: bool,
}

/// What is made of a file.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// Which fields say what.
    pub named: Named,
    /// No event needs to have them.
    pub may_lack_fields: bool,
    /// What its values are.
    pub form: Form,
    /// What each event gets besides its own.
    pub headers: Vec<Header>,
    /// The trace of those that name none.
    pub trace: Option<Trace>,
    /// So many events are left out at the beginning.
    pub skip: u64,
    /// The largest event that the stream takes; none: that which every stream takes.
    pub event_bytes: Option<usize>,
}

/// What a file's values are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// What they look like.
    #[default]
    AsItLooks,
    /// The values of events, whatever they look like, arrays too.
    Verbatim,
    /// Events with all that they have.
    Rows,
    /// Lines of plain text.
    Text,
}

/// Events under way to the publisher.
const CHUNKS: usize = 8;

/// Where events come from.
pub struct Input {
    /// What is read.
    pub name: String,
    /// How many bytes the file has, packed or not; none for stdin.
    pub size: Option<u64>,
    /// How many of them were read.
    pub position: Arc<AtomicU64>,
    /// Whether its values turned out to be events with all that they have.
    pub has_metadata: Arc<AtomicBool>,
    /// Whether events wait for one that has the field that was named.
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

    /// Reads on a thread until the end, the first value that is none, or until the receiver is dropped.
    pub fn read(self, reading: Reading) -> mpsc::Receiver<Result<Vec<Line>, Broken>> {
        let (chunks, receiver) = mpsc::channel(CHUNKS);
        std::thread::spawn(move || {
            let mut events = Events::new(self.bytes, reading, Arc::clone(&self.holds_back));
            loop {
                let (chunk, end) = events.chunk();
                self.has_metadata.store(events.reading.form == Form::Rows, Ordering::Relaxed);
                // A receiver that is gone wants no more.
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

/// Counts what is read.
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
