//! Forwards the group requests of a tenant with a failover domain to the domain's home, and disconnects its clients from
//! a region that is cut off. All other requests go straight to `dispatch`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _, stream};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{self, ApiKey, ListGroupsResponse, ResponseHeader};
use kafka_protocol::protocol::{Decodable, StrBytes};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep};

use crate::backend::{Caller, DomainView};
use crate::coordinator::{GroupName, GroupRegistry};
use crate::dispatch::{self, DispatchError, Request};
use crate::groups::routing::{SingleGroupRequest, keep_or_release_group, split_by_group};
use crate::messages::{LENGTH_PREFIX_BYTES, codec_error};
use crate::session::Session;
use crate::stamps::Stamps;
use crate::{group_ids, transactions, versions};

/// How long a request waits for a home. Most moves end sooner, and some clients retry an error only a few times.
const HOME_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CONCURRENT_GROUPS: usize = 16;
/// No node coordinates groups in this term, so each handler returns NOT_COORDINATOR in its own response format.
const INACTIVE_TERM: u64 = 0;

/// The Kafka groups that a node coordinates, for its own clients and for those of other nodes. Clones share state.
#[derive(Clone)]
pub struct GroupCoordinator<C: Caller>(pub(crate) Arc<GroupRegistry<C>>);

impl<C: Caller> Default for GroupCoordinator<C> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<C: Caller> GroupCoordinator<C> {
    /// Handles a request from [`Caller::forward_to_home`], and returns the response frame.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the request is malformed, or is not a supported group request.
    pub async fn answer_forwarded(
        &self,
        caller: &C,
        client_address: IpAddr,
        forwarded: v1::ForwardKafkaRequest,
    ) -> Result<Bytes, ApiError> {
        let invalid_error = |message: String| ApiError::new(Reason::InvalidArgument, message);
        let (key, version, body) = (forwarded.api_key as i16, forwarded.api_version as i16, forwarded.body);
        let api_key = versions::find_supported_api(key, version)
            .filter(|key| {
                *key == ApiKey::ListGroups
                    || split_by_group(*key, version, &body).is_ok_and(|parts| parts.len() == 1)
            })
            .ok_or_else(|| {
                invalid_error(format!("Kafka API {key} version {version}: not a valid request for one group"))
            })?;
        let session =
            Session::new(caller.bind_to_term(forwarded.domain_term), client_address, self.0.clone())
                .with_stamps(Stamps::Forwarded(forwarded.stamp))
                .for_request(Some(StrBytes::from_string(forwarded.client_id)));
        let request = Request { api_key, version, correlation_id: forwarded.correlation_id, body };
        answer_here(&session, request).await.map_err(|error| invalid_error(error.to_string()))
    }
}

/// Like [`dispatch::answer`], for a client of any tenant.
///
/// # Errors
/// Also fails when this region is cut off. Every client refreshes its metadata after a disconnect.
pub(crate) async fn answer<C: Caller>(
    session: &Session<C>,
    request: Request,
) -> Result<Option<Vec<Bytes>>, DispatchError> {
    if session.caller().domain_term().is_none() {
        return dispatch::answer(session, request).await;
    }
    let is_redirected = matches!(request.api_key, ApiKey::Metadata | ApiKey::FindCoordinator)
        && !session.caller().redirect_brokers().is_empty();
    tokio::select! {
        biased;
        () = session.caller().wait_until_cut_off(), if !is_redirected => Err(DispatchError::CutOff),
        response = Box::pin(answer_in_domain(session, request)) => response,
    }
}

async fn answer_in_domain<C: Caller>(
    session: &Session<C>,
    request: Request,
) -> Result<Option<Vec<Bytes>>, DispatchError> {
    let deadline = Instant::now() + HOME_WAIT_TIMEOUT;
    if request.api_key == ApiKey::ListGroups {
        return Ok(Some(vec![list_groups(session, &request, deadline).await?.freeze()]));
    }
    let parts = split_by_group(request.api_key, request.version, &request.body)
        .map_err(|error| request.decoding_error(error))?;
    let domain = if parts.is_empty() { None } else { session.caller().failover_domain() };
    let Some(domain) = domain else { return dispatch::answer(session, request).await };
    let answers: Vec<_> = parts
        .into_iter()
        .map(|part| Box::pin(answer_for_group(session, &domain, &request, part, deadline)))
        .collect();
    let results: Vec<_> = stream::iter(answers).buffered(MAX_CONCURRENT_GROUPS).collect().await;
    let frames = results.into_iter().collect::<Result<Vec<Bytes>, DispatchError>>()?;
    Ok(Some(if frames.len() == 1 { frames } else { vec![merge_responses(&request, frames)?.freeze()] }))
}

async fn answer_here<C: Caller>(session: &Session<C>, request: Request) -> Result<Bytes, DispatchError> {
    let chunks = dispatch::answer(session, request).boxed().await?;
    Ok(chunks.unwrap_or_default().concat().into())
}

