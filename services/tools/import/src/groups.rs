//! Copies the positions of Kafka's consumer groups to the Meridian groups of the same names. A group that has started
//! to read from Meridian is never moved.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_batch::group_ids;
use meridian_sdk::{GroupScope, Reason, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset, Partition, StreamName};

use crate::choice::Choice;
use crate::error::{ImportError, unless};
use crate::kafka::{Committed, Group, Place};
use crate::notes::{NotedGroup, Says};
use crate::offset_map::KafkaOffset;
use crate::partition::{PartitionCopy, Shared};

/// The minimum time between position updates of a group that has members in Kafka. Such a group cannot switch yet, and
/// each update writes two journal entries.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);

/// The migration status of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRow {
    /// The group's id in Kafka.
    pub group: String,
    /// Whether the group can switch to Meridian.
    pub state: GroupState,
    /// Whether the group has members in Kafka.
    pub has_members: bool,
}

impl GroupRow {
    /// Returns whether the group is known to still need the topics in Kafka.
    pub(crate) fn holds_publishers(&self) -> bool {
        self.state == GroupState::Waits || (self.has_members && self.state != GroupState::Unknown)
    }
}

/// Whether a group can switch to Meridian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupState {
    /// The group has members in Kafka.
    InKafka,
    /// The group has no members, but has read events that are not copied yet.
    Waits,
    /// The group has no members, and would resume on Meridian at the same event.
    Ready,
    /// The group reads or has read from Meridian, so its positions are no longer updated.
    Moved,
    /// The group has members in Kafka and also reads from Meridian.
    InBoth,
    /// The id is too long for a Meridian name, or its escaped name is another group's id.
    BadName,
    /// A Meridian work queue has the group's name.
    Queue,
    /// The group has members in Kafka but no committed offsets, so its topics are unknown.
    Unknown,
}

/// A group's offset and commit metadata in each lane of a stream.
type Positions = BTreeMap<Lane, (Offset, String)>;
/// A stream name and a group name.
type Key = (String, String);
/// The earliest retained offset of each lane of a stream.
type Starts = HashMap<Lane, Offset>;

/// This run's state for synchronising group positions.
#[derive(Default)]
pub(crate) struct Groups {
    /// The positions last set for each group, and when.
    set: HashMap<Key, (Instant, Positions)>,
    /// Groups that were seen with members on Meridian. They are left alone even while those members restart.
    used: HashSet<Key>,
    /// Groups that the journal records as switched to Meridian.
    moved: HashSet<Key>,
    /// The cached lane starts of each stream, and when they were fetched.
    starts: HashMap<String, (Instant, Starts)>,
    /// Groups that were already reported for being behind the retained events.
    behind: HashSet<Key>,
}

