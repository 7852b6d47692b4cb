//! Handlers for Kafka's group APIs.
//!
//! `coordinator` tracks members and their subscriptions. The backend checks permissions and stores committed offsets. A
//! Kafka group's offsets for a stream are stored in that stream's Meridian consumer group of the same name (the *native
//! group*).

mod aliases;
mod all_regions;
mod commit;
mod consumer;
mod delete;
mod fetch;
mod filtered;
mod find_coordinator;
mod lists;
mod membership;
mod native_groups;
mod notes;
mod permissions;
pub(crate) mod routing;
mod share;
mod transactional;

pub(crate) use commit::offset_commit;
pub(crate) use consumer::{consumer_group_describe, consumer_group_heartbeat};
pub(crate) use delete::{delete_groups, offset_delete};
pub(crate) use fetch::offset_fetch;
pub(crate) use find_coordinator::find_coordinator;
pub(crate) use lists::{describe_groups, list_groups};
pub(crate) use membership::{heartbeat, join_group, leave_group, sync_group};
pub(crate) use share::{
    alter_share_group_offsets, delete_share_group_offsets, describe_share_group_offsets, list_queue_settings,
    load_share_group_settings, prepare_queue_for_settings, share_acknowledge, share_fetch,
    share_group_describe, share_group_heartbeat,
};
pub(crate) use transactional::txn_offset_commit;

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;
use meridian_coordination::kafka::assignors::TopicPartition;
use uuid::Uuid;

/// Protocol type of groups whose members consume topics.
const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

/// Converts a value to the string type of Kafka messages.
fn str_bytes(text: impl ToString) -> StrBytes {
    StrBytes::from_string(text.to_string())
}

/// Copies a string, so that group state does not keep the request buffer alive.
fn copy_to_arc_str(text: &str) -> Arc<str> {
    text.into()
}

/// Groups partition numbers by topic id.
fn partitions_by_topic<'a>(
    assigned_partitions: impl Iterator<Item = &'a TopicPartition>,
) -> BTreeMap<Uuid, Vec<i32>> {
    group_by_topic(assigned_partitions.map(|assignment| (*assignment, assignment.partition)))
}

/// Groups per-partition values by topic id.
fn group_by_topic<T>(entries: impl Iterator<Item = (TopicPartition, T)>) -> BTreeMap<Uuid, Vec<T>> {
    let mut topics: BTreeMap<Uuid, Vec<T>> = BTreeMap::new();
    for (partition, value) in entries {
        topics.entry(partition.topic).or_default().push(value);
    }
    topics
}

fn error_code(result: Result<(), ResponseError>) -> i16 {
    result.err().map_or(0, |error| error.code())
}

#[cfg(test)]
mod tests;
