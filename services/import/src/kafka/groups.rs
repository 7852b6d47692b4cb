//! Which consumer groups there are, and how far they have read.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{BrokerId, DescribeGroupsRequest, ListGroupsRequest, OffsetFetchRequest};

use super::{Kafka, Place, check};
use crate::ImportError;
use crate::offset_map::KafkaOffset;

/// So many groups are asked for at once, each over a connection of its own.
const AT_ONCE: usize = 4;
/// The kind of share groups. They have no positions to copy, but are named while they have members.
const SHARE: &str = "share";

#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub name: String,
    /// As it was before its positions were read: without members they are its last.
    pub has_members: bool,
    pub positions: BTreeMap<Place, Committed>,
}

#[derive(Clone, Debug)]
pub(crate) struct Committed {
    pub next: KafkaOffset,
    /// What its reader keeps beside it.
    pub note: String,
}

impl Kafka {
    /// Those that are wanted. Each broker lists those that it coordinates.
    pub async fn groups(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Group>, ImportError> {
        let brokers: Vec<BrokerId> = self.brokers.lock().keys().copied().collect();
        let mut listed = BTreeMap::new();
        for broker in brokers {
            let answer = self.ask(broker, 0..=4, |_| ListGroupsRequest::default()).await?;
            check(answer.error_code, || "its groups".to_owned())?;
            // Workers of Connect read no topics as a group.
            let reads = |group: &ListedGroup| matches!(group.protocol_type.as_str(), "" | "consumer" | SHARE);
            let wanted = answer.groups.into_iter().filter(|group| reads(group) && is_wanted(&group.group_id));
            listed.extend(wanted.map(|group| (group.group_id.to_string(), (broker, group))));
        }
        let asked: Vec<_> = listed.into_values().map(|(broker, group)| self.group(broker, group)).collect();
        stream::iter(asked).buffered(AT_ONCE).try_collect().await
    }

    async fn group(&self, broker: BrokerId, listed: ListedGroup) -> Result<Group, ImportError> {
        let id = listed.group_id;
        let what = || format!("group {}", id.as_str());
        let has_members = match listed.group_state.as_str() {
            // Before Kafka 2.6 the list does not say.
            "" => {
                let request = |_| DescribeGroupsRequest::default().with_groups(vec![id.clone()]);
                let described = self.ask(broker, 0..=5, request).await?.groups;
                described.iter().try_for_each(|group| check(group.error_code, what))?;
                described.iter().any(|group| !group.members.is_empty())
            }
            state => !matches!(state, "Empty" | "Dead"),
        };
        if listed.protocol_type.as_str() == SHARE {
            return Ok(Group { name: id.to_string(), has_members, positions: BTreeMap::new() });
        }
        let request = |_| OffsetFetchRequest::default().with_group_id(id.clone()).with_topics(None);
        let answer = self.ask(broker, 2..=7, request).await?;
        check(answer.error_code, what)?;
        let mut positions = BTreeMap::new();
        for topic in answer.topics {
            for partition in topic.partitions {
                let Some(next) = KafkaOffset::of(partition.committed_offset) else { continue };
                let note = partition.metadata.unwrap_or_default().to_string();
                positions.insert(Place::of(&topic.name, partition.partition_index), Committed { next, note });
            }
        }
        Ok(Group { name: id.to_string(), has_members, positions })
    }
}