impl Groups {
    /// Updates the groups' positions. `copiers` has each imported partition with its end offset in Kafka.
    pub async fn copy(
        &mut self,
        shared: &Shared,
        choice: &Choice,
        groups: Vec<Group>,
        copies: &HashMap<&Place, (&Arc<PartitionCopy>, KafkaOffset)>,
    ) -> Result<Vec<GroupRow>, ImportError> {
        let listed = shared.client.admin().list_groups(None).await?.into_iter();
        let listed =
            listed.map(|of| ((of.stream.unwrap_or_default().stream, of.group), (of.members, of.is_queue)));
        let here: HashMap<Key, (u32, bool)> = listed.collect();
        // A group that was deleted on Meridian is imported again.
        self.set.retain(|key, _| here.contains_key(key));
        self.used.retain(|key| here.contains_key(key));
        self.moved.retain(|key| here.contains_key(key));
        self.used.extend(here.iter().filter(|(_, (members, _))| *members > 0).map(|(key, _)| key.clone()));

        // Do not cache the starts of streams with other publishers. A group's position there stops advancing, so
        // retention catches up with it.
        let mixed = copies.values().filter(|(copy, _)| copy.state().tail.mixed_from.is_some());
        let mixed: HashSet<&str> = mixed.map(|(copy, _)| copy.stream.as_str()).collect();
        self.starts.retain(|stream, (at, _)| at.elapsed() < FOLLOW_EVERY && !mixed.contains(stream.as_str()));

        let ids: HashSet<String> = groups.iter().map(|group| group.name.clone()).collect();
        let mut rows = Vec::new();
        for Group { name, has_members, positions, .. } in groups {
            if has_members && positions.is_empty() {
                rows.push(GroupRow { group: name, state: GroupState::Unknown, has_members });
                continue;
            }
            let (mut by_stream, mut waits) = (BTreeMap::<&str, Positions>::new(), false);
            for (place, Committed { next, note }) in positions {
                let Some((copy, end)) = copies.get(&place) else { continue };
                waits |= copy.state().next < next.min(*end);
                by_stream.entry(&copy.stream).or_default().insert(copy.lane, (copy.position(next), note));
            }
            if by_stream.is_empty() {
                continue;
            }
            let Some(own) = name_here(&name, &ids) else {
                rows.push(GroupRow { group: name, state: GroupState::BadName, has_members });
                continue;
            };
            let (mut has_moved, mut is_queue) = (false, false);
            for (stream, mut wanted) in by_stream {
                let key = (stream.to_owned(), own.to_string());
                if here.get(&key).is_some_and(|(_, is_queue)| *is_queue) {
                    is_queue = true;
                    continue;
                }
                let is_behind = !self.moved.contains(&key)
                    && keep_within(&mut wanted, self.starts(shared, stream).await?);
                let scope = choice.is_global(&name).then_some(GroupScope::Global);
                if !self.set(shared, key.clone(), scope, wanted, has_members).await? {
                    has_moved = true;
                } else if is_behind && self.behind.insert(key) {
                    shared.remark(format!(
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
                (false, false) if waits => GroupState::Waits,
                (false, false) => GroupState::Ready,
            };
            rows.push(GroupRow { group: name, state, has_members });
        }
        Ok(rows)
    }

    async fn starts(&mut self, shared: &Shared, stream: &str) -> Result<&Starts, ImportError> {
        if !self.starts.contains_key(stream) {
            let kept = shared.client.admin().retention(stream, None).await?.lanes;
            let starts = kept
                .iter()
                .filter_map(|of| Some((Lane::try_from(of.lane.as_ref()?).ok()?, Offset(of.first))));
            self.starts.insert(stream.to_owned(), (Instant::now(), starts.collect()));
        }
        Ok(&self.starts[stream].1)
    }

    /// Sets a group's positions in one stream. Returns `false` if the group already reads from Meridian.
    async fn set(
        &mut self,
        shared: &Shared,
        key: Key,
        scope: Option<GroupScope>,
        wanted: Positions,
        can_wait: bool,
    ) -> Result<bool, ImportError> {
        let (admin, journal) = (shared.client.admin(), &shared.journal);
        let (stream, group) = (key.0.as_str(), key.1.as_str());
        if self.moved.contains(&key) {
            return Ok(false);
        }
        let is_used = self.used.contains(&key);
        let is_fresh = self
            .set
            .get(&key)
            .is_some_and(|(at, set)| *set == wanted || (can_wait && at.elapsed() < FOLLOW_EVERY));
        let Some(first) = wanted.keys().next().copied().filter(|_| is_used || !is_fresh) else {
            return Ok(true);
        };
        let (here, is_new) = match unless(Reason::GroupNotFound, admin.get_group(stream, group).await)? {
            Some(here) => (here, false),
            None => admin.create_group(stream, group, StartFrom::Start, scope).await?,
        };
        if let Some(scope) = scope.filter(|_| here.scope() != v1::GroupScope::Global) {
            // An earlier run created the group without `--global-groups`.
            admin.set_group_scope(stream, group, scope).await?;
        }
        let (target, created_ms) = ((stream, first.stream), here.created_ms);
        let says = |at, has_moved| Says::Group {
            name: group.to_owned(),
            is: NotedGroup { created_ms, at, has_moved },
        };
        let noted = journal.book().of(first.stream).and_then(|noted| noted.groups.get(group).cloned());
        let noted = noted.filter(|noted| !is_new && noted.created_ms == created_ms);
        let (had_moved, put) = noted.map(|noted| (noted.has_moved, noted.at)).unwrap_or_default();
        let committed = here
            .committed
            .iter()
            .filter_map(|of| Some((Lane::try_from(of.lane.as_ref()?).ok()?, Offset(of.next))));
        let committed: Vec<(Lane, Offset)> =
            committed.filter(|(lane, _)| wanted.contains_key(lane)).collect();
        if had_moved || (!is_new && (is_used || has_gone_on(&committed, &put, &wanted))) {
            if !had_moved {
                journal.note(target, says(Vec::new(), true)).await?;
            }
            self.moved.insert(key);
            return Ok(false);
        }
        // Record both the old and new positions first, so that the journal has the group's position whenever this run
        // is killed.
        let at: Vec<(Partition, Offset)> =
            wanted.iter().map(|(lane, (next, _))| (lane.partition, *next)).collect();
        let mut both = at.clone();
        both.extend(committed.iter().map(|(lane, next)| (lane.partition, *next)));
        journal.note(target, says(both, false)).await?;
        let mut cursor = Cursor::start(first.stream);
        wanted.iter().for_each(|(lane, (next, _))| cursor.set(lane.origin, lane.partition, *next));
        let notes = wanted.iter().filter(|(_, (_, note))| !note.is_empty());
        let notes =
            notes.map(|(lane, (_, note))| v1::LaneNote { lane: Some((*lane).into()), note: note.clone() });
        let is_set = admin.set_positions(stream, group, &cursor, notes.collect()).await?;
        if is_set {
            journal.note(target, says(at, false)).await?;
            self.set.insert(key, (Instant::now(), wanted));
        }
        Ok(is_set)
    }
}

/// Advances positions to the earliest retained offsets, and returns whether any changed. Otherwise Kafka clients would
/// be out of range, and by default skip to the end past unread events.
fn keep_within(positions: &mut Positions, starts: &Starts) -> bool {
    let mut was_before = false;
    for (lane, (next, _)) in positions {
        if let Some(start) = starts.get(lane).filter(|start| **start > *next) {
            (*next, was_before) = (*start, true);
        }
    }
    was_before
}

/// Returns a group's name on Meridian, which the Kafka listener also uses. `ids` has all group ids, so that no two
/// groups map to the same name.
fn name_here(id: &str, ids: &HashSet<String>) -> Option<StreamName> {
    group_ids::name_of(id).ok().filter(|name| name.as_str() == id || !ids.contains(name.as_str()))
}

/// Returns whether something other than an import moved the group: unobserved members, a commit without membership, or
/// a reset. In a partition with no `imported` position, this is detected only if the group is further ahead than in
/// Kafka.
fn has_gone_on(here: &[(Lane, Offset)], put: &[(Partition, Offset)], wanted: &Positions) -> bool {
    here.iter().any(|(lane, next)| {
        if put.iter().any(|(partition, _)| *partition == lane.partition) {
            !put.contains(&(lane.partition, *next))
        } else {
            wanted.get(lane).is_some_and(|(wanted, _)| wanted < next)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_that_is_no_name_is_escaped_unless_another_group_is_called_so() {
        let ids = HashSet::from(["billing", "my group", "a b", "_kafka.a_20b"].map(str::to_owned));
        let here = |id: &str| name_here(id, &ids).map(|name| name.to_string());
        assert_eq!(here("billing").as_deref(), Some("billing"));
        assert_eq!(here("my group").as_deref(), Some("_kafka.my_20group"));
        assert_eq!(here("_kafka.a_20b").as_deref(), Some("_kafka.a_20b"));
        assert_eq!((here("a b"), here(&" ".repeat(81))), (None, None));
    }

    #[test]
    fn a_group_goes_back_only_from_where_the_import_has_put_it() {
        let lane = Lane::default();
        let has_moved = |put: &[u64], in_kafka| {
            let put: Vec<_> = put.iter().map(|next| (lane.partition, Offset(*next))).collect();
            has_gone_on(
                &[(lane, Offset(10))],
                &put,
                &Positions::from([(lane, (Offset(in_kafka), String::new()))]),
            )
        };
        assert!(!has_moved(&[], 10) && !has_moved(&[], 12));
        assert!(!has_moved(&[10], 3), "it was reset in Kafka");
        assert!(!has_moved(&[20, 10], 3), "a run was killed while it put it");
        assert!(has_moved(&[7], 8) && has_moved(&[], 8));
        assert!(has_moved(&[20], 20), "it was reset here");
    }

    #[test]
    fn no_group_is_put_before_what_is_kept() {
        let lane = |partition| Lane { partition: Partition(partition), ..Lane::default() };
        let at = |offsets: [u64; 3]| -> Positions {
            (0..).zip(offsets).map(|(of, next)| (lane(of), (Offset(next), "note".to_owned()))).collect()
        };
        let starts = Starts::from([(lane(0), Offset(7)), (lane(1), Offset(7))]);
        let mut positions = at([3, 9, 0]);
        assert!(keep_within(&mut positions, &starts));
        assert_eq!(positions, at([7, 9, 0]));
        assert!(!keep_within(&mut positions, &starts));
    }

    #[test]
    fn members_in_kafka_hold_publishers_back_if_they_are_known_to_read_the_topics() {
        let holds =
            |state, has_members| GroupRow { group: String::new(), state, has_members }.holds_publishers();
        assert!(
            holds(GroupState::Queue, true)
                && holds(GroupState::BadName, true)
                && holds(GroupState::Waits, false)
        );
        assert!(!holds(GroupState::Queue, false) && !holds(GroupState::Unknown, true));
    }
}
