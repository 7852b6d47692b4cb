//! Event sources for the demo: a file, or generated orders of a shop that sells in every region.

use std::path::{Path, PathBuf};

use meridian_ingest::{InputError, InputEvent, InputSource, KeyAndTimeFieldNames, ReadOptions};
use meridian_sdk::Event;
use meridian_terminal::exit::CommandFailure;
use meridian_types::murmur2;
use tokio::sync::mpsc;

/// The source of the demo's events. Each event is published in exactly one region, and events with the same key go to
/// the same region.
#[derive(Clone, Debug)]
pub struct DemoEventSource {
    /// Description shown to the user.
    pub description: String,
    /// Number of events that each region publishes.
    pub events_per_region: Vec<u64>,
    kind: EventSourceKind,
}

#[derive(Clone, Debug)]
enum EventSourceKind {
    File { path: PathBuf, key_field: Option<String> },
    Generated,
}

impl DemoEventSource {
    /// Creates a source from a file. The file is read once here, so that an invalid line is reported before anything is
    /// published.
    pub async fn from_file(
        path: &Path,
        key_field: Option<String>,
        region_count: usize,
    ) -> Result<Self, CommandFailure> {
        let mut events_per_region = vec![0; region_count];
        let mut lines = InputSource::open(path)?.spawn_reader(input_read_options(&key_field));
        while let Some(chunk) = lines.recv().await {
            let chunk = chunk.map_err(|error| input_error_to_failure(path, &error))?;
            for line in chunk {
                events_per_region[region_index_for_event(&line, region_count)] += 1;
            }
        }
        let source_description = path.display().to_string();
        if events_per_region.iter().sum::<u64>() < 100 {
            return Err(CommandFailure::bad_input(format!(
                "{source_description} has fewer than 100 events; the demo needs at least 100"
            )));
        }
        Ok(Self {
            description: source_description,
            events_per_region,
            kind: EventSourceKind::File { path: path.to_owned(), key_field },
        })
    }

    /// Creates a source of `total` generated events, split evenly between the regions.
    pub fn with_generated_events(total: u64, region_count: usize) -> Self {
        let region_count = region_count as u64;
        let events_per_region =
            (0..region_count).map(|i| total / region_count + u64::from(i < total % region_count)).collect();
        Self {
            description: "a simulated shop".to_owned(),
            events_per_region,
            kind: EventSourceKind::Generated,
        }
    }

    /// Returns the events of one region, in order.
    pub fn open_for_region(
        &self,
        region_index: usize,
        name: &str,
    ) -> Result<RegionEventSource, CommandFailure> {
        match &self.kind {
            EventSourceKind::File { path, key_field } => Ok(RegionEventSource::File {
                lines: InputSource::open(path)?.spawn_reader(input_read_options(key_field)),
                path: path.clone(),
                region_index,
                region_count: self.events_per_region.len(),
            }),
            EventSourceKind::Generated => Ok(RegionEventSource::Generated(
                ShopOrderGenerator::new(name, region_index as u64),
                self.events_per_region[region_index],
            )),
        }
    }
}

/// The events of one region.
pub enum RegionEventSource {
    /// The lines of a file that are assigned to this region.
    File {
        /// All lines of the file, before filtering by region.
        lines: mpsc::Receiver<Result<Vec<InputEvent>, InputError>>,
        /// Path of the file, for error messages.
        path: PathBuf,
        /// Index of this region.
        region_index: usize,
        /// Total number of regions.
        region_count: usize,
    },
    /// A generator and the number of events it has yet to produce.
    Generated(ShopOrderGenerator, u64),
}

impl RegionEventSource {
    /// Returns the next chunk of events, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<InputEvent>>, CommandFailure> {
        match self {
            Self::File { lines, path, region_index, region_count } => match lines.recv().await {
                None => Ok(None),
                Some(Err(error)) => Err(input_error_to_failure(path, &error)),
                Some(Ok(mut chunk)) => {
                    chunk.retain(|line| region_index_for_event(line, *region_count) == *region_index);
                    Ok(Some(chunk))
                }
            },
            Self::Generated(_, 0) => Ok(None),
            Self::Generated(generator, remaining) => {
                let event_count = (*remaining).min(64);
                *remaining -= event_count;
                Ok(Some((0..event_count).map(|_| generator.next()).collect()))
            }
        }
    }
}

fn input_read_options(key_field: &Option<String>) -> ReadOptions {
    ReadOptions {
        field_names: KeyAndTimeFieldNames { key_field: key_field.clone(), time_field: None },
        ..ReadOptions::default()
    }
}

fn input_error_to_failure(path: &Path, error: &InputError) -> CommandFailure {
    CommandFailure::bad_input(format!("{}, line {}: {}", path.display(), error.line_number, error.reason))
}

fn region_index_for_event(line: &InputEvent, region_count: usize) -> usize {
    let hash = match &line.event.key {
        Some(key) => u64::from(murmur2(key)),
        None => line.event_number,
    };
    (hash % region_count as u64) as usize
}

