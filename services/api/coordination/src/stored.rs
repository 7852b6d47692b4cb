//! The storage format of groups: encodes and decodes their state rows in a shard's log. Performs no I/O.
//!
//! A key is kind u8 ‖ tenant u32 ‖ group name ‖ 0 ‖ stream u64, followed by partition u32 in a positions row. All integers
//! are big-endian. The kinds are:
//!
//! - 0: a group and its members ([`v1::StoredGroup`])
//! - 1: the committed positions of a partition ([`v1::StoredPositions`])
//! - 2 to 4: work queues (`queue/rows.rs`)
//! - 5: transactions (`transactions.rs`)
//! - 6: Kafka group membership (`kafka/stored.rs`)
//! - 7: the commit journal (`commit_journal.rs`)
//! - 8: content keys, in the shards of a restricted stream (`content_key.rs`)
//! - 9: the fence of tenant moves (`tenant_move.rs`)
//! - 12: the marker of the last rewrite for a restricted stream (`groups/restriction.rs`)
//! - 252 and 253: seals and barriers of added partitions ([`meridian_storage::partition_barrier`])
//! - 254: the [`barrier_row`]

use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_storage::StateRow;
use meridian_types::{Cursor, Hlc, Offset, Origin, Partition, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::{Message as _, v1};

use super::colocation::PartitionColocation;
use super::group::{Group, Member, PartitionOwnership, PartitionPositions};
use super::group_filter::GroupFilter;
use super::queue_settings::QueueSettings;
use super::subscription::OriginFilter;

pub(super) const ROW_KIND_GROUP: u8 = 0;
const ROW_KIND_POSITIONS: u8 = 1;
const ROW_KIND_SETTLED_EVENTS: u8 = 2;
const ROW_KIND_JOBS: u8 = 3;
const ROW_KIND_DEAD_LETTERS: u8 = 4;
const ROW_KIND_BARRIER: u8 = 254;

/// Identifies a consumer group or work queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId {
    pub tenant: TenantId,
    pub name: String,
    pub stream: StreamId,
}

impl GroupId {
    fn row_key(&self, kind: u8) -> Vec<u8> {
        let mut key = tenant_key_prefix(kind, self.tenant);
        key.extend_from_slice(self.name.as_bytes());
        key.push(0);
        key.extend_from_slice(&self.stream.0.to_be_bytes());
        key
    }

    /// Returns the key of the group's main row.
    pub fn group_key(&self) -> Vec<u8> {
        self.row_key(ROW_KIND_GROUP)
    }

    /// Returns the key prefix of the group's committed positions.
    pub fn positions_key_prefix(&self) -> Vec<u8> {
        self.row_key(ROW_KIND_POSITIONS)
    }

    /// Returns the key prefix of a queue's rows of settled events.
    pub fn settled_rows_key_prefix(&self) -> Vec<u8> {
        self.row_key(ROW_KIND_SETTLED_EVENTS)
    }

    /// Returns the key prefix of a queue's job pages.
    pub fn jobs_key_prefix(&self) -> Vec<u8> {
        self.row_key(ROW_KIND_JOBS)
    }

    /// Returns the key of a queue's dead-letter state.
    pub fn dead_letters_key(&self) -> Vec<u8> {
        self.row_key(ROW_KIND_DEAD_LETTERS)
    }

    /// Parses a key that [`GroupId::group_key`] returned.
    pub fn from_group_key(key: &[u8]) -> Option<Self> {
        let has_no_suffix = |id: &Self| key.len() == id.group_key().len();
        Self::parse_row_key(key)
            .and_then(|(kind, id)| (kind == ROW_KIND_GROUP && has_no_suffix(&id)).then_some(id))
    }

    /// Parses a row key into the row's kind and its group. Returns `None` if the key is not a group key that this
    /// release knows.
    pub(super) fn parse_row_key(key: &[u8]) -> Option<(u8, Self)> {
        let (&[kind, a, b, c, d], rest) = key.split_first_chunk::<5>()?;
        let (name, rest) = rest.split_at(rest.iter().position(|byte| *byte == 0)?);
        let name = std::str::from_utf8(name).ok()?.to_owned();
        let stream = StreamId(u64::from_be_bytes(*rest[1..].first_chunk::<8>()?));
        let id = Self { tenant: TenantId(u32::from_be_bytes([a, b, c, d])), name, stream };
        (kind <= ROW_KIND_DEAD_LETTERS).then_some((kind, id))
    }
}

