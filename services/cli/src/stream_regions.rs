//! The `stream create` and `stream update` options that choose a stream's regions and priority. Also finds the
//! dead-letter streams that are left behind in a region when a stream stops using that region.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use meridian_sdk::residency::is_stored_in;
use meridian_sdk::v1::stream_region::State;
use meridian_sdk::v1::{Stream, StreamPriority, StreamRegions, StreamSettings};
use meridian_sdk::{Admin, SdkError};
use meridian_types::{Priority, RegionName};

const DEAD_LETTER_STREAM_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct RegionAndPriorityArgs {
    /// Store the stream only in these regions, such as `eu,uk`. Default: all regions that the tenant may use. A later
    /// change of this or of the priority can copy the stream to other shards, in the background.
    #[arg(long, value_name = "REGIONS", value_delimiter = ',')]
    regions: Vec<RegionName>,
    /// The stream's share of a saturated link between regions: low, normal or high. Default: normal.
    #[arg(long, value_name = "PRIORITY")]
    priority: Option<Priority>,
}

impl RegionAndPriorityArgs {
    pub fn region_names(&self) -> Vec<String> {
        self.regions.iter().map(ToString::to_string).collect()
    }

    pub fn apply_to(&self, settings: &mut StreamSettings) {
        if !self.regions.is_empty() {
            settings.regions = Some(StreamRegions { names: self.region_names() });
        }
        match self.priority {
            Some(Priority::Low) => settings.set_priority(StreamPriority::Low),
            Some(Priority::Normal) => settings.set_priority(StreamPriority::Normal),
            Some(Priority::High) => settings.set_priority(StreamPriority::High),
            None => {}
        }
    }
}

/// Returns the name of the stream's priority, or `None` for the default priority.
pub fn priority_name(settings: &StreamSettings) -> Option<&'static str> {
    match settings.priority() {
        StreamPriority::Low => Some("low"),
        StreamPriority::High => Some("high"),
        StreamPriority::Normal | StreamPriority::Unspecified => None,
    }
}

/// Returns the names of the dead-letter streams of a stream's queues, in all regions. Warns if some may be missing.
pub async fn dead_letter_stream_names(admin: &Admin, stream: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let lookup = Box::pin(add_dead_letter_stream_names(admin, stream, &mut names));
    let is_complete =
        matches!(tokio::time::timeout(DEAD_LETTER_STREAM_LOOKUP_TIMEOUT, lookup).await, Ok(Ok(())));
    if !is_complete {
        eprintln!(
            "meridian: cannot read the queues of stream {stream}; check the regions of any dead-letter stream \
             that does not have the default name"
        );
    }
    names
}

async fn add_dead_letter_stream_names(
    admin: &Admin,
    stream: &str,
    names: &mut BTreeSet<String>,
) -> Result<(), SdkError> {
    let topology = admin.topology().await?;
    for region in topology.regions.iter().chain(&topology.removed_regions) {
        for group in admin.list_groups_of_region(&region.name).await? {
            if group.is_queue && group.stream.is_some_and(|name| name.stream == stream) {
                let state = admin.group_state(stream, &group.group, &group.active_region).await?;
                let queue = state.settings.and_then(|settings| settings.queue);
                names.extend(queue.map(|queue| queue.dead_letters));
            }
        }
    }
    Ok(())
}

/// Finds the dead-letter streams of `source` that are still stored in a region that was removed from `source`. Returns
/// one `STREAM in REGION` entry for each. A dead-letter stream is recognised by being in `names`, or by its default
/// name, which also works for a queue that no longer exists.
pub fn describe_remaining_dead_letter_streams(
    source: &Stream,
    names: &BTreeSet<String>,
    streams: &[Stream],
) -> Vec<String> {
    let name_of = |stream: &Stream| stream.name.clone().unwrap_or_default().stream;
    let prefix = format!("{}.", name_of(source));
    let mut remaining = Vec::new();
    // Skip streams that share the shards of `source` after any moves, because a region erases them with `source`.
    let shards_of =
        |stream: &Stream| stream.shard_move.as_ref().map_or(stream.shards, |current| current.target);
    for stream in streams.iter().filter(|stream| shards_of(stream) != shards_of(source)) {
        let name = name_of(stream);
        let queue = name.strip_prefix(prefix.as_str()).and_then(|rest| rest.strip_suffix(".dead"));
        if names.contains(&name) || queue.is_some_and(|queue| !queue.contains('.')) {
            let removed = source.regions.iter().filter(|row| row.state() != State::Active);
            let storing = removed.filter(|row| is_stored_in(&stream.regions, &row.name));
            remaining.extend(storing.map(|row| format!("{name} in {}", row.name)));
        }
    }
    remaining
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{ShardRange, StreamRef, StreamRegion};

    use super::*;

    fn stream(name: &str, first: u32, state: State) -> Stream {
        Stream {
            name: Some(StreamRef { tenant: "default".into(), stream: name.into() }),
            shards: Some(ShardRange { first, count: 1 }),
            regions: vec![StreamRegion { name: "uk".into(), state: state.into(), corrupt_nodes: vec![] }],
            ..Stream::default()
        }
    }

    #[test]
    fn names_dead_letter_streams_that_a_removed_region_still_stores() {
        let streams = [
            stream("orders.restored.dead", 2, State::Active),
            stream("failures", 3, State::Active),
            stream("orders.following.dead", 1, State::Active),
            stream("orders.updated.dead", 4, State::Erased),
            stream("orders.old.mails.dead", 5, State::Active),
        ];
        let names = BTreeSet::from(["failures".to_owned()]);
        let remaining =
            |state| describe_remaining_dead_letter_streams(&stream("orders", 1, state), &names, &streams);
        assert_eq!(remaining(State::Erased), ["orders.restored.dead in uk", "failures in uk"]);
        assert!(remaining(State::Active).is_empty());
    }
}
