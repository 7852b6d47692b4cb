//! Copies the positions of Kafka's consumer groups to the Meridian groups of the same names. A group that has started
//! to read from Meridian is never moved.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_batch::group_ids;
use meridian_sdk::{GroupScope, Reason, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset, Partition, StreamName};

use crate::error::{ImportError, none_if};
use crate::journal_entry::{GroupRecord, JournalRecord};
use crate::kafka::{CommittedOffset, Group, TopicPartition};
use crate::offset_map::KafkaOffset;
use crate::partition::{ImportContext, PartitionCopier};
use crate::selection::Selection;

/// Minimum time between position updates of a group that still has members in Kafka. Updates are throttled because such
/// a group cannot switch yet, and each update writes two journal entries.
const POSITION_SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The migration status of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The group's id in Kafka.
    pub group: String,
    /// Whether the group can switch to Meridian.
    pub state: GroupState,
    /// Whether the group has members in Kafka.
    pub has_members: bool,
}

impl GroupStatus {
    /// Returns whether the group is known to still need the topics in Kafka.
    pub(crate) fn blocks_publishers(&self) -> bool {
        self.state == GroupState::AwaitingCopy || (self.has_members && self.state != GroupState::Unknown)
    }
}

/// Whether a group can switch to Meridian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupState {
    /// The group has members in Kafka.
    InKafka,
    /// The group has no members, but has read events that are not copied yet.
    AwaitingCopy,
    /// The group has no members, and would resume on Meridian at the same event.
    Ready,
    /// The group reads or has read from Meridian, so its positions are no longer updated.
    Moved,
    /// The group has members in Kafka and also reads from Meridian.
    InBoth,
    /// The Kafka group id is too long for a Meridian name, or its escaped form equals another group's id.
    BadName,
    /// A Meridian work queue has the group's name.
    Queue,
    /// The group has members in Kafka but no committed offsets, so its topics are unknown.
    Unknown,
}

/// A group's offset and commit metadata in each lane of a stream.
type Positions = BTreeMap<Lane, (Offset, String)>;
/// A stream name and a group name.
type GroupKey = (String, String);
/// The earliest retained offset of each lane of a stream.
type LaneStarts = HashMap<Lane, Offset>;

/// This run's state for synchronising group positions.
#[derive(Default)]
pub(crate) struct GroupSync {
    /// The positions last set for each group, and when.
    last_set: HashMap<GroupKey, (Instant, Positions)>,
    /// Groups that were seen with members on Meridian. The import no longer sets their positions, even while those
    /// members restart.
    had_members: HashSet<GroupKey>,
    /// Groups that the journal records as switched to Meridian.
    moved: HashSet<GroupKey>,
    /// The cached earliest retained offsets of each stream, and when they were fetched.
    starts: HashMap<String, (Instant, LaneStarts)>,
    /// Groups that the user was already warned about, because their position precedes the earliest retained event.
    warned_behind: HashSet<GroupKey>,
}

