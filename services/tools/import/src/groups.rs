//! Copies the positions of Kafka's consumer groups to the Meridian groups of the same names. A group that has started
//! to read from Meridian is never moved.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_batch::group_ids;
use meridian_sdk::{GroupScope, Reason, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset, Partition, StreamName};

use crate::error::{ImportError, none_if_not_found};
use crate::journal_entry::{JournalRecord, JournalledGroupState};
use crate::kafka::{CommittedOffset, KafkaGroup, TopicPartition};
use crate::offset_map::KafkaOffset;
use crate::partition::{ImportContext, PartitionCopier};
use crate::selection::ImportSelection;

/// Minimum time between position updates of a group that still has members in Kafka. Updates are throttled because such
/// a group cannot switch to Meridian yet, and each update writes two journal entries.
const POSITION_SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The migration status of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The group's id in Kafka.
    pub kafka_group_id: String,
    /// Whether the group can switch to Meridian.
    pub state: GroupMigrationState,
    /// Whether the group has members in Kafka.
    pub has_members: bool,
}

impl GroupStatus {
    /// Returns whether publishers must not switch to Meridian yet, because this group is known to still need the topics
    /// in Kafka.
    pub(crate) fn blocks_publisher_switch(&self) -> bool {
        self.state == GroupMigrationState::AwaitingEventCopy
            || (self.has_members && self.state != GroupMigrationState::TopicsUnknown)
    }
}

/// Whether a consumer group can switch from Kafka to Meridian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupMigrationState {
    /// The group has members in Kafka.
    ActiveInKafka,
    /// The group has no members, but has read events in Kafka that are not yet copied to Meridian.
    AwaitingEventCopy,
    /// The group has no members, and on Meridian it would resume at the same events as in Kafka.
    ReadyToSwitch,
    /// The group reads or has read from Meridian, so its positions are no longer updated.
    MovedToMeridian,
    /// The group has members in Kafka and also reads from Meridian.
    ActiveInKafkaAndMeridian,
    /// The Kafka group id is too long for a Meridian name, or its escaped form equals another group's id.
    InvalidName,
    /// A Meridian work queue has the group's name.
    NameUsedByQueue,
    /// The group has members in Kafka but no committed offsets, so its topics are unknown.
    TopicsUnknown,
}

/// A group's offset and commit metadata in each lane of a stream.
type GroupPositions = BTreeMap<Lane, (Offset, String)>;
/// A stream name and a group name.
type StreamAndGroup = (String, String);
/// The earliest retained offset of each lane of a stream.
type LaneStarts = HashMap<Lane, Offset>;

/// This run's state for synchronising group positions.
#[derive(Default)]
pub(crate) struct GroupPositionSyncer {
    /// The positions last set for each group, and when.
    last_set_positions: HashMap<StreamAndGroup, (Instant, GroupPositions)>,
    /// Groups that have had members on Meridian. The import no longer sets the positions of such a group, even if the
    /// group briefly has no members during a restart.
    groups_with_meridian_members: HashSet<StreamAndGroup>,
    /// Groups whose consumers have moved from Kafka to Meridian, according to the import journal.
    groups_moved_to_meridian: HashSet<StreamAndGroup>,
    /// The cached earliest retained offsets of each stream, and when they were fetched.
    lane_starts_cache: HashMap<String, (Instant, LaneStarts)>,
    /// Groups that the user was already warned about, because their position precedes the earliest retained event.
    groups_warned_about_deleted_events: HashSet<StreamAndGroup>,
}

