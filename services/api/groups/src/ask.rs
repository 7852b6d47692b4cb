//! Routes a request to a group's coordinator, in this region or in the region where the group is active.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use meridian_coordination::stored::GroupId;
use meridian_region::Route;
use meridian_types::{NodeId, RegionId, StreamId, StreamName, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use super::refusals::not_leader;
use crate::manager::GroupManager;
use meridian_reads::gather::SEEK_WITHIN;
use meridian_reads::peers::PeerError;

const SEEK_EVERY: Duration = Duration::from_millis(50);
/// Maximum time that the creation of a global group waits for the other regions to see it.
const KNOWN_WITHIN: Duration = Duration::from_secs(3);
/// Timeout for querying another region about a group.
const FAR_WITHIN: Duration = Duration::from_secs(1);
/// If a region has not responded after this delay, the query is also relayed through the other regions.
const AROUND_AFTER: Duration = Duration::from_millis(300);

/// Detail of GROUP_NOT_FOUND between regions: the term of the deleted group. Nodes before release 0.3.0 omit it.
pub(super) const DELETED_TERM: &str = "deleted_term";

/// Another region's report on a group.
pub(crate) struct Word {
    /// Whether the group is active in the reporting region.
    pub is_active: bool,
    pub group: v1::Group,
    /// The term of a group that the region has deleted. `group` is empty then.
    pub deleted_term: Option<u64>,
}

/// A region responded neither directly nor through a relay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Silent;

/// The report of each other region. `Ok(None)` means that the region has no such group.
pub(crate) type Words = Vec<(RegionId, Result<Option<Word>, Silent>)>;

impl GroupManager {
    /// Sends an operation to the group's coordinator, retrying with its successor if it does not respond. The operation
    /// may run twice if a coordinator dies before responding.
    pub async fn ask_group(&self, id: &GroupId, start: Vec<u8>, ask: Ask) -> Result<Answer, ApiError> {
        let request = v1::AskGroupRequest { start: start.into(), ..request_of(id, ask) };
        Box::pin(self.ask_coordinator(id, request)).await
    }

    async fn ask_coordinator(&self, id: &GroupId, request: v1::AskGroupRequest) -> Result<Answer, ApiError> {
        let deadline = Instant::now() + SEEK_WITHIN;
        let is_passing = |error: &ApiError| match error.reason {
            Reason::NotLeader | Reason::ShardUnreachable => true,
            // The coordinator may see a new stream slightly later than this node.
            Reason::StreamNotFound => {
                error.retry_after.is_some() && self.catalog().state().stream(id.stream).is_some()
            }
            _ => false,
        };
        loop {
            let answer = match self.region().route(self.shard_of_group(id)) {
                Route::Here(_) => self.coordinate(id.clone(), request.clone()).await,
                Route::There(node) => match self.reads().peers().ask_group(node, request.clone()).await {
                    Ok(answer) => told(answer),
                    Err(PeerError::Refused(error)) => Err(error),
                    Err(PeerError::Unreachable(why)) => {
                        tracing::debug!(%node, why, "the group coordinator is unreachable");
                        Err(not_leader())
                    }
                },
                Route::Nowhere => Err(not_leader()),
            };
            match answer {
                Err(error) if is_passing(&error) && Instant::now() < deadline => {
                    tokio::time::sleep(SEEK_EVERY).await;
                }
                answer => return answer,
            }
        }
    }

    /// Handles a group request from another node. A request from this region is served only if this node is the
    /// coordinator. A request from another region is routed, because that region does not know the local leaders.
    pub async fn answer_about_group(
        &self,
        request: v1::AskGroupRequest,
        is_neighbour: bool,
    ) -> v1::AskGroupResponse {
        if request.in_region > 0 {
            return self.pass_on(request).await;
        }
        let (tenant, stream) = (TenantId(request.tenant), StreamId(request.stream_id));
        let id = GroupId { tenant, name: request.group.clone(), stream };
        let answer = match &request.ask {
            _ if StreamName::new(id.name.as_str()).is_err() => {
                Err(ApiError::new(Reason::BadName, "invalid group name"))
            }
            _ if is_neighbour => self.coordinate(id, request).await,
            Some(Ask::Get(_)) => self.ask_coordinator(&id, request).await,
            _ => Err(ApiError::new(
                Reason::PeerRefused,
                "a node of another region cannot change this group: only requests for the group's state \
                 are allowed",
            )),
        };
        let answer = answer.unwrap_or_else(|error| Answer::Error(error.into()));
        v1::AskGroupResponse { answer: Some(answer), in_region: 0 }
    }

    /// Relays a query for a region that cannot reach the target region directly.
    async fn pass_on(&self, request: v1::AskGroupRequest) -> v1::AskGroupResponse {
        let in_region = request.in_region;
        let nodes = self.reads().nodes_in(|region| u32::from(region.0) == in_region);
        // Clear `in_region`, so that the target responds itself and nothing is relayed twice.
        let asked = self.ask_nodes(nodes, v1::AskGroupRequest { in_region: 0, ..request });
        let answer = tokio::time::timeout(FAR_WITHIN, asked).await.ok().flatten();
        let answer = answer.unwrap_or_else(|| Answer::Error(not_leader().into()));
        v1::AskGroupResponse { answer: Some(answer), in_region }
    }

    /// Waits, up to a timeout, until the other regions have seen a global group. Until then, a member there would
    /// create a regional group.
    pub(crate) async fn until_known_elsewhere(&self, id: &GroupId) {
        let until = Instant::now() + KNOWN_WITHIN;
        let known = self.other_regions().into_iter().map(|region| async move {
            while self.group_seen_in(region, id).await.is_none() && Instant::now() < until {
                tokio::time::sleep(SEEK_EVERY).await;
            }
        });
        join_all(known).await;
    }

    /// Returns the other regions that have nodes. An empty region would never respond.
    fn other_regions(&self) -> BTreeSet<RegionId> {
        let (state, home) = (self.catalog().state(), self.host().home().region);
        state.nodes().map(|node| node.region).filter(|region| *region != home).collect()
    }

    /// Queries all other regions about a group. `is_active_here` tells standby regions that this region has active
    /// members, so they must not take over.
    pub(crate) async fn ask_regions(&self, id: &GroupId, works: bool) -> Words {
        let works_in: u32 = if works { self.host().home().region.0.into() } else { 0 };
        let asked = self.other_regions().into_iter();
        join_all(asked.map(|region| async move { (region, self.word_of_region(region, id, works_in).await) }))
            .await
    }

    /// Returns a region's report on a group, or `None` if the region is unreachable or has no such group.
    pub(crate) async fn group_seen_in(&self, region: RegionId, id: &GroupId) -> Option<Word> {
        self.word_of_region(region, id, 0).await.ok().flatten().filter(|word| word.deleted_term.is_none())
    }

    async fn word_of_region(
        &self,
        region: RegionId,
        id: &GroupId,
        works_in: u32,
    ) -> Result<Option<Word>, Silent> {
        let name = self.catalog().state().region(region).ok_or(Silent)?.name.to_string();
        let ask = Ask::Get(v1::GetGroupRequest::default());
        let request = v1::AskGroupRequest { works_in, ..request_of(id, ask) };
        let there = self.ask_nodes(self.reads().nodes_in(|other| other == region), request.clone());
        let around = async move {
            tokio::time::sleep(AROUND_AFTER).await;
            let home = self.host().home().region;
            let others = self.reads().nodes_in(|other| other != region && other != home);
            self.ask_nodes(others, v1::AskGroupRequest { in_region: region.0.into(), ..request }).await
        };
        let answer = first([there.boxed(), around.boxed()].into_iter().collect());
        match tokio::time::timeout(FAR_WITHIN, answer).await.ok().flatten().ok_or(Silent)? {
            Answer::Group(v1::CreateGroupResponse { group: Some(group), .. }) => {
                Ok(Some(Word { is_active: group.active_region == name, group, deleted_term: None }))
            }
            Answer::Error(error) => {
                let error = ApiError::from_message(&error);
                let deleted_term = error.metadata.get(DELETED_TERM).and_then(|term| term.parse::<u64>().ok());
                let word = Word { is_active: false, group: v1::Group::default(), deleted_term };
                Ok(deleted_term.is_some().then_some(word))
            }
            _ => Ok(None),
        }
    }

    /// Queries `nodes` concurrently, and returns the first definitive response about the target region.
    async fn ask_nodes(&self, nodes: Vec<NodeId>, request: v1::AskGroupRequest) -> Option<Answer> {
        let in_region = request.in_region;
        let ask = |node| {
            let request = request.clone();
            async move {
                let told = self.reads().peers().ask_group(node, request).await.ok()?;
                told.answer.filter(|answer| told.in_region == in_region && is_word(answer))
            }
        };
        first(nodes.into_iter().map(ask).collect()).await
    }
}

/// Returns the first result that is `Some`.
async fn first<T>(mut asked: FuturesUnordered<impl Future<Output = Option<T>>>) -> Option<T> {
    while let Some(answer) = asked.next().await {
        if answer.is_some() {
            return answer;
        }
    }
    None
}

/// Whether the response is the group or GROUP_NOT_FOUND. Any other response means that the node does not know.
fn is_word(answer: &Answer) -> bool {
    match answer {
        Answer::Group(_) => true,
        Answer::Error(error) => ApiError::from_message(error).reason == Reason::GroupNotFound,
        _ => false,
    }
}

/// Builds a request for the group's coordinator.
pub(super) fn request_of(id: &GroupId, ask: Ask) -> v1::AskGroupRequest {
    v1::AskGroupRequest {
        tenant: id.tenant.0,
        stream_id: id.stream.0,
        group: id.name.clone(),
        ask: Some(ask),
        ..v1::AskGroupRequest::default()
    }
}

fn told(answer: v1::AskGroupResponse) -> Result<Answer, ApiError> {
    match answer.answer {
        Some(Answer::Error(error)) => Err(ApiError::from_message(&error)),
        Some(answer) => Ok(answer),
        None => Err(ApiError::new(Reason::Internal, "the group coordinator returned an empty response")),
    }
}