impl GroupSync {
    /// Updates the groups' positions. `copiers` has each imported partition with its end offset in Kafka.
    pub async fn sync(
        &mut self,
        shared: &ImportContext,
        selection: &Selection,
        groups: Vec<Group>,
        copiers: &HashMap<&TopicPartition, (&Arc<PartitionCopier>, KafkaOffset)>,
    ) -> Result<Vec<GroupStatus>, ImportError> {
        let listed = shared.client.admin().list_groups(None).await?.into_iter();
        let listed = listed.map(|item| {
            ((item.stream.unwrap_or_default().stream, item.group), (item.members, item.is_queue))
        });
        let local: HashMap<GroupKey, (u32, bool)> = listed.collect();
        // A group that was deleted on Meridian is imported again.
        self.last_set.retain(|key, _| local.contains_key(key));
        self.had_members.retain(|key| local.contains_key(key));
        self.moved.retain(|key| local.contains_key(key));
        self.had_members
            .extend(local.iter().filter(|(_, (members, _))| *members > 0).map(|(key, _)| key.clone()));

        // Evict expired lane starts, and those of streams that other clients also publish to. In such a stream a
        // group's imported position stops advancing, so retention can overtake it.
        let mixed = copiers.values().filter(|(copier, _)| copier.state().tail.mixed_from.is_some());
        let mixed: HashSet<&str> = mixed.map(|(copier, _)| copier.stream.as_str()).collect();
        self.starts.retain(|stream, (at, _)| {
            at.elapsed() < POSITION_SYNC_INTERVAL && !mixed.contains(stream.as_str())
        });

        let ids: HashSet<String> = groups.iter().map(|group| group.name.clone()).collect();
        let mut rows = Vec::new();
        for Group { name, has_members, positions, .. } in groups {
            if has_members && positions.is_empty() {
                rows.push(GroupStatus { group: name, state: GroupState::Unknown, has_members });
                continue;
            }
            let (mut by_stream, mut is_awaiting_copy) = (BTreeMap::<&str, Positions>::new(), false);
            for (partition_id, CommittedOffset { next, metadata }) in positions {
                let Some((copier, end)) = copiers.get(&partition_id) else { continue };
                is_awaiting_copy |= copier.state().next < next.min(*end);
                by_stream
                    .entry(&copier.stream)
                    .or_default()
                    .insert(copier.lane, (copier.translate_offset(next), metadata));
            }
            if by_stream.is_empty() {
                continue;
            }
            let Some(local_name) = local_group_name(&name, &ids) else {
                rows.push(GroupStatus { group: name, state: GroupState::BadName, has_members });
                continue;
            };
            let (mut has_moved, mut is_queue) = (false, false);
            for (stream, mut desired) in by_stream {
                let key = (stream.to_owned(), local_name.to_string());
                if local.get(&key).is_some_and(|(_, is_queue)| *is_queue) {
                    is_queue = true;
                    continue;
                }
                let is_behind = !self.moved.contains(&key)
                    && clamp_to_retained(&mut desired, self.lane_starts(shared, stream).await?);
                let scope = selection.is_global(&name).then_some(GroupScope::Global);
                if !self.set_positions(shared, key.clone(), scope, desired, has_members).await? {
                    has_moved = true;
                } else if is_behind && self.warned_behind.insert(key) {
                    shared.warn(format!(
                        "group {name} resumes at the earliest retained event of stream {stream}, because \
                         some of the group's unread events were already deleted. Configure the group's \
                         members with auto.offset.reset=earliest, in case more events are deleted before \
                         they start"
                    ));
                }
            }
            let state = match (has_moved, has_members) {
                _ if is_queue => GroupState::Queue,
                (true, true) => GroupState::InBoth,
                (true, false) => GroupState::Moved,
                (false, true) => GroupState::InKafka,
                (false, false) if is_awaiting_copy => GroupState::AwaitingCopy,
                (false, false) => GroupState::Ready,
            };
            rows.push(GroupStatus { group: name, state, has_members });
        }
        Ok(rows)
    }

    async fn lane_starts(
        &mut self,
        shared: &ImportContext,
        stream: &str,
    ) -> Result<&LaneStarts, ImportError> {
        if !self.starts.contains_key(stream) {
            let retained = shared.client.admin().retention(stream, None).await?.lanes;
            let starts = retained
                .iter()
                .filter_map(|item| Some((Lane::try_from(item.lane.as_ref()?).ok()?, Offset(item.first))));
            self.starts.insert(stream.to_owned(), (Instant::now(), starts.collect()));
        }
        Ok(&self.starts[stream].1)
    }

    /// Sets a group's positions in one stream. Returns `false` if the group already reads from Meridian.
    async fn set_positions(
        &mut self,
        shared: &ImportContext,
        key: GroupKey,
        scope: Option<GroupScope>,
        desired: Positions,
        can_wait: bool,
    ) -> Result<bool, ImportError> {
        let (admin, journal) = (shared.client.admin(), &shared.journal);
        let (stream, group) = (key.0.as_str(), key.1.as_str());
        if self.moved.contains(&key) {
            return Ok(false);
        }
        let is_used = self.had_members.contains(&key);
        let is_fresh = self.last_set.get(&key).is_some_and(|(offsets, last)| {
            *last == desired || (can_wait && offsets.elapsed() < POSITION_SYNC_INTERVAL)
        });
        let Some(first) = desired.keys().next().copied().filter(|_| is_used || !is_fresh) else {
            return Ok(true);
        };
        let (local, is_new) = match none_if(Reason::GroupNotFound, admin.get_group(stream, group).await)? {
            Some(local) => (local, false),
            None => admin.create_group(stream, group, StartFrom::Start, scope).await?,
        };
        if let Some(scope) = scope.filter(|_| local.scope() != v1::GroupScope::Global) {
            // An earlier run created the group without `--global-groups`.
            admin.set_group_scope(stream, group, scope).await?;
        }
        let (target, created_ms) = ((stream, first.stream), local.created_ms);
        let to_record = |offsets, has_moved| JournalRecord::Group {
            name: group.to_owned(),
            is: GroupRecord { created_ms, at: offsets, has_moved },
        };
        let recorded =
            journal.state().stream(first.stream).and_then(|recorded| recorded.groups.get(group).cloned());
        let recorded = recorded.filter(|recorded| !is_new && recorded.created_ms == created_ms);
        let (had_moved, imported) =
            recorded.map(|recorded| (recorded.has_moved, recorded.at)).unwrap_or_default();
        let committed = local
            .committed
            .iter()
            .filter_map(|item| Some((Lane::try_from(item.lane.as_ref()?).ok()?, Offset(item.next))));
        let committed: Vec<(Lane, Offset)> =
            committed.filter(|(lane, _)| desired.contains_key(lane)).collect();
        if had_moved || (!is_new && (is_used || has_moved_locally(&committed, &imported, &desired))) {
            if !had_moved {
                journal.append(target, to_record(Vec::new(), true)).await?;
            }
            self.moved.insert(key);
            return Ok(false);
        }
        // Record both the old and the new positions before changing them, so that the journal matches the group even
        // if this run is killed midway.
        let offsets: Vec<(Partition, Offset)> =
            desired.iter().map(|(lane, (next, _))| (lane.partition, *next)).collect();
        let mut old_and_new = offsets.clone();
        old_and_new.extend(committed.iter().map(|(lane, next)| (lane.partition, *next)));
        journal.append(target, to_record(old_and_new, false)).await?;
        let mut cursor = Cursor::start(first.stream);
        desired.iter().for_each(|(lane, (next, _))| cursor.set(lane.origin, lane.partition, *next));
        let notes = desired.iter().filter(|(_, (_, note))| !note.is_empty());
        let notes =
            notes.map(|(lane, (_, note))| v1::LaneNote { lane: Some((*lane).into()), note: note.clone() });
        let is_set = admin.set_positions(stream, group, &cursor, notes.collect()).await?;
        if is_set {
            journal.append(target, to_record(offsets, false)).await?;
            self.last_set.insert(key, (Instant::now(), desired));
        }
        Ok(is_set)
    }
}

