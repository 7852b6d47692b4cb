//! Reads the events that the cluster stores at the end of a scenario, for the invariant checks. Waits until all
//! replicas and mirrors agree, then reads every lane in every region.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_sdk::verify::{RemoteCopy, Report, verify};
use meridian_sdk::{Client, ConsumerOptions, Item};

use crate::cluster::LiveCluster;
use crate::error::{ChaosError, Context as _};
use crate::record::lane_name;
use crate::record::value::event_id_from_value;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// An event as read back from a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEvent {
    pub offset: u64,
    pub id: String,
    pub key: String,
    /// The event's hybrid logical time.
    pub hlc: u64,
}

/// The content of all regions at the end of a scenario.
#[derive(Debug)]
pub struct FinalState {
    /// The stored events, by region and lane.
    pub events_by_region_and_lane: BTreeMap<String, BTreeMap<String, Vec<StoredEvent>>>,
    /// The result of comparing the bytes on disk with `verify`.
    pub verify_report: Report,
}

/// Waits up to `timeout` for all nodes to agree, then reads every region.
///
/// # Errors
/// Fails if a region cannot be read.
pub fn read_final_state(
    cluster: &LiveCluster,
    stream: &str,
    timeout: Duration,
) -> Result<FinalState, ChaosError> {
    let verify_report = wait_until_nodes_agree(cluster, stream, timeout)?;
    let mut events_by_region_and_lane = BTreeMap::new();
    for (number, name) in (1..).zip(cluster.regions()) {
        events_by_region_and_lane.insert(name.clone(), read_stream_from_region(cluster, number, stream)?);
    }
    Ok(FinalState { events_by_region_and_lane, verify_report })
}

/// Reads all events that one region currently has.
///
/// # Errors
/// Fails if the stream cannot be read to its end.
pub fn read_stream_from_region(
    cluster: &LiveCluster,
    region: u8,
    stream: &str,
) -> Result<BTreeMap<String, Vec<StoredEvent>>, ChaosError> {
    let (endpoints, stream) = (cluster.endpoints(region), stream.to_owned());
    cluster.client_runtime.run(async move {
        tokio::time::timeout(READ_TIMEOUT, read_stream(endpoints, stream))
            .await
            .context("reading to the end")?
    })?
}

/// Repeats `verify` until the nodes agree or `timeout` passes, and returns the last report.
pub(crate) fn wait_until_nodes_agree(
    cluster: &LiveCluster,
    stream: &str,
    timeout: Duration,
) -> Result<Report, ChaosError> {
    // Query each node separately, because replicas within a region must match as well as mirrors.
    let nodes: Vec<(String, String)> = cluster
        .active_nodes()
        .into_iter()
        .map(|index| (cluster.node(index).name.clone(), cluster.endpoint(index)))
        .collect();
    let stream = stream.to_owned();
    cluster.client_runtime.run(async move {
        let region_copies = nodes.into_iter().map(|(name, endpoint)| {
            let client = crate::cluster::single_node_client(endpoint, Duration::from_secs(10))?;
            Ok(RemoteCopy::new(name, stream.clone(), &client))
        });
        let region_copies: Vec<RemoteCopy> = region_copies.collect::<Result<_, ChaosError>>()?;
        let deadline = Instant::now() + timeout;
        loop {
            let report = verify(&stream, &region_copies).await;
            if report.agree || Instant::now() > deadline {
                return Ok(report);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })?
}

/// The result of reading a stream from a single node.
#[derive(Debug, Default)]
pub struct NodeReadResult {
    /// The events received, by lane.
    pub events_by_lane: BTreeMap<String, Vec<StoredEvent>>,
    /// The reason why reading stopped early, if it did.
    pub error: Option<String>,
}

/// Reads the stream from the start, using only the node at `node_index`.
///
/// # Errors
/// Fails if the cluster has shut down.
pub fn read_stream_from_node(
    cluster: &LiveCluster,
    node_index: usize,
    stream: &str,
    timeout: Duration,
) -> Result<NodeReadResult, ChaosError> {
    let (endpoint, stream) = (cluster.endpoint(node_index), stream.to_owned());
    cluster.client_runtime.run(async move {
        let mut events_by_lane = BTreeMap::new();
        let client = crate::cluster::single_node_client(endpoint, timeout)?;
        let read_future = read_stream_into_lanes(&mut events_by_lane, &client, &stream);
        let read_error = match tokio::time::timeout(timeout, read_future).await {
            Ok(read_result) => read_result.err().map(|error| error.to_string()),
            Err(_) => Some(format!("nothing more came within {timeout:?}")),
        };
        Ok(NodeReadResult { events_by_lane, error: read_error })
    })?
}

async fn read_stream(
    endpoints: Vec<String>,
    stream: String,
) -> Result<BTreeMap<String, Vec<StoredEvent>>, ChaosError> {
    let mut lanes = BTreeMap::new();
    read_stream_into_lanes(&mut lanes, &crate::cluster::build_client(endpoints, READ_TIMEOUT)?, &stream)
        .await?;
    Ok(lanes)
}

async fn read_stream_into_lanes(
    lanes: &mut BTreeMap<String, Vec<StoredEvent>>,
    client: &Client,
    stream: &str,
) -> Result<(), ChaosError> {
    let mut consumer = client.consumer(stream, ConsumerOptions::default()).context("a consumer")?;
    loop {
        match consumer
            .next()
            .await
            .map_err(|error| ChaosError::violation(format!("reading to the end: {error}")))?
        {
            Item::Event(event) => lanes.entry(lane_name(&event.lane)).or_default().push(StoredEvent {
                offset: event.offset.0,
                id: event_id_from_value(event.value.as_ref()),
                key: String::from_utf8_lossy(event.key.as_deref().unwrap_or_default()).into_owned(),
                hlc: event.hlc.0,
            }),
            Item::Gap(gap) => return Err(ChaosError::violation(format!("a gap in the end: {gap:?}"))),
            Item::Mark(mark) if mark.caught_up => return Ok(()),
            Item::Mark(_) => {}
        }
    }
}
