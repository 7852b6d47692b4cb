//! Loads the New York flights data set and checks that a region returns it intact.

use std::collections::{BTreeMap, HashMap};
use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;

use meridian_chaos::{TestCluster, consume, report_skipped_test};
use meridian_types::partition_for_key;

/// Number of partitions in the stream to which the flights are published.
pub const PARTITIONS: u32 = 4;
const AIRPORTS: [(&str, &str, u64); 3] =
    [("us", "EWR", 120_835), ("eu", "JFK", 111_279), ("ap", "LGA", 104_662)];

/// The flights of one airport.
pub struct Airport {
    /// Region that publishes these flights.
    pub region: &'static str,
    /// Path of the compressed data file.
    pub file: PathBuf,
    /// Lines of the decompressed file.
    pub lines: Vec<String>,
}

impl Airport {
    /// Returns the `tailnum` field of a JSON line, which is the event key.
    pub fn tail_number(line: &str) -> Option<String> {
        let line: serde_json::Value = serde_json::from_str(line).expect("a line of the data is JSON");
        line["tailnum"].as_str().map(str::to_owned)
    }
}

/// Loads all airports. Reports a skipped test and returns `None` if the data is missing.
pub fn load_airports(test_name: &str) -> Option<Vec<Airport>> {
    // Cargo runs tests in their crate's directory.
    let default_dir = || PathBuf::from("../../shared/data");
    let dir = std::env::var_os("MERIDIAN_DATA").map_or_else(default_dir, PathBuf::from);
    AIRPORTS
        .iter()
        .map(|(region, airport_code, flight_count)| {
            let file = dir.join(format!("flights-{airport_code}.ndjson.gz"));
            let compressed = match std::fs::File::open(&file) {
                Ok(compressed) => compressed,
                Err(error) => {
                    report_skipped_test(test_name, &format!("no data at {}: {error}", file.display()));
                    return None;
                }
            };
            let mut text = String::new();
            let mut decoder = flate2::read::MultiGzDecoder::new(compressed);
            decoder.read_to_string(&mut text).expect("the data can be unpacked");
            let lines: Vec<String> = text.lines().map(str::to_owned).collect();
            assert_eq!(
                lines.len() as u64,
                *flight_count,
                "{} is not the file this test knows",
                file.display()
            );
            Some(Airport { region, file, lines })
        })
        .collect()
}

/// Reads the whole stream in one region and checks it against the airports' input files. Returns, for each lane, the
/// input line number of each event.
pub fn read_and_check_lanes(
    cluster: &TestCluster,
    region: &str,
    stream: &str,
    airports: &[Airport],
) -> BTreeMap<(String, u32), Vec<u32>> {
    let line_numbers_by_text: BTreeMap<&str, HashMap<&str, u32>> = airports
        .iter()
        .map(|airport| {
            let lines = airport.lines.iter().map(String::as_str);
            let line_numbers_by_text: HashMap<&str, u32> = lines.zip(0..).collect();
            assert_eq!(line_numbers_by_text.len(), airport.lines.len(), "no line is there twice");
            (airport.region, line_numbers_by_text)
        })
        .collect();
    let mut lanes: BTreeMap<(String, u32), Vec<u32>> = BTreeMap::new();
    consume(cluster, region, stream, Duration::from_secs(120), |row| {
        let lane = lanes.entry((row.origin.clone(), row.partition)).or_default();
        assert_eq!(
            row.offset,
            lane.len() as u64,
            "an offset is missing or out of order in {region}: {row:?}"
        );
        let line_number =
            line_numbers_by_text.get(row.origin.as_str()).and_then(|lines| lines.get(row.value.as_str()));
        let Some(&line_number) = line_number else {
            panic!("{region} returned an event that {} did not publish: {row:?}", row.origin)
        };
        if let Some(&previous_number) = lane.last() {
            assert!(
                previous_number < line_number,
                "{region}: line {line_number} after line {previous_number} of the file: {row:?}"
            );
        }
        assert_eq!(row.key, Airport::tail_number(&row.value), "{row:?}");
        if let Some(key) = &row.key {
            assert_eq!(partition_for_key(key.as_bytes(), PARTITIONS).0, row.partition, "{row:?}");
        }
        lane.push(line_number);
    });
    for airport in airports {
        let airport_lanes = lanes.iter().filter(|((origin, _), _)| origin == airport.region);
        let mut line_numbers: Vec<u32> = airport_lanes.flat_map(|(_, lane)| lane.iter().copied()).collect();
        line_numbers.sort_unstable();
        assert!(
            line_numbers.iter().copied().eq(0..airport.lines.len() as u32),
            "{region} has {} of {} lines of {}, or one twice",
            line_numbers.len(),
            airport.lines.len(),
            airport.region
        );
    }
    lanes
}
