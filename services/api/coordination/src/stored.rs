//! How a shard's log keeps groups: the keys of rows, and what is in them. Pure.
//!
//! A key is kind u8 ‖ tenant u32 ‖ the group's name ‖ 0 ‖ stream u64, and of positions partition u32, all big-endian: kind 0 is the group with its
//! members ([`v1::StoredGroup`]), kind 1 how far a partition is handled ([`v1::StoredPositions`]). Kinds 2 to 4 are of work queues (`queue/rows.rs`),
//! kind 5 is of transactions (`transactions.rs`), and kind 6 of Kafka membership (`kafka/stored.rs`).

use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_storage::KeptRow;
use meridian_types::{Cursor, Hlc, Offset, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::{Message as _, v1};

use super::colocation::Colocation;
use super::group::{Group, Member, Owned, Positions};
use super::queue_settings::Settings;

pub(super) const GROUP: u8 = 0;
const POSITIONS: u8 = 1;
const SETTLED: u8 = 2;
const JOBS: u8 = 3;
const LETTERS: u8 = 4;

/// Identifies a consumer group or work queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    pub tenant: TenantId,
    pub name: String,
    pub stream: StreamId,
}

impl GroupId {
    fn key(&self, kind: u8) -> Vec<u8> {
        let mut key = tenant_key(kind, self.tenant);
        key.extend_from_slice(self.name.as_bytes());
        key.push(0);
        key.extend_from_slice(&self.stream.0.to_be_bytes());
        key
    }

    /// Returns the key of the group's main row.
    pub fn group_key(&self) -> Vec<u8> {
        self.key(GROUP)
    }

    /// Returns the key prefix of the group's committed positions.
    pub fn positions_key(&self) -> Vec<u8> {
        self.key(POSITIONS)
    }

    /// Returns the key prefix of a queue's rows of settled events.
    pub fn settled_key(&self) -> Vec<u8> {
        self.key(SETTLED)
    }

    /// Returns the key prefix of a queue's job pages.
    pub fn jobs_key(&self) -> Vec<u8> {
        self.key(JOBS)
    }

    /// Returns the key of a queue's dead-letter state.
    pub fn letters_key(&self) -> Vec<u8> {
        self.key(LETTERS)
    }

    /// Parses a key that [`GroupId::group_key`] returned.
    pub fn read(key: &[u8]) -> Option<Self> {
        let is_whole = |id: &Self| key.len() == id.group_key().len();
        Self::of_row(key).and_then(|(kind, id)| (kind == GROUP && is_whole(&id)).then_some(id))
    }

    /// Returns a row's kind and group, or `None` if this release does not know the key as a group's.
    pub(super) fn of_row(key: &[u8]) -> Option<(u8, Self)> {
        let (&[kind, a, b, c, d], rest) = key.split_first_chunk::<5>()?;
        let (name, rest) = rest.split_at(rest.iter().position(|byte| *byte == 0)?);
        let name = std::str::from_utf8(name).ok()?.to_owned();
        let stream = StreamId(u64::from_be_bytes(*rest[1..].first_chunk::<8>()?));
        let id = Self { tenant: TenantId(u32::from_be_bytes([a, b, c, d])), name, stream };
        (kind <= LETTERS).then_some((kind, id))
    }
}

/// Returns the key prefix of a tenant's groups.
pub fn groups_of(tenant: TenantId) -> Vec<u8> {
    tenant_key(GROUP, tenant)
}

/// Returns the key prefix of a tenant's groups with this name, across all streams.
pub fn groups_named(tenant: TenantId, name: &str) -> Vec<u8> {
    [&groups_of(tenant)[..], name.as_bytes(), &[0]].concat()
}

/// Returns the key prefix of all groups.
pub fn all_groups() -> Vec<u8> {
    vec![GROUP]
}

fn tenant_key(kind: u8, tenant: TenantId) -> Vec<u8> {
    [&[kind][..], &tenant.0.to_be_bytes()].concat()
}

/// Returns the row that marks a group as deleted. For a global group, it also informs the other regions.
pub fn deleted(id: &GroupId, term: u64, is_global: bool) -> KeptRow {
    let scope = scope(is_global).into();
    row(id.group_key(), &v1::StoredGroup { term, deleted: true, scope, ..v1::StoredGroup::default() })
}

fn scope(is_global: bool) -> v1::GroupScope {
    if is_global { v1::GroupScope::Global } else { v1::GroupScope::Region }
}

