//! The format of the files in services/sdk/scenarios. The README there describes each field.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    pub says: String,
    pub partitions: u32,
    pub group: Option<Group>,
    pub queue: Option<Queue>,
    #[serde(default)]
    pub fails: BTreeMap<u64, u32>,
    #[serde(default)]
    pub rejects: BTreeSet<u64>,
    pub steps: Vec<Step>,
    #[serde(default)]
    pub expect: Expectation,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    pub session_ms: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Queue {
    pub lease_ms: u64,
    pub max_tries: u32,
    pub dead_letters: String,
    pub ordered_by_key: bool,
    pub retry_after_ms: u64,
    pub delay_ms: u64,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub enum Step {
    Publish { publish: u64, keys: Option<u64> },
    Join { join: String, concurrency: Option<usize> },
    Handle { handle: usize, by: String },
    Leave { leave: String },
    Kill { kill: String },
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Expectation {
    pub repeats: Option<bool>,
    pub dead: BTreeSet<u64>,
}

/// Loads every scenario, keyed by file stem.
pub fn load_all() -> BTreeMap<String, Scenario> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scenarios");
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read_scenario = |file: std::path::PathBuf| {
        let name = file.file_stem()?.to_str()?.to_owned();
        let scenario = serde_json::from_slice(&std::fs::read(&file).unwrap());
        Some((name, scenario.unwrap_or_else(|error| panic!("{}: {error}", file.display()))))
    };
    let scenarios: BTreeMap<String, Scenario> = files
        .filter(|file| file.extension().is_some_and(|extension| extension == "json"))
        .filter_map(read_scenario)
        .collect();
    assert!(!scenarios.is_empty(), "there are no scenarios");
    scenarios
}
