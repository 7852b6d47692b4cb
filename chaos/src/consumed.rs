//! Runs `meridian consume --with-metadata` and parses its output.

use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use serde::Deserialize;

use crate::{RunningCommand, TestCluster};

/// An event as printed by `meridian consume`.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct EventRow {
    pub partition: u32,
    /// Name of the origin region.
    pub origin: String,
    /// Incarnation of the origin, or `None` for the first.
    pub incarnation: Option<u16>,
    pub offset: u64,
    /// Set in home streams and ordered streams.
    pub stream_offset: Option<u64>,
    /// Hybrid logical clock time, as text.
    pub hlc: String,
    /// Timestamp set by the producer.
    pub timestamp: u64,
    pub key: Option<String>,
    pub value: String,
}

/// Reads a stream in a region from the start until caught up.
///
/// # Panics
/// The command fails or prints anything other than events, such as a gap.
pub fn consume(
    cluster: &TestCluster,
    region: &str,
    stream: &str,
    timeout: Duration,
    on_event: impl FnMut(EventRow),
) {
    consume_with_options(
        cluster,
        region,
        stream,
        &["--from", "start", "--until-caught-up"],
        timeout,
        on_event,
    );
}

/// Like [`consume`], but with the given command-line options.
///
/// # Panics
/// In the same cases as [`consume`].
pub fn consume_with_options(
    cluster: &TestCluster,
    region: &str,
    stream: &str,
    options: &[&str],
    timeout: Duration,
    mut on_event: impl FnMut(EventRow),
) {
    let mut arguments = vec!["consume", stream, "--with-metadata", "--region", region];
    arguments.extend(options);
    let (consumer, stdout) = RunningCommand::start_piped(cluster.cli_command(&arguments));
    for line in BufReader::with_capacity(1 << 20, stdout).lines() {
        let line = line.expect("the child's stdout is readable");
        on_event(serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error} in {line}")));
    }
    let _ = consumer.finish(timeout).assert_success();
}