/// Returns the key prefix of a tenant's groups.
pub fn tenant_groups_key_prefix(tenant: TenantId) -> Vec<u8> {
    tenant_key_prefix(ROW_KIND_GROUP, tenant)
}

/// Returns the key prefix of the committed positions of a tenant's groups.
pub fn tenant_positions_key_prefix(tenant: TenantId) -> Vec<u8> {
    tenant_key_prefix(ROW_KIND_POSITIONS, tenant)
}

/// Returns the key prefix of the jobs of a tenant's queues.
pub(super) fn tenant_jobs_key_prefix(tenant: TenantId) -> Vec<u8> {
    tenant_key_prefix(ROW_KIND_JOBS, tenant)
}

/// Returns the key prefix of a tenant's groups with this name, across all streams.
pub fn group_name_key_prefix(tenant: TenantId, name: &str) -> Vec<u8> {
    [&tenant_groups_key_prefix(tenant)[..], name.as_bytes(), &[0]].concat()
}

/// Returns the key prefix of all groups.
pub fn all_groups_key_prefix() -> Vec<u8> {
    vec![ROW_KIND_GROUP]
}

fn tenant_key_prefix(kind: u8, tenant: TenantId) -> Vec<u8> {
    [&[kind][..], &tenant.0.to_be_bytes()].concat()
}

/// Returns a row that changes no state. A coordinator writes it to prove that its region is still a domain's home.
pub fn barrier_row() -> StateRow {
    StateRow { key: Bytes::from_static(&[ROW_KIND_BARRIER]), value: Bytes::new() }
}

fn group_scope_to_wire(is_global: bool) -> v1::GroupScope {
    if is_global { v1::GroupScope::Global } else { v1::GroupScope::Region }
}

pub(super) fn encode_row(key: Vec<u8>, value: &impl meridian_wire::Message) -> StateRow {
    StateRow { key: key.into(), value: value.encode_to_vec().into() }
}

impl Group {
    /// The row of the group and its members.
    pub fn encode_row(&self, id: &GroupId) -> StateRow {
        self.encode_row_with_handover(id, None)
    }

    /// Returns the row that marks the group as deleted. For a global group, it also informs the other regions.
    pub fn tombstone_row(&self, id: &GroupId) -> StateRow {
        let stored = v1::StoredGroup {
            term: self.effective_term(),
            min_term: if self.is_global { 0 } else { self.min_term },
            deleted: true,
            scope: group_scope_to_wire(self.is_global).into(),
            created_ms: self.created_at.0,
            provisional: self.is_provisional,
            ..v1::StoredGroup::default()
        };
        encode_row(id.group_key(), &stored)
    }

    /// Like [`Group::encode_row`], but can record that the group now belongs to another region.
    pub fn encode_row_with_handover(&self, id: &GroupId, handover: Option<v1::GroupHandover>) -> StateRow {
        let encode_member = |(id, member): (&std::sync::Arc<str>, &Member)| v1::StoredMember {
            member: id.to_string(),
            instance: member.instance_name.clone(),
            host: member.client_host.clone(),
            session_timeout_ms: u64::try_from(member.session_timeout.as_millis()).unwrap_or(u64::MAX),
        };
        let member_ids: Vec<&std::sync::Arc<str>> = self.members.keys().collect();
        let member_index_of = |owner: &std::sync::Arc<str>| member_ids.binary_search(&owner).ok();
        let encode_owner = |ownership: &PartitionOwnership| v1::StoredOwner {
            epoch: ownership.epoch,
            member: ownership
                .owner
                .as_ref()
                .and_then(member_index_of)
                .map_or(0, |member_index| member_index as u32 + 1),
            repeated_before_hlc: ownership.possible_redelivery_before.0,
            releasing: ownership.revoked_at.or(ownership.revoke_cancelled_at).is_some(),
        };
        let stored = v1::StoredGroup {
            term: self.term,
            deleted: false,
            deletion_protection: self.deletion_protection,
            majority_lease: self.majority_lease,
            filter: self.filter.stored().to_owned(),
            scope: group_scope_to_wire(self.is_global).into(),
            created_ms: self.created_at.0,
            provisional: self.is_provisional,
            unconfirmed_rewind: self.has_unconfirmed_rewind,
            start: self.start_cursor.to_bytes().into(),
            first_retained: self.first_retained.as_ref().map(Cursor::to_bytes).unwrap_or_default().into(),
            start_compaction_generation: self.start_compaction_generation,
            generation: self.generation,
            members: self.members.iter().map(encode_member).collect(),
            owners: self.partition_ownership.iter().map(encode_owner).collect(),
            taken_from: self.previous_active_region.map_or(0, |region| u32::from(region.0)),
            queue: self.queue_settings.as_ref().map(QueueSettings::to_message),
            min_term: self.min_term,
            subscription: self
                .subscription
                .as_ref()
                .map(|filter| v1::StoredSubscription { origins: filter.to_wire() }),
            handover,
            home_term: self.home_term,
            transaction_leader_epoch: self.transaction_leader_epoch,
            oldest_partition_count: self.partition_colocation.partition_count_before_increases(),
        };
        encode_row(id.group_key(), &stored)
    }

