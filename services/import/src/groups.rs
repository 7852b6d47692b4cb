//! The positions of Kafka's groups, in the bus's groups of their names. Must never move one that has begun to read here.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use meridian_batch::group_ids;
use meridian_sdk::{Admin, Reason, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset, StreamName};

use crate::error::{ImportError, unless};
use crate::kafka::{Committed, Group, Place};
use crate::offset_map::KafkaOffset;
use crate::partition::PartitionCopy;

/// How a group stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRow {
    /// Its id in Kafka.
    pub group: String,
    /// Whether it can switch.
    pub state: GroupState,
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
}

/// A group's positions in a stream, each with its note.
type Positions = BTreeMap<Lane, (Offset, String)>;
/// A stream's name, and a group's.
type Key = (String, String);

/// What this run knows of the bus's groups.
#[derive(Default)]
pub(crate) struct Groups {
    /// What it has set last.
    set: HashMap<Key, Positions>,
    /// Those that were seen with members. They stay as they are also while these restart.
    moved: HashSet<Key>,
}

impl Groups {
    /// Brings the positions up to date, in the partitions that are copied: each with its end in Kafka.
    pub async fn copy(
        &mut self,
        admin: &Admin,
        groups: Vec<Group>,
        copies: &HashMap<&Place, (&Arc<PartitionCopy>, KafkaOffset)>,
    ) -> Result<Vec<GroupRow>, ImportError> {
        let here = admin.list_groups(None).await?.into_iter();
        let here =
            here.map(|of| ((of.stream.unwrap_or_default().stream, of.group), of.members > 0 || of.is_queue));
        let here: HashMap<Key, bool> = here.collect();
        // One that was deleted here is copied again.
        self.set.retain(|key, _| here.contains_key(key));
        self.moved.retain(|key| here.contains_key(key));
        self.moved.extend(here.into_iter().filter(|(_, is_in_use)| *is_in_use).map(|(key, _)| key));

        let ids: HashSet<String> = groups.iter().map(|group| group.name.clone()).collect();
        let mut rows = Vec::new();
        for Group { name, has_members, positions } in groups {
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
                rows.push(GroupRow { group: name, state: GroupState::BadName });
                continue;
            };
            let mut has_moved = false;
            for (stream, wanted) in by_stream {
                has_moved |= !self.set(admin, (stream.to_owned(), own.to_string()), wanted).await?;
            }
            let state = match (has_moved, has_members) {
                (true, true) => GroupState::InBoth,
                (true, false) => GroupState::Moved,
                (false, true) => GroupState::InKafka,
                (false, false) if waits => GroupState::Waits,
                (false, false) => GroupState::Ready,
            };
            rows.push(GroupRow { group: name, state });
        }
        Ok(rows)
    }

    /// False: it reads here.
    async fn set(&mut self, admin: &Admin, key: Key, wanted: Positions) -> Result<bool, ImportError> {
        let (stream, group) = (&key.0, &key.1);
        if self.moved.contains(&key) {
            return Ok(false);
        }
        let before = self.set.get(&key);
        let Some(first) = wanted.keys().next().filter(|_| before != Some(&wanted)) else { return Ok(true) };
        let here = match unless(Reason::GroupNotFound, admin.get_group(stream, group).await)? {
            Some(here) => here,
            None => admin.create_group(stream, group, StartFrom::Start, None).await?.0,
        };
        if has_gone_on(&here.committed, before, &wanted) {
            return Ok(false);
        }
        let mut cursor = Cursor::start(first.stream);
        wanted.iter().for_each(|(lane, (next, _))| cursor.set(lane.origin, lane.partition, *next));
        let notes = wanted.iter().filter(|(_, (_, note))| !note.is_empty());
        let notes =
            notes.map(|(lane, (_, note))| v1::LaneNote { lane: Some((*lane).into()), note: note.clone() });
        let is_set = admin.set_positions(stream, group, &cursor, notes.collect()).await?;
        if is_set {
            self.set.insert(key, wanted);
        }
        Ok(is_set)
    }
}

/// The name of a group here, by which the Kafka listener finds it too. `ids`: of all groups, of which no two may share their positions.
fn name_here(id: &str, ids: &HashSet<String>) -> Option<StreamName> {
    group_ids::name_of(id).ok().filter(|name| name.as_str() == id || !ids.contains(name.as_str()))
}

/// Whether somebody else has brought a group further here than it is in Kafka: members that came and went unseen, or readers that are none.
fn has_gone_on(here: &[v1::CommittedLane], set: Option<&Positions>, wanted: &Positions) -> bool {
    here.iter().any(|committed| {
        let Some(lane) = committed.lane.as_ref().and_then(|lane| Lane::try_from(lane).ok()) else {
            return false;
        };
        let of = |positions: &Positions| positions.get(&lane).map(|(next, _)| next.0);
        of(wanted).is_some_and(|wanted| wanted < committed.next) && set.and_then(of) != Some(committed.next)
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
        let at = |next| Positions::from([(Lane::default(), (Offset(next), String::new()))]);
        let here = [v1::CommittedLane { lane: Some(Lane::default().into()), next: 10, ..Default::default() }];
        assert!(!has_gone_on(&here, None, &at(10)) && !has_gone_on(&here, None, &at(12)));
        assert!(!has_gone_on(&here, Some(&at(10)), &at(3)), "it was reset in Kafka");
        assert!(has_gone_on(&here, Some(&at(7)), &at(8)) && has_gone_on(&here, None, &at(8)));
    }
}
