//! Asks a region what it says: any of its nodes answers for all.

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

/// How long a region may take.
const ANSWER_WITHIN: Duration = Duration::from_millis(2_500);
/// After how long without an answer the next node is asked as well.
const NEXT_AFTER: Duration = Duration::from_millis(700);

/// Why a node does not tell of its region.
pub(super) enum Silence {
    /// It is of version 0.1.0.
    Older,
    /// It is not reached, or refuses.
    Because(String),
}

/// Asks a region, this one too.
///
/// # Errors
/// Why it says nothing.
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
    // Not all nodes of this region the same one.
    let first = admin.me().node.0 as usize % nodes.len();
    nodes.rotate_left(first);
    nodes.sort_by_key(|node| Some(node.id) != question.speaker);
    let asked = tokio::time::timeout(ANSWER_WITHIN, ask_any(admin, nodes, question.since_ms)).await;
    asked.unwrap_or_else(|_| Err(format!("no response within {:.1} s", ANSWER_WITHIN.as_secs_f64())))
}

/// One node after the other, and the next one already while one takes its time.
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

/// Asks one node for its region's word.
pub(super) async fn ask_node(admin: &Admin, node: NodeId, since_ms: u64) -> Result<v1::RegionWord, Silence> {
    let because = |why: String| Silence::Because(format!("node {node}: {why}"));
    let channel = admin.channels().channel(node).map_err(|error| because(error.why))?;
    let request = v1::TellRegionRequest { from: Some(admin.me().to_hello()), to_node: node.0, since_ms };
    match WorldServiceClient::new(channel).tell_region(request).await {
        Ok(answer) => Ok(answer.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(Silence::Older),
        // An error of Meridian says it itself, one of the connection in its causes.
        Err(status) => Err(because(match ApiError::from_status(&status) {
            Some(error) => error.message,
            None => causes(&status),
        })),
    }
}
