//! Loads real, compressible events: every flight that left New York City in 2013, one JSON object each.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::error::BenchError;
use crate::tools::crate_dir;

/// Average size of one event in the flight dataset.
pub const AVERAGE_FLIGHT_EVENT_BYTES: usize = 248;
const AIRPORTS: [&str; 3] = ["EWR", "JFK", "LGA"];

/// Returns the flights, which the first call reads from `$MERIDIAN_DATA`. There is at least one.
///
/// # Errors
/// Fails if the files are missing or unreadable.
pub fn load_flight_events() -> Result<&'static [Bytes], BenchError> {
    static FLIGHT_EVENTS: LazyLock<Result<Vec<Bytes>, String>> = LazyLock::new(read_flight_files);
    FLIGHT_EVENTS.as_deref().map_err(|message| BenchError::other(message.clone()))
}

fn read_flight_files() -> Result<Vec<Bytes>, String> {
    let default_dir = || crate_dir().join("../../shared/data");
    let dir = std::env::var_os("MERIDIAN_DATA").map_or_else(default_dir, PathBuf::from);
    let names = AIRPORTS.map(|airport| format!("flights-{airport}.ndjson.gz"));
    if let Some(name) = names.iter().find(|name| !dir.join(name).is_file()) {
        return Err(format!("{name} was not found; set MERIDIAN_DATA to its directory"));
    }
    let gzip = Command::new("gzip").arg("-dc").args(&names).current_dir(dir).output();
    let gzip = gzip.map_err(|error| format!("cannot run gzip: {error}"))?;
    let text = Bytes::from(gzip.stdout);
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let flights: Vec<Bytes> = lines.map(|line| text.slice_ref(line)).collect();
    if !gzip.status.success() || flights.is_empty() {
        return Err(format!("cannot unpack the flights: {}", String::from_utf8_lossy(&gzip.stderr)));
    }
    Ok(flights)
}