impl GroupPositionSyncer {
    /// Updates the groups' positions in Meridian from their offsets in Kafka. `copiers` maps each imported partition to
    /// its copier and its end offset in Kafka.
    pub async fn sync_positions(
        &mut self,
        context: &ImportContext,
        selection: &ImportSelection,
        groups: Vec<KafkaGroup>,
        copiers: &HashMap<&TopicPartition, (&Arc<PartitionCopier>, KafkaOffset)>,
    ) -> Result<Vec<GroupStatus>, ImportError> {
        let listed_groups = context.client.admin().list_groups(None).await?.into_iter();
        let listed_groups = listed_groups.map(|item| {
            ((item.stream.unwrap_or_default().stream, item.group), (item.members, item.is_queue))
        });
        let meridian_groups: HashMap<StreamAndGroup, (u32, bool)> = listed_groups.collect();
        // Forget the groups that were deleted on Meridian, so that they are imported again.
        self.last_set_positions.retain(|group_key, _| meridian_groups.contains_key(group_key));
        self.groups_with_meridian_members.retain(|group_key| meridian_groups.contains_key(group_key));
        self.groups_moved_to_meridian.retain(|group_key| meridian_groups.contains_key(group_key));
        self.groups_with_meridian_members.extend(
            meridian_groups
                .iter()
                .filter(|(_, (members, _))| *members > 0)
                .map(|(group_key, _)| group_key.clone()),
        );

        // Evict a stream's cached lane start offsets if they have expired, or if the stream has publishers besides the
        // import. In such a stream, a group's imported position stops advancing, so retention can move a lane's start
        // past that position.
        let streams_with_other_publishers = copiers
            .values()
            .filter(|(copier, _)| copier.state().copy_position.first_interleaved_offset.is_some());
        let streams_with_other_publishers: HashSet<&str> =
            streams_with_other_publishers.map(|(copier, _)| copier.stream.as_str()).collect();
        self.lane_starts_cache.retain(|stream, (fetched_at, _)| {
            fetched_at.elapsed() < POSITION_SYNC_INTERVAL
                && !streams_with_other_publishers.contains(stream.as_str())
        });

        let kafka_group_ids: HashSet<String> = groups.iter().map(|group| group.name.clone()).collect();
        let mut statuses = Vec::new();
        for KafkaGroup { name, has_members, positions, .. } in groups {
            if has_members && positions.is_empty() {
                statuses.push(GroupStatus {
                    kafka_group_id: name,
                    state: GroupMigrationState::TopicsUnknown,
                    has_members,
                });
                continue;
            }
            let (mut positions_by_stream, mut is_awaiting_copy) =
                (BTreeMap::<&str, GroupPositions>::new(), false);
            for (partition_id, CommittedOffset { next_offset, metadata }) in positions {
                let Some((copier, end)) = copiers.get(&partition_id) else { continue };
                is_awaiting_copy |= copier.state().next_kafka_offset < next_offset.min(*end);
                positions_by_stream
                    .entry(&copier.stream)
                    .or_default()
                    .insert(copier.lane, (copier.kafka_to_stream_offset(next_offset), metadata));
            }
            if positions_by_stream.is_empty() {
                continue;
            }
            let Some(local_name) = meridian_group_name(&name, &kafka_group_ids) else {
                statuses.push(GroupStatus {
                    kafka_group_id: name,
                    state: GroupMigrationState::InvalidName,
                    has_members,
                });
                continue;
            };
            let (mut has_moved, mut is_queue) = (false, false);
            for (stream, mut desired_positions) in positions_by_stream {
                let group_key = (stream.to_owned(), local_name.to_string());
                if meridian_groups.get(&group_key).is_some_and(|(_, is_queue)| *is_queue) {
                    is_queue = true;
                    continue;
                }
                let is_behind_retention = !self.groups_moved_to_meridian.contains(&group_key)
                    && clamp_to_retained_offsets(
                        &mut desired_positions,
                        self.lane_starts(context, stream).await?,
                    );
                let scope = selection.is_global_group(&name).then_some(GroupScope::Global);
                if !self
                    .set_positions(context, group_key.clone(), scope, desired_positions, has_members)
                    .await?
                {
                    has_moved = true;
                } else if is_behind_retention && self.groups_warned_about_deleted_events.insert(group_key) {
                    context.warn(format!(
                        "group {name} resumes at the earliest retained event of stream {stream}, because \
                         some events were deleted before the group read them. Set \
                         auto.offset.reset=earliest on the group's consumers, in case their committed \
                         offsets go out of range before they start"
                    ));
                }
            }
            let state = match (has_moved, has_members) {
                _ if is_queue => GroupMigrationState::NameUsedByQueue,
                (true, true) => GroupMigrationState::ActiveInKafkaAndMeridian,
                (true, false) => GroupMigrationState::MovedToMeridian,
                (false, true) => GroupMigrationState::ActiveInKafka,
                (false, false) if is_awaiting_copy => GroupMigrationState::AwaitingEventCopy,
                (false, false) => GroupMigrationState::ReadyToSwitch,
            };
            statuses.push(GroupStatus { kafka_group_id: name, state, has_members });
        }
        Ok(statuses)
    }

    async fn lane_starts(
        &mut self,
        context: &ImportContext,
        stream: &str,
    ) -> Result<&LaneStarts, ImportError> {
        if !self.lane_starts_cache.contains_key(stream) {
            let retained_lanes = context.client.admin().retention(stream, None).await?.lanes;
            let lane_start_offsets = retained_lanes
                .iter()
                .filter_map(|item| Some((Lane::try_from(item.lane.as_ref()?).ok()?, Offset(item.first))));
            self.lane_starts_cache.insert(stream.to_owned(), (Instant::now(), lane_start_offsets.collect()));
        }
        Ok(&self.lane_starts_cache[stream].1)
    }