pub(super) fn row(key: Vec<u8>, value: &impl meridian_wire::Message) -> KeptRow {
    KeptRow { key: key.into(), value: value.encode_to_vec().into() }
}

impl Group {
    /// The row of the group and its members.
    pub fn row(&self, id: &GroupId) -> KeptRow {
        let member = |(id, member): (&std::sync::Arc<str>, &Member)| v1::StoredMember {
            member: id.to_string(),
            instance: member.instance.clone(),
            host: member.host.clone(),
            session_timeout_ms: u64::try_from(member.session_timeout.as_millis()).unwrap_or(u64::MAX),
        };
        let ids: Vec<&std::sync::Arc<str>> = self.members.keys().collect();
        let number = |owner: &std::sync::Arc<str>| ids.binary_search(&owner).ok();
        let owner = |owned: &Owned| v1::StoredOwner {
            epoch: owned.epoch,
            member: owned.by.as_ref().and_then(number).map_or(0, |number| number as u32 + 1),
            repeated_before_hlc: owned.repeated_before.0,
        };
        let stored = v1::StoredGroup {
            term: self.term,
            deleted: false,
            deletion_protection: self.deletion_protection,
            scope: scope(self.is_global).into(),
            created_ms: self.created.0,
            start: self.start.to_bytes().into(),
            generation: self.generation,
            members: self.members.iter().map(member).collect(),
            owners: self.owned.iter().map(owner).collect(),
            taken_from: self.taken_from.map_or(0, |region| u32::from(region.0)),
            queue: self.queue.as_ref().map(Settings::to_message),
            min_term: self.min_term,
            oldest_partition_count: self.colocation.oldest_count(),
        };
        row(id.group_key(), &stored)
    }

    /// The row of a partition's positions.
    pub fn positions_row(&self, id: &GroupId, partition: Partition) -> Option<KeptRow> {
        let positions = self.positions.get(&partition)?;
        let lane = |(origin, next): (&Origin, &Offset)| v1::StoredPosition {
            origin: Some((*origin).into()),
            next: next.0,
            note: positions.notes.get(origin).cloned().unwrap_or_default(),
        };
        let stored = v1::StoredPositions {
            term: self.term,
            committed_ms: positions.committed.0,
            lanes: positions.next.iter().map(lane).collect(),
        };
        let key = [&id.positions_key()[..], &partition.0.to_be_bytes()].concat();
        Some(row(key, &stored))
    }

    /// Rebuilds a group from its rows, and restarts its members' sessions at `now`. Returns `None` if the group is
    /// deleted or was stored by a newer version.
    pub fn of_rows(stored: &v1::StoredGroup, positions: &[KeptRow], now: Instant) -> Option<Self> {
        if stored.deleted {
            return None;
        }
        let is_global = stored.scope == i32::from(v1::GroupScope::Global);
        let start = Cursor::from_bytes(&stored.start).ok()?;
        let mut group = Self::new(stored.term, is_global, Timestamp(stored.created_ms), start);
        group.deletion_protection = stored.deletion_protection;
        (group.generation, group.min_term) = (stored.generation, stored.min_term);
        group.taken_from = u16::try_from(stored.taken_from).ok().filter(|region| *region > 0).map(RegionId);
        group.queue = stored.queue.as_ref().map(Settings::of);
        group.colocation = Colocation::since(stored.oldest_partition_count);
        for member in &stored.members {
            group.admit(
                member.member.as_str().into(),
                (member.instance.clone(), member.host.clone()),
                Duration::from_millis(member.session_timeout_ms),
                now,
            );
        }
        let owner = |owner: &v1::StoredOwner| {
            let by = (owner.member as usize).checked_sub(1).and_then(|at| stored.members.get(at));
            Owned::by(
                owner.epoch,
                by.map(|member| member.member.as_str().into()),
                Hlc(owner.repeated_before_hlc),
            )
        };
        group.owned = stored.owners.iter().map(owner).collect();
        for row in positions {
            let partition = row.key.last_chunk::<4>().map(|last| Partition(u32::from_be_bytes(*last)));
            let kept =
                v1::StoredPositions::decode(&row.value[..]).ok().filter(|kept| kept.term == stored.term);
            let (Some(partition), Some(kept)) = (partition, kept) else { continue };
            let mut positions = Positions { committed: Timestamp(kept.committed_ms), ..Positions::default() };
            for v1::StoredPosition { origin, next, note } in kept.lanes {
                let Ok(origin) = meridian_wire::origin(origin.as_ref()) else { continue };
                positions.next.insert(origin, Offset(next));
                if !note.is_empty() {
                    group.noted += note.len();
                    positions.notes.insert(origin, note);
                }
            }
            group.positions.insert(partition, positions);
        }
        Some(group)
    }
}