async fn answer_for_group<C: Caller>(
    session: &Session<C>,
    domain: &DomainView,
    whole_request: &Request,
    part: SingleGroupRequest,
    deadline: Instant,
) -> Result<Bytes, DispatchError> {
    let request = Request { body: part.body.clone(), ..*whole_request };
    let transactional_id = if request.api_key == ApiKey::TxnOffsetCommit {
        let mut copy = Request { body: part.body.clone(), ..request };
        Some(copy.decode::<messages::TxnOffsetCommitRequest>()?.transactional_id)
    } else {
        None
    };
    let stamp = transactional_id.as_ref().and_then(|id| session.stamps().stamp(id));
    let is_regional = Box::pin(keep_or_release_group(session, domain, &part)).await;
    if is_regional == Ok(true) {
        return answer_here(session, request).await;
    }
    if is_regional.is_ok()
        && let Ok(group) = group_ids::parse_group_name(&part.group_id)
        && let Some(frame) = send_to_home(session, group.as_str(), &request, stamp, deadline).await.pop()
    {
        if let Some(id) = &transactional_id
            && may_need_token(&decode_response(&request, &frame)?)
        {
            transactions::refresh_token(session, id).await;
        }
        return Ok(frame);
    }
    answer_here(&session.bind_to_term(INACTIVE_TERM), request).await
}

fn may_need_token(response: &messages::TxnOffsetCommitResponse) -> bool {
    let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.any(|partition| partition.error_code == ResponseError::CoordinatorLoadInProgress.code())
}

/// Returns the responses of the home's coordinators, or none if the home is unavailable until `deadline`. The request may
/// run twice, as it does when a client retries after a disconnect.
async fn send_to_home<C: Caller>(
    session: &Session<C>,
    group: &str,
    request: &Request,
    stamp: Option<v1::TransactionStamp>,
    deadline: Instant,
) -> Vec<Bytes> {
    while let Some(domain_term) = session.caller().domain_term() {
        let forwarded = v1::ForwardKafkaRequest {
            domain_term,
            group: group.to_owned(),
            client_id: session.client_id().to_owned(),
            api_key: request.api_key as i32,
            api_version: request.version.into(),
            correlation_id: request.correlation_id,
            body: request.body.clone(),
            stamp,
            ..Default::default()
        };
        match session.caller().forward_to_home(forwarded).await {
            Ok(frames) => return frames,
            Err(error) => {
                tracing::debug!(%group, %error, "failed to forward a Kafka group request to the tenant's home")
            }
        }
        if Instant::now() >= deadline {
            break;
        }
        sleep(RETRY_INTERVAL).await;
    }
    Vec::new()
}

/// Adds the home's groups to this region's. Clients ask every broker, so each keeps only its own share.
async fn list_groups<C: Caller>(
    session: &Session<C>,
    request: &Request,
    deadline: Instant,
) -> Result<BytesMut, DispatchError> {
    let regional_frame = answer_here(session, Request { body: request.body.clone(), ..*request }).await?;
    let mut response: ListGroupsResponse = decode_response(request, &regional_frame)?;
    let frames = send_to_home(session, "", request, None, deadline).await;
    if frames.is_empty() {
        response.error_code = ResponseError::CoordinatorLoadInProgress.code();
    }
    for frame in frames {
        let mut listed: ListGroupsResponse = decode_response(request, &frame)?;
        if listed.error_code != 0 {
            return request.encode_response(&listed);
        }
        listed.groups.retain(|group| GroupName::resolve(session.caller(), &group.group_id).is_ok());
        response.groups.extend(listed.groups);
    }
    response.groups.sort_by(|a, b| a.group_id.as_str().cmp(b.group_id.as_str()));
    response.groups.dedup_by(|a, b| a.group_id == b.group_id);
    request.encode_response(&response)
}

fn decode_response<M: Decodable>(request: &Request, frame: &Bytes) -> Result<M, DispatchError> {
    let mut bytes = frame.slice(LENGTH_PREFIX_BYTES.min(frame.len())..);
    ResponseHeader::decode(&mut bytes, request.api_key.response_header_version(request.version))
        .and_then(|_| M::decode(&mut bytes, request.version))
        .map_err(|error| request.encoding_error(codec_error(error)))
}

/// Combines the responses to the parts from [`split_by_group`].
fn merge_responses(request: &Request, frames: Vec<Bytes>) -> Result<BytesMut, DispatchError> {
    macro_rules! concatenate {
        ($message:ident, $list:ident) => {{
            let mut merged = messages::$message::default();
            for frame in frames {
                merged.$list.extend(decode_response::<messages::$message>(request, &frame)?.$list);
            }
            request.encode_response(&merged)
        }};
    }
    match request.api_key {
        ApiKey::OffsetFetch => concatenate!(OffsetFetchResponse, groups),
        ApiKey::DescribeShareGroupOffsets => concatenate!(DescribeShareGroupOffsetsResponse, groups),
        ApiKey::DescribeGroups => concatenate!(DescribeGroupsResponse, groups),
        ApiKey::DeleteGroups => concatenate!(DeleteGroupsResponse, results),
        ApiKey::ConsumerGroupDescribe => concatenate!(ConsumerGroupDescribeResponse, groups),
        ApiKey::ShareGroupDescribe => concatenate!(ShareGroupDescribeResponse, groups),
        _ => Err(request.encoding_error(codec_error("this API cannot name several groups"))),
    }
}