    /// Sets an imported consumer group's positions in one stream. Returns `false` if the group's consumers have already
    /// switched from Kafka to Meridian.
    async fn set_positions(
        &mut self,
        context: &ImportContext,
        group_key: StreamAndGroup,
        scope: Option<GroupScope>,
        desired_positions: GroupPositions,
        can_defer: bool,
    ) -> Result<bool, ImportError> {
        let (admin, journal) = (context.client.admin(), &context.journal);
        let (stream, group) = (group_key.0.as_str(), group_key.1.as_str());
        if self.groups_moved_to_meridian.contains(&group_key) {
            return Ok(false);
        }
        let had_meridian_members = self.groups_with_meridian_members.contains(&group_key);
        let is_up_to_date =
            self.last_set_positions.get(&group_key).is_some_and(|(offsets, last_positions)| {
                *last_positions == desired_positions
                    || (can_defer && offsets.elapsed() < POSITION_SYNC_INTERVAL)
            });
        let Some(first_lane) =
            desired_positions.keys().next().copied().filter(|_| had_meridian_members || !is_up_to_date)
        else {
            return Ok(true);
        };
        let (meridian_group, is_new) =
            match none_if_not_found(Reason::GroupNotFound, admin.get_group(stream, group).await)? {
                Some(meridian_group) => (meridian_group, false),
                None => admin.create_group(stream, group, StartFrom::Start, scope).await?,
            };
        if let Some(scope) = scope.filter(|_| meridian_group.scope() != v1::GroupScope::Global) {
            // Make the group global. An earlier run created it without `--global-groups`.
            admin.set_group_scope(stream, group, scope).await?;
        }
        let (target, created_at_ms) = ((stream, first_lane.stream), meridian_group.created_ms);
        let to_journal_record = |offsets, has_moved_to_meridian| JournalRecord::GroupState {
            name: group.to_owned(),
            record: JournalledGroupState { created_at_ms, imported_offsets: offsets, has_moved_to_meridian },
        };
        let journal_record =
            journal.state().stream(first_lane.stream).and_then(|stream| stream.groups.get(group).cloned());
        let journal_record =
            journal_record.filter(|journal_record| !is_new && journal_record.created_at_ms == created_at_ms);
        let (had_moved, imported_offsets) = journal_record
            .map(|journal_record| (journal_record.has_moved_to_meridian, journal_record.imported_offsets))
            .unwrap_or_default();
        let committed_offsets = meridian_group
            .committed
            .iter()
            .filter_map(|item| Some((Lane::try_from(item.lane.as_ref()?).ok()?, Offset(item.next))));
        let committed_offsets: Vec<(Lane, Offset)> =
            committed_offsets.filter(|(lane, _)| desired_positions.contains_key(lane)).collect();
        if had_moved
            || (!is_new
                && (had_meridian_members
                    || were_offsets_changed_outside_import(
                        &committed_offsets,
                        &imported_offsets,
                        &desired_positions,
                    )))
        {
            if !had_moved {
                journal.append(target, to_journal_record(Vec::new(), true)).await?;
            }
            self.groups_moved_to_meridian.insert(group_key);
            return Ok(false);
        }
        // Record both the old and the new positions before changing them, so that the journal matches the group even
        // if this run is killed midway.
        let offsets: Vec<(Partition, Offset)> =
            desired_positions.iter().map(|(lane, (next_offset, _))| (lane.partition, *next_offset)).collect();
        let mut old_and_new_offsets = offsets.clone();
        old_and_new_offsets
            .extend(committed_offsets.iter().map(|(lane, next_offset)| (lane.partition, *next_offset)));
        journal.append(target, to_journal_record(old_and_new_offsets, false)).await?;
        let mut cursor = Cursor::start(first_lane.stream);
        desired_positions
            .iter()
            .for_each(|(lane, (next_offset, _))| cursor.set(lane.origin, lane.partition, *next_offset));
        let commit_metadata = desired_positions.iter().filter(|(_, (_, note))| !note.is_empty());
        let commit_metadata = commit_metadata
            .map(|(lane, (_, note))| v1::LaneNote { lane: Some((*lane).into()), note: note.clone() });
        let were_positions_set =
            admin.commit_positions(stream, group, &cursor, commit_metadata.collect(), true).await?;
        if were_positions_set {
            journal.append(target, to_journal_record(offsets, false)).await?;
            self.last_set_positions.insert(group_key, (Instant::now(), desired_positions));
        }
        Ok(were_positions_set)
    }
}