    /// Encodes a partition's committed positions as a row. Returns `None` if the partition has no commit.
    pub fn positions_row(&self, id: &GroupId, partition: Partition) -> Option<StateRow> {
        let positions = self.committed_positions.get(&partition)?;
        let lane = |(origin, next): (&Origin, &Offset)| v1::StoredPosition {
            origin: Some((*origin).into()),
            next: next.0,
            note: positions.offset_metadata.get(origin).cloned().unwrap_or_default(),
        };
        let stored = v1::StoredPositions {
            term: self.term,
            committed_ms: positions.committed_at.0,
            lanes: positions.next_offsets.iter().map(lane).collect(),
            history: positions.history.clone(),
        };
        let key = [&id.positions_key_prefix()[..], &partition.0.to_be_bytes()].concat();
        Some(encode_row(key, &stored))
    }

    /// Rebuilds a group from its rows, and restarts its members' sessions at `now`. Returns `None` if the group is
    /// deleted or was stored by a newer version.
    pub fn from_rows(stored: &v1::StoredGroup, positions: &[StateRow], now: Instant) -> Option<Self> {
        if stored.deleted {
            return None;
        }
        let is_global = stored.scope == i32::from(v1::GroupScope::Global);
        let start = Cursor::from_bytes(&stored.start).ok()?;
        let mut group = Self::new(stored.term, is_global, Timestamp(stored.created_ms), start);
        group.deletion_protection = stored.deletion_protection;
        group.majority_lease = stored.majority_lease;
        group.is_provisional = stored.provisional;
        group.has_unconfirmed_rewind = stored.unconfirmed_rewind;
        group.filter = GroupFilter::from_stored(&stored.filter);
        group.home_term = stored.home_term;
        group.start_compaction_generation = stored.start_compaction_generation;
        group.first_retained = Cursor::from_bytes(&stored.first_retained).ok();
        group.subscription =
            stored.subscription.as_ref().map(|subscription| OriginFilter::from_wire(&subscription.origins));
        group.transaction_leader_epoch = stored.transaction_leader_epoch;
        (group.generation, group.min_term) = (stored.generation, stored.min_term);
        group.previous_active_region =
            u16::try_from(stored.taken_from).ok().filter(|region| *region > 0).map(RegionId);
        group.queue_settings = stored.queue.as_ref().map(QueueSettings::from_message);
        group.partition_colocation = PartitionColocation::starting_at(stored.oldest_partition_count);
        for member in &stored.members {
            group.restore_member(
                member.member.as_str().into(),
                (member.instance.clone(), member.host.clone()),
                Duration::from_millis(member.session_timeout_ms),
                now,
            );
        }
        let decode_owner = |owner: &v1::StoredOwner| {
            let stored_member =
                (owner.member as usize).checked_sub(1).and_then(|index| stored.members.get(index));
            let mut ownership = PartitionOwnership::from_stored(
                owner.epoch,
                stored_member.map(|member| member.member.as_str().into()),
                Hlc(owner.repeated_before_hlc),
            );
            ownership.revoke_cancelled_at = owner.releasing.then_some(now);
            ownership
        };
        group.partition_ownership = stored.owners.iter().map(decode_owner).collect();
        for row in positions {
            let partition = row.key.last_chunk::<4>().map(|last| Partition(u32::from_be_bytes(*last)));
            let decoded = v1::StoredPositions::decode(&row.value[..])
                .ok()
                .filter(|decoded| decoded.term == stored.term);
            let (Some(partition), Some(decoded)) = (partition, decoded) else { continue };
            let mut positions = PartitionPositions {
                committed_at: Timestamp(decoded.committed_ms),
                history: decoded.history,
                ..PartitionPositions::default()
            };
            for v1::StoredPosition { origin, next, note } in decoded.lanes {
                let Ok(origin) = meridian_wire::parse_origin(origin.as_ref()) else { continue };
                positions.set(origin, Offset(next), &note);
                group.offset_metadata_bytes += note.len();
            }
            group.committed_positions.insert(partition, positions);
        }
        Some(group)
    }
}

