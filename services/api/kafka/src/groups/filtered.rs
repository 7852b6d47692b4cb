//! Keeps Kafka consumers out of native groups that have a filter, because Fetch cannot apply one.

use kafka_protocol::ResponseError;

use super::native_groups::{get_consumer_group, run_concurrently};
use crate::Caller;
use crate::coordinator::GroupName;
use crate::coordinator::group::MemberContext;
use crate::session::Session;

pub(super) const FILTERED_GROUP_MESSAGE: &str =
    "the group has a filter on one of these topics, which Kafka consumers cannot apply; use another group ID";

/// Fails if the member adds a stream on which its group has a filter.
pub(super) async fn check_no_filter<C: Caller>(
    session: &Session<C>,
    name: &GroupName,
    member: &MemberContext<C>,
) -> Result<(), ResponseError> {
    let groups = session.groups().active_groups(name);
    // The first member is admitted only once the coordinator of its first stream has accepted the proxy.
    let streams = member.streams.iter().skip(usize::from(groups.is_empty()));
    let lookups = streams
        .filter(|(id, _)| !groups.iter().any(|group| group.reads_stream(**id)))
        .map(|(_, stream)| get_consumer_group(session.caller(), stream.as_str(), &name.name))
        .collect();
    for result in run_concurrently(lookups).await {
        match result {
            Ok(Some(group)) if !group.filter.is_empty() => {
                let stream = group.stream.unwrap_or_default().stream;
                tracing::warn!(group = %name.name, %stream, "rejected a Kafka consumer: {FILTERED_GROUP_MESSAGE}");
                return Err(ResponseError::InconsistentGroupProtocol);
            }
            // One unavailable stream must not keep the group from its others. The coordinator still refuses the proxy of
            // a filtered group, so its positions cannot move.
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}