/// Moves any position that precedes the earliest retained offset up to that offset, and returns whether any moved.
/// Otherwise Kafka clients would get an out-of-range error and by default skip to the end, missing unread events.
fn clamp_to_retained_offsets(positions: &mut GroupPositions, lane_start_offsets: &LaneStarts) -> bool {
    let mut was_clamped = false;
    for (lane, (next_offset, _)) in positions {
        if let Some(start) = lane_start_offsets.get(lane).filter(|start| **start > *next_offset) {
            (*next_offset, was_clamped) = (*start, true);
        }
    }
    was_clamped
}

/// Returns the Meridian group name for the Kafka group `id`, using the same mapping as the Kafka listener. Returns
/// `None` if the id is too long, or if its escaped name collides with another id in `kafka_group_ids`.
fn meridian_group_name(id: &str, kafka_group_ids: &HashSet<String>) -> Option<StreamName> {
    group_ids::group_name_for_kafka_id(id)
        .ok()
        .filter(|name| name.as_str() == id || !kafka_group_ids.contains(name.as_str()))
}

/// Returns whether something other than an import changed the group's offsets on Meridian, such as a commit or a reset.
/// In a partition with no imported offset, a change is detected only if the group is further ahead than in Kafka.
fn were_offsets_changed_outside_import(
    committed_offsets: &[(Lane, Offset)],
    imported_offsets: &[(Partition, Offset)],
    desired_positions: &GroupPositions,
) -> bool {
    committed_offsets.iter().any(|(lane, next_offset)| {
        if imported_offsets.iter().any(|(partition, _)| *partition == lane.partition) {
            !imported_offsets.contains(&(lane.partition, *next_offset))
        } else {
            desired_positions.get(lane).is_some_and(|(desired_offset, _)| desired_offset < next_offset)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_invalid_group_id_unless_name_collides() {
        let kafka_group_ids =
            HashSet::from(["billing", "my group", "a b", "_kafka.a_20b"].map(str::to_owned));
        let to_meridian_name =
            |id: &str| meridian_group_name(id, &kafka_group_ids).map(|name| name.to_string());
        assert_eq!(to_meridian_name("billing").as_deref(), Some("billing"));
        assert_eq!(to_meridian_name("my group").as_deref(), Some("_kafka.my_20group"));
        assert_eq!(to_meridian_name("_kafka.a_20b").as_deref(), Some("_kafka.a_20b"));
        assert_eq!((to_meridian_name("a b"), to_meridian_name(&" ".repeat(81))), (None, None));
    }

    #[test]
    fn rewinds_group_only_from_imported_position() {
        let lane = Lane::default();
        let has_moved = |imported_offsets: &[u64], kafka_offset| {
            let imported_offsets: Vec<_> =
                imported_offsets.iter().map(|next_offset| (lane.partition, Offset(*next_offset))).collect();
            were_offsets_changed_outside_import(
                &[(lane, Offset(10))],
                &imported_offsets,
                &GroupPositions::from([(lane, (Offset(kafka_offset), String::new()))]),
            )
        };
        assert!(!has_moved(&[], 10) && !has_moved(&[], 12));
        assert!(!has_moved(&[10], 3), "the group was reset in Kafka");
        assert!(!has_moved(&[20, 10], 3), "a run was killed while it put it");
        assert!(has_moved(&[7], 8) && has_moved(&[], 8));
        assert!(has_moved(&[20], 20), "the group was reset in Meridian");
    }

    #[test]
    fn clamps_positions_to_retained_events() {
        let lane = |partition| Lane { partition: Partition(partition), ..Lane::default() };
        let positions_at = |offsets: [u64; 3]| -> GroupPositions {
            (0..)
                .zip(offsets)
                .map(|(item, next_offset)| (lane(item), (Offset(next_offset), "note".to_owned())))
                .collect()
        };
        let lane_start_offsets = LaneStarts::from([(lane(0), Offset(7)), (lane(1), Offset(7))]);
        let mut positions = positions_at([3, 9, 0]);
        assert!(clamp_to_retained_offsets(&mut positions, &lane_start_offsets));
        assert_eq!(positions, positions_at([7, 9, 0]));
        assert!(!clamp_to_retained_offsets(&mut positions, &lane_start_offsets));
    }

    #[test]
    fn publishers_cannot_switch_while_groups_read_from_kafka() {
        let blocks_publishers = |state, has_members| {
            GroupStatus { kafka_group_id: String::new(), state, has_members }.blocks_publisher_switch()
        };
        assert!(
            blocks_publishers(GroupMigrationState::NameUsedByQueue, true)
                && blocks_publishers(GroupMigrationState::InvalidName, true)
                && blocks_publishers(GroupMigrationState::AwaitingEventCopy, false)
        );
        assert!(
            !blocks_publishers(GroupMigrationState::NameUsedByQueue, false)
                && !blocks_publishers(GroupMigrationState::TopicsUnknown, true)
        );
    }
}