/// Decodes the value of a group's main row.
pub fn read_group(value: &Bytes) -> Option<v1::StoredGroup> {
    v1::StoredGroup::decode(&value[..]).ok()
}

/// Returns the commit time in a row of positions.
pub fn committed_ms(row: &KeptRow) -> Option<u64> {
    Some(v1::StoredPositions::decode(&row.value[..]).ok()?.committed_ms)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::group::{Commit, Committed, Moment, Now, Sign};
    use super::*;

    #[test]
    fn a_group_comes_back_as_it_was_kept() {
        let id = GroupId { tenant: TenantId(3), name: "billing".into(), stream: StreamId(9) };
        let now = Now { instant: Instant::now(), time: Timestamp(50) };
        let mut group = Group::new(2, true, Timestamp(40), Cursor::start(id.stream));
        for member in ["a", "b"] {
            let sign = Sign {
                member: member.into(),
                instance: format!("pod-{member}"),
                host: "here".into(),
                session_timeout: Duration::from_secs(7),
                holds: BTreeSet::new(),
                knows: 0,
                leaves: false,
            };
            group.hear(sign, 3, Moment { now, last: &|_| Hlc::ZERO }).unwrap();
        }
        let mut cursor = Cursor::start(id.stream);
        cursor.set(Origin::first(RegionId(2)), Partition(1), Offset(77));
        let holds: Vec<_> = ["a", "b"]
            .iter()
            .flat_map(|member| group.of(member))
            .map(|its| (its.partition, its.epoch))
            .collect();
        let lane = cursor.lanes().next().unwrap().0;
        let notes = [(lane, "here".to_owned())].into();
        let commit = Commit { holds: &holds, cursor: &cursor, notes: &notes, may_go_back: false };
        group.commit("a", commit, 3, Timestamp(60));
        let stored = read_group(&group.row(&id).value).unwrap();
        let positions: Vec<KeptRow> =
            (0..3).filter_map(|no| group.positions_row(&id, Partition(no))).collect();
        assert_eq!(positions.len(), 1);
        let again = Group::of_rows(&stored, &positions, now.instant).unwrap();
        let committed = Committed { lane, next: Offset(77), at: Timestamp(60), note: "here" };
        assert_eq!(again.committed_lanes().collect::<Vec<_>>(), [committed]);
        assert_eq!((again.noted, group.noted), (4, 4));
        assert_eq!((again.cursor(|_| true), again.committed()), (cursor, Timestamp(60)));
        let its = |group: &Group| {
            ["a", "b"].map(|member| {
                group.of(member).iter().map(|its| (its.partition, its.epoch)).collect::<Vec<_>>()
            })
        };
        assert_eq!(its(&again), its(&group));
        assert_eq!(again.row(&id), group.row(&id));

        let other_term = v1::StoredGroup { term: 3, ..stored.clone() };
        assert!(Group::of_rows(&other_term, &positions, now.instant).unwrap().positions.is_empty());
        assert_eq!(Group::of_rows(&v1::StoredGroup { deleted: true, ..stored }, &[], now.instant), None);
    }

    #[test]
    fn keys_name_their_groups() {
        let id = GroupId { tenant: TenantId(0x0102_0304), name: "a.b".into(), stream: StreamId(5) };
        let key = id.group_key();
        // Existing logs use this format, so it must not change.
        assert_eq!(key, [&[0, 1, 2, 3, 4][..], b"a.b", &[0], &5_u64.to_be_bytes()].concat());
        assert!(key.starts_with(&groups_of(id.tenant)));
        assert!(
            key.starts_with(&groups_named(id.tenant, "a.b"))
                && !key.starts_with(&groups_named(id.tenant, "a"))
        );
        assert_eq!(GroupId::read(&key), Some(id.clone()));
        assert_eq!(GroupId::read(&id.positions_key()), None);
        assert_eq!(GroupId::read(&key[..9]), None);
        assert_eq!(GroupId::read(&[&key[..], &[0]].concat()), None);
        let jobs = [&id.jobs_key()[..], &[0, 7]].concat();
        assert_eq!(GroupId::of_row(&jobs), Some((JOBS, id)));
    }
}
