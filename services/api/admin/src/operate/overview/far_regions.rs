//! Fetches a region's status report. Any of its nodes can report for the whole region.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_metadata::catalog::NodeRow;
use meridian_types::{NodeId, RegionId};
use meridian_wire::v1::world_service_client::WorldServiceClient;
use meridian_wire::{ApiError, v1};
use tonic::Code;

use crate::admin::Admin;
use crate::operate::overview::older_nodes::ask_older_region;
use crate::operate::overview::own_region::region_word;
use crate::operate::root_cause::causes;
use meridian_overview::Question;

/// Timeout for a region's report.
const ANSWER_WITHIN: Duration = Duration::from_millis(2_500);
/// Delay before the next node is queried in parallel.
const NEXT_AFTER: Duration = Duration::from_millis(700);

/// The reason why a node returned no report.
pub(super) enum Silence {
    /// The node runs version 0.1.0.
    Older,
    /// The node is unreachable or rejected the request.
    Because(String),
}

/// Returns the status report of any region, including this one.
///
/// # Errors
/// A message that explains why there is no report.
pub(super) async fn ask_region(
    admin: &Admin,
    region: RegionId,
    question: Question,
) -> Result<v1::RegionWord, String> {
    if region == admin.host().home().region {
        let word = region_word(admin, question.since_ms).await;
        return word.map_err(|error| error.message);
    }
    let state = admin.catalog().state();
    let mut nodes: Vec<Arc<NodeRow>> = state.nodes().filter(|node| node.region == region).cloned().collect();
    if nodes.is_empty() {
        return Err("the region has no nodes".to_owned());
    }
    // Spread the queries of this region's nodes over different remote nodes.
    let first = admin.me().node.0 as usize % nodes.len();
    nodes.rotate_left(first);
    nodes.sort_by_key(|node| Some(node.id) != question.speaker);
    let asked = tokio::time::timeout(ANSWER_WITHIN, ask_any(admin, nodes, question.since_ms)).await;
    asked.unwrap_or_else(|_| Err(format!("no response within {:.1} s", ANSWER_WITHIN.as_secs_f64())))
}

/// Queries the nodes in order until one responds. If a node is slow, the next is queried in parallel.
async fn ask_any(admin: &Admin, nodes: Vec<Arc<NodeRow>>, since_ms: u64) -> Result<v1::RegionWord, String> {
    let (mut asked, mut left) = (FuturesUnordered::new(), nodes.iter());
    let (mut is_older, mut why) = (false, String::new());
    loop {
        if let Some(node) = left.next() {
            asked.push(ask_node(admin, node.id, since_ms));
        } else if asked.is_empty() {
            break;
        }
        tokio::select! {
            Some(answer) = asked.next() => match answer {
                Ok(word) => return Ok(word),
                Err(Silence::Older) => is_older = true,
                Err(Silence::Because(reason)) => why = reason,
            },
            () = tokio::time::sleep(NEXT_AFTER), if left.len() > 0 => {}
        }
    }
    if is_older { ask_older_region(&nodes).await } else { Err(why) }
}

/// Requests a region's report from one of its nodes.
pub(super) async fn ask_node(admin: &Admin, node: NodeId, since_ms: u64) -> Result<v1::RegionWord, Silence> {
    let because = |why: String| Silence::Because(format!("node {node}: {why}"));
    let channel = admin.channels().channel(node).map_err(|error| because(error.why))?;
    let request = v1::TellRegionRequest { from: Some(admin.me().to_hello()), to_node: node.0, since_ms };
    match WorldServiceClient::new(channel).tell_region(request).await {
        Ok(answer) => Ok(answer.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(Silence::Older),
        // A Meridian error has a useful message. A connection error has it in its root cause.
        Err(status) => Err(because(match ApiError::from_status(&status) {
            Some(error) => error.message,
            None => causes(&status),
        })),
    }
}