/// Advances positions to the earliest retained offsets, and returns whether any changed. Without this, Kafka clients
/// would get an out-of-range error and by default skip to the end, missing unread events.
fn clamp_to_retained(positions: &mut Positions, starts: &LaneStarts) -> bool {
    let mut was_clamped = false;
    for (lane, (next, _)) in positions {
        if let Some(start) = starts.get(lane).filter(|start| **start > *next) {
            (*next, was_clamped) = (*start, true);
        }
    }
    was_clamped
}

/// Returns a Kafka group's name on Meridian, which the Kafka listener also uses. Returns `None` if the id is too long,
/// or if its escaped name is in `kafka_group_ids`.
fn local_group_name(id: &str, ids: &HashSet<String>) -> Option<StreamName> {
    group_ids::name_of(id).ok().filter(|name| name.as_str() == id || !ids.contains(name.as_str()))
}

/// Returns whether something other than an import changed the group's offsets on Meridian, such as a commit or a reset.
/// In a partition with no imported offset, a change is detected only if the group is further ahead than in Kafka.
fn has_moved_locally(
    local: &[(Lane, Offset)],
    imported: &[(Partition, Offset)],
    desired: &Positions,
) -> bool {
    local.iter().any(|(lane, next)| {
        if imported.iter().any(|(partition, _)| *partition == lane.partition) {
            !imported.contains(&(lane.partition, *next))
        } else {
            desired.get(lane).is_some_and(|(desired, _)| desired < next)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_invalid_group_id_unless_name_collides() {
        let ids = HashSet::from(["billing", "my group", "a b", "_kafka.a_20b"].map(str::to_owned));
        let local = |id: &str| local_group_name(id, &ids).map(|name| name.to_string());
        assert_eq!(local("billing").as_deref(), Some("billing"));
        assert_eq!(local("my group").as_deref(), Some("_kafka.my_20group"));
        assert_eq!(local("_kafka.a_20b").as_deref(), Some("_kafka.a_20b"));
        assert_eq!((local("a b"), local(&" ".repeat(81))), (None, None));
    }

    #[test]
    fn rewinds_group_only_from_imported_position() {
        let lane = Lane::default();
        let has_moved = |imported: &[u64], in_kafka| {
            let imported: Vec<_> = imported.iter().map(|next| (lane.partition, Offset(*next))).collect();
            has_moved_locally(
                &[(lane, Offset(10))],
                &imported,
                &Positions::from([(lane, (Offset(in_kafka), String::new()))]),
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
        let at = |offsets: [u64; 3]| -> Positions {
            (0..).zip(offsets).map(|(item, next)| (lane(item), (Offset(next), "note".to_owned()))).collect()
        };
        let starts = LaneStarts::from([(lane(0), Offset(7)), (lane(1), Offset(7))]);
        let mut positions = at([3, 9, 0]);
        assert!(clamp_to_retained(&mut positions, &starts));
        assert_eq!(positions, at([7, 9, 0]));
        assert!(!clamp_to_retained(&mut positions, &starts));
    }

    #[test]
    fn known_kafka_readers_block_publishers() {
        let blocks =
            |state, has_members| GroupStatus { group: String::new(), state, has_members }.blocks_publishers();
        assert!(
            blocks(GroupState::Queue, true)
                && blocks(GroupState::BadName, true)
                && blocks(GroupState::AwaitingCopy, false)
        );
        assert!(!blocks(GroupState::Queue, false) && !blocks(GroupState::Unknown, true));
    }
}