/// Decodes the value of the state row that stores a group's `StoredGroup` record.
pub fn decode_group(value: &Bytes) -> Option<v1::StoredGroup> {
    v1::StoredGroup::decode(&value[..]).ok()
}

/// Returns the commit time, in Unix milliseconds, from a row that stores a partition's committed positions.
pub fn positions_commit_time_ms(row: &StateRow) -> Option<u64> {
    Some(v1::StoredPositions::decode(&row.value[..]).ok()?.committed_ms)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::group::{
        CommitRequest, CommittedPosition, CurrentTime, Heartbeat, TimeAndPartitionHlcs,
    };
    use super::*;

    #[test]
    fn subscription_encoding_is_stable() {
        let id = GroupId { tenant: TenantId(3), name: "billing".into(), stream: StreamId(9) };
        let mut group = Group::new(2, false, Timestamp(40), Cursor::start(id.stream));
        group.subscription = Some(OriginFilter([Origin::first(RegionId(2))].into()));
        let stored = decode_group(&group.encode_row(&id).value).unwrap();
        assert_eq!(Group::from_rows(&stored, &[], Instant::now()).unwrap().subscription, group.subscription);
        let field = v1::StoredGroup { subscription: stored.subscription, ..Default::default() };
        assert_eq!(meridian_wire::Message::encode_to_vec(&field), [114, 6, 10, 4, 8, 2, 16, 1]);
    }

    #[test]
    fn filter_encoding_is_stable() {
        let id = GroupId { tenant: TenantId(3), name: "billing".into(), stream: StreamId(9) };
        let mut group = Group::new(2, false, Timestamp(40), Cursor::start(id.stream));
        let unfiltered = group.encode_row(&id).value;
        group.filter = GroupFilter::new("true", None);
        group.reset_to(Cursor::start(id.stream));
        let stored = decode_group(&group.encode_row(&id).value).unwrap();
        assert_eq!(Group::from_rows(&stored, &[], Instant::now()).unwrap().filter.text(), Some("true"));
        let extended = [&unfiltered[..], &[130, 1, 4], b"true"].concat();
        assert_eq!(decode_group(&extended.into()).unwrap().filter, stored.filter);
    }

    #[test]
    fn first_retained_encoding_is_stable() {
        let id = GroupId { tenant: TenantId(3), name: "billing".into(), stream: StreamId(9) };
        let mut first_retained = Cursor::start(id.stream);
        first_retained.set(Origin::first(RegionId(2)), Partition(1), Offset(77));
        let cursor_bytes = first_retained.to_bytes();
        let mut row =
            Group::new(2, false, Timestamp(40), Cursor::start(id.stream)).encode_row(&id).value.to_vec();
        row.extend([122, u8::try_from(cursor_bytes.len()).unwrap()].iter().chain(&cursor_bytes));
        let group = Group::from_rows(&decode_group(&row.into()).unwrap(), &[], Instant::now()).unwrap();
        assert_eq!(group.member_cursor(|_| true), first_retained);
        assert_eq!(decode_group(&group.encode_row(&id).value).unwrap().first_retained, cursor_bytes);
    }

    #[test]
    fn provisional_group_and_its_tombstone_keep_their_format() {
        let id = GroupId { tenant: TenantId(3), name: "billing".into(), stream: StreamId(9) };
        let mut group = Group::new(1, true, Timestamp(40), Cursor::start(id.stream));
        group.is_provisional = true;
        assert_eq!(group.tombstone_row(&id).value[..], [8, 1, 16, 1, 24, 2, 32, 40, 144, 1, 1]);
        let row = group.encode_row(&id).value;
        assert!(row.ends_with(&[144, 1, 1]));
        assert_eq!(Group::from_rows(&decode_group(&row).unwrap(), &[], Instant::now()), Some(group));
    }

    #[test]
    fn unconfirmed_rewind_keeps_its_format() {
        let id = GroupId { tenant: TenantId(3), name: "billing".into(), stream: StreamId(9) };
        let mut group = Group::new(1, true, Timestamp(40), Cursor::start(id.stream));
        group.has_unconfirmed_rewind = true;
        let row = group.encode_row(&id).value;
        assert!(row.ends_with(&[152, 1, 1]));
        assert_eq!(Group::from_rows(&decode_group(&row).unwrap(), &[], Instant::now()), Some(group));
    }

    #[test]
    fn group_round_trips_through_rows() {
        let id = GroupId { tenant: TenantId(3), name: "billing".into(), stream: StreamId(9) };
        let now = CurrentTime { instant: Instant::now(), wall_time: Timestamp(50) };
        let mut group = Group::new(2, true, Timestamp(40), Cursor::start(id.stream));
        for member in ["a", "b"] {
            let heartbeat = Heartbeat {
                member_id: member.into(),
                instance_name: format!("pod-{member}"),
                client_host: "here".into(),
                session_timeout: Duration::from_secs(7),
                partitions_held: BTreeSet::new(),
                uncommitted_partitions: BTreeSet::new(),
                generation: 0,
                is_leaving: false,
            };
            group.on_heartbeat(heartbeat, 3, TimeAndPartitionHlcs { now, last_hlc: &|_| Hlc::ZERO }).unwrap();
        }
        let mut cursor = Cursor::start(id.stream);
        cursor.set(Origin::first(RegionId(2)), Partition(1), Offset(77));
        let owned_epochs: Vec<_> = ["a", "b"]
            .iter()
            .flat_map(|member| group.assignment(member))
            .map(|assigned| (assigned.partition, assigned.epoch))
            .collect();
        let lane = cursor.lanes().next().unwrap().0;
        let offset_metadata = [(lane, "here".to_owned())].into();
        let commit = CommitRequest {
            owned_partition_epochs: &owned_epochs,
            cursor: &cursor,
            offset_metadata: &offset_metadata,
            allow_rewind: false,
        };
        group.commit("a", commit, 3, Timestamp(60));
        let stored = decode_group(&group.encode_row(&id).value).unwrap();
        let positions: Vec<StateRow> =
            (0..3).filter_map(|index| group.positions_row(&id, Partition(index))).collect();
        assert_eq!(positions.len(), 1);
        let restored_group = Group::from_rows(&stored, &positions, now.instant).unwrap();
        let expected_position = CommittedPosition {
            lane,
            next_offset: Offset(77),
            committed_at: Timestamp(60),
            offset_metadata: "here",
        };
        assert_eq!(restored_group.committed_lane_positions().collect::<Vec<_>>(), [expected_position]);
        assert_eq!((restored_group.offset_metadata_bytes, group.offset_metadata_bytes), (4, 4));
        assert_eq!(
            (restored_group.resume_cursor(|_| true), restored_group.last_commit_time()),
            (cursor, Timestamp(60))
        );
        let assigned_epochs = |group: &Group| {
            ["a", "b"].map(|member| {
                group
                    .assignment(member)
                    .iter()
                    .map(|assigned| (assigned.partition, assigned.epoch))
                    .collect::<Vec<_>>()
            })
        };
        assert_eq!(assigned_epochs(&restored_group), assigned_epochs(&group));
        assert_eq!(restored_group.encode_row(&id), group.encode_row(&id));

        let other_term_group = v1::StoredGroup { term: 3, ..stored.clone() };
        assert!(
            Group::from_rows(&other_term_group, &positions, now.instant)
                .unwrap()
                .committed_positions
                .is_empty()
        );
        assert_eq!(Group::from_rows(&v1::StoredGroup { deleted: true, ..stored }, &[], now.instant), None);
    }

    #[test]
    fn keys_encode_group_id() {
        let id = GroupId { tenant: TenantId(0x0102_0304), name: "a.b".into(), stream: StreamId(5) };
        let key = id.group_key();
        // Existing logs use this format, so it must not change.
        assert_eq!(key, [&[0, 1, 2, 3, 4][..], b"a.b", &[0], &5_u64.to_be_bytes()].concat());
        assert!(key.starts_with(&tenant_groups_key_prefix(id.tenant)));
        assert!(
            key.starts_with(&group_name_key_prefix(id.tenant, "a.b"))
                && !key.starts_with(&group_name_key_prefix(id.tenant, "a"))
        );
        assert_eq!(GroupId::from_group_key(&key), Some(id.clone()));
        assert_eq!(GroupId::from_group_key(&id.positions_key_prefix()), None);
        assert_eq!(GroupId::from_group_key(&key[..9]), None);
        assert_eq!(GroupId::from_group_key(&[&key[..], &[0]].concat()), None);
        let jobs_key = [&id.jobs_key_prefix()[..], &[0, 7]].concat();
        assert_eq!(GroupId::parse_row_key(&jobs_key), Some((ROW_KIND_JOBS, id)));
    }
}
