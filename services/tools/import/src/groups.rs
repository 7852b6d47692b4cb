//! The positions of Kafka's groups, in the bus's groups of their names. Must never move one that has begun to read here.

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

/// A group with members in Kafka cannot switch yet, and each time that it is put takes two notes.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);

/// How a group stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRow {
    /// Its id in Kafka.
    pub group: String,
    /// Whether it can switch.
    pub state: GroupState,
    /// In Kafka.
    pub has_members: bool,
}

impl GroupRow {
    /// Whether it is known to need the topics in Kafka still.
    pub(crate) fn holds_publishers(&self) -> bool {
        self.state == GroupState::Waits || (self.has_members && self.state != GroupState::Unknown)
    }
}

/// Whether a group can switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupState {
    /// It has members in Kafka.
    InKafka,
    /// It has none, and has read what is not copied yet.
    Waits,
    /// It has none, and goes on here with the same event.
    Ready,
    /// It reads here, or has: its positions are its own.
    Moved,
    /// It has members in Kafka and reads here too.
    InBoth,
    /// Its id is too long for a name of the bus, or that name is the id of another group.
    BadName,
    /// A work queue has its name here.
    Queue,
    /// It has members in Kafka and no position, so that it is not known what it reads.
    Unknown,
}

/// A group's positions in a stream, each with its note.
type Positions = BTreeMap<Lane, (Offset, String)>;
/// A stream's name, and a group's.
type Key = (String, String);
/// Where the lanes of a stream begin, as far as they are kept.
type Starts = HashMap<Lane, Offset>;

/// What this run knows of the bus's groups.
#[derive(Default)]
pub(crate) struct Groups {
    /// What it has set last, and when.
    set: HashMap<Key, (Instant, Positions)>,
    /// Those that were seen with members. They stay as they are also while these restart.
    used: HashSet<Key>,
    /// Those of which the notes say that they have moved.
    moved: HashSet<Key>,
    /// By stream, and when that was asked.
    starts: HashMap<String, (Instant, Starts)>,
    /// Those that were named for being behind that.
    behind: HashSet<Key>,
}

impl Groups {
    /// Brings the positions up to date, in the partitions that are copied: each with its end in Kafka.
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
        // One that was deleted here is copied again.
        self.set.retain(|key, _| here.contains_key(key));
        self.used.retain(|key| here.contains_key(key));
        self.moved.retain(|key| here.contains_key(key));
        self.used.extend(here.iter().filter(|(_, (members, _))| *members > 0).map(|(key, _)| key.clone()));

        // Behind events of others a group stays where it is however it reads on in Kafka, so that retention comes nearer.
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

    /// False: it reads here.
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
            // An earlier run created it without `--global-groups`.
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
        // Whenever this run ends, the group is at a place that the notes have.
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

/// Moves positions up to what is kept; whether one was before that. There Kafka's clients would be out of range, and by default go on at the
/// end: behind events that they have not read.
fn keep_within(positions: &mut Positions, starts: &Starts) -> bool {
    let mut was_before = false;
    for (lane, (next, _)) in positions {
        if let Some(start) = starts.get(lane).filter(|start| **start > *next) {
            (*next, was_before) = (*start, true);
        }
    }
    was_before
}

/// The name of a group here, by which the Kafka listener finds it too. `ids`: of all groups, of which no two may share their positions.
fn name_here(id: &str, ids: &HashSet<String>) -> Option<StreamName> {
    group_ids::name_of(id).ok().filter(|name| name.as_str() == id || !ids.contains(name.as_str()))
}

/// Whether somebody else has moved a group here: members that came and went unseen, readers that are none, or a reset. Of a partition in
/// which no import has `put` it, that shows only if it is further here than in Kafka.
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