/// Generates order events. Each order is placed, paid, packed, shipped and delivered, in that sequence.
pub struct ShopOrderGenerator {
    region: String,
    rng: SplitMixRng,
    /// Orders in progress, as (number, customer, amount in cents, step).
    undelivered_orders: Vec<(u64, u64, u64, usize)>,
    order_count: u64,
    event_count: u64,
}

const SHOP_ORDER_STATUSES: [&str; 5] = ["placed", "paid", "packed", "shipped", "delivered"];
const PRODUCT_NAMES: [&str; 8] =
    ["lamp", "kettle", "bicycle", "notebook", "raincoat", "headphones", "atlas", "coffee, 1 kg"];
/// Maximum number of orders in progress at a time.
const MAX_UNDELIVERED_ORDERS: usize = 500;

impl ShopOrderGenerator {
    fn new(region: &str, seed: u64) -> Self {
        Self {
            region: region.to_owned(),
            rng: SplitMixRng(seed),
            undelivered_orders: Vec::new(),
            order_count: 0,
            event_count: 0,
        }
    }

    fn next(&mut self) -> InputEvent {
        let is_new_order = self.undelivered_orders.is_empty()
            || (self.undelivered_orders.len() < MAX_UNDELIVERED_ORDERS && self.rng.next_below(3) == 0);
        if is_new_order {
            self.order_count += 1;
            let (customer, cents) = (self.rng.next_below(20_000), 199 + self.rng.next_below(40_000));
            self.undelivered_orders.push((self.order_count, customer, cents, 0));
        }
        let index = if is_new_order {
            self.undelivered_orders.len() - 1
        } else {
            self.rng.next_below(self.undelivered_orders.len() as u64) as usize
        };
        let (order, customer, cents, step) = self.undelivered_orders[index];
        let key = format!("{}-{order:06}", self.region);
        let value = format!(
            r#"{{"order":"{key}","event":"{}","customer":"c{customer:05}","item":"{}","amount":"{}.{:02}","region":"{}"}}"#,
            SHOP_ORDER_STATUSES[step],
            PRODUCT_NAMES[(order % PRODUCT_NAMES.len() as u64) as usize],
            cents / 100,
            cents % 100,
            self.region
        );
        if step + 1 == SHOP_ORDER_STATUSES.len() {
            self.undelivered_orders.swap_remove(index);
        } else {
            self.undelivered_orders[index].3 += 1;
        }
        self.event_count += 1;
        InputEvent {
            line_number: self.event_count,
            event_number: self.event_count,
            event: Event::new(value).with_key(key),
        }
    }
}

/// Steele, Lea and Flood's SplitMix64 generator, which gives the same events in every run.
struct SplitMixRng(u64);

impl SplitMixRng {
    fn next_below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % limit
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::io::Write as _;

    use bytes::Bytes;

    use super::*;

    #[test]
    fn generator_emits_order_steps_in_sequence() {
        let mut generator = ShopOrderGenerator::new("eu", 1);
        let mut steps_by_order: HashMap<String, usize> = HashMap::new();
        for _ in 0..5_000 {
            let line = generator.next();
            let json: serde_json::Value = serde_json::from_slice(&line.event.value.unwrap()).unwrap();
            let order = json["order"].as_str().unwrap().to_owned();
            assert_eq!(order.as_bytes(), &line.event.key.unwrap()[..]);
            let next_step_index = steps_by_order.entry(order).or_default();
            assert_eq!(json["event"], SHOP_ORDER_STATUSES[*next_step_index]);
            *next_step_index += 1;
        }
        assert!(steps_by_order.len() > 500);
    }

    #[tokio::test]
    async fn assigns_each_line_to_one_region_by_key() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        for i in 0..1000 {
            writeln!(file, "{{\"n\":{i},\"k\":\"key {}\"}}", i % 37).unwrap();
        }
        for key_field in [None, Some("k".to_owned())] {
            let source = DemoEventSource::from_file(file.path(), key_field.clone(), 3).await.unwrap();
            let mut key_regions: HashMap<Bytes, usize> = HashMap::new();
            let mut line_numbers = Vec::new();
            for region in 0..3 {
                let mut events = source.open_for_region(region, "x").unwrap();
                let mut event_count = 0;
                while let Some(chunk) = events.next().await.unwrap() {
                    for line in chunk {
                        event_count += 1;
                        line_numbers.push(line.line_number);
                        if let Some(key) = line.event.key {
                            assert_eq!(*key_regions.entry(key).or_insert(region), region);
                        }
                    }
                }
                assert_eq!(event_count, source.events_per_region[region]);
            }
            line_numbers.sort_unstable();
            assert_eq!(line_numbers, (1..=1000).collect::<Vec<_>>());
        }
    }

    #[tokio::test]
    async fn reports_invalid_line_before_publishing() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "{}{{\"a\":", "{\"a\":1}\n".repeat(200)).unwrap();
        let failure = DemoEventSource::from_file(file.path(), None, 3).await.unwrap_err();
        assert!(failure.message.contains("line 201"), "{}", failure.message);
    }

    #[test]
    fn generated_counts_sum_to_total() {
        assert_eq!(DemoEventSource::with_generated_events(10, 3).events_per_region, [4, 3, 3]);
    }
}
