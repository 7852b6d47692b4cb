//! Newtypes for ids and counters, so that mistakes such as swapping an offset and a seq do not compile.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

macro_rules! number_newtype {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }

        impl $name {
            /// Returns the underlying number.
            pub const fn get(self) -> $inner {
                self.0
            }
        }
    };
}

number_newtype!(
    /// A region's id. It is assigned at bootstrap or by the catalog, and never reused.
    RegionId(u16)
);
number_newtype!(
    /// A region's incarnation number, starting at 1. A region gets a new one when it is restored after losing a shard's
    /// majority.
    Incarnation(u16)
);
number_newtype!(
    /// A node's id. It is unique in the cluster and never reused.
    NodeId(u32)
);
number_newtype!(
    /// A tenant's id. [`TenantId::DEFAULT`] is created at bootstrap.
    TenantId(u32)
);
number_newtype!(
    /// A stream's id. It is never reused, so a deleted stream's data cannot be mistaken for another stream's.
    StreamId(u64)
);
number_newtype!(
    /// A partition number, starting at 0.
    Partition(u32)
);
number_newtype!(
    /// A shard's number within its origin, starting at 0.
    ShardNo(u16)
);
number_newtype!(
    /// An event's position in its lane, contiguous from 0.
    Offset(u64)
);
number_newtype!(
    /// A frame's position in its shard's log, contiguous from 1. 0 means "before the first frame".
    Seq(u64)
);
number_newtype!(
    /// The epoch of a shard's leader in the origin region, as recorded in frames. It starts at 1 and strictly
    /// increases; 0 means that there has been no leader.
    LogEpoch(u32)
);
number_newtype!(
    /// A leader term of a shard's replica set in one region. It is used in elections and handshakes, and never recorded
    /// in frames.
    LeaderEpoch(u32)
);
number_newtype!(
    /// The version of a shard's replica set. It starts at 1 and increases with each membership change.
    SetVersion(u32)
);
number_newtype!(
    /// The number of times a node has started on its current disk, starting at 1.
    Boot(u64)
);
number_newtype!(
    /// A producer id, as in Kafka. -1 means that the producer is not idempotent.
    ProducerId(i64)
);
number_newtype!(
    /// A producer epoch, as in Kafka. -1 means that the producer is not idempotent.
    ProducerEpoch(i16)
);

impl TenantId {
    /// The tenant `default`.
    pub const DEFAULT: Self = Self(1);
    /// The system tenant; see [`TenantName::system`](crate::TenantName::system). Other tenant ids count up from 1.
    pub const SYSTEM: Self = Self(u32::MAX);
}

impl Offset {
    /// The first offset of every lane.
    pub const ZERO: Self = Self(0);

    /// Returns this offset advanced by `events`.
    #[must_use]
    pub const fn plus(self, events: u64) -> Self {
        Self(self.0 + events)
    }

    /// The number of offsets in an *era*. A lane that may have lost its last events, because it was restored, continues
    /// in a later era. No offset is then used twice, so a position from before the restore cannot skip new events.
    pub const ERA_LENGTH: u64 = 10_000_000_000_000;

    /// The last era. Its offsets stay below 2^53, which JavaScript numbers represent exactly.
    pub const MAX_ERA: u32 = 899;

    /// Returns the last era that repeated restores may take, so that drills leave eras for real losses. The offsets of a
    /// stream with a home are sums over its lanes, and run out sooner.
    pub const fn last_era_for_repeated_restores(has_home: bool) -> u32 {
        if has_home { 31 } else { 400 }
    }

    /// The last era of a restored backup. The rest are left to shard restores, which one stream must not be able to block.
    pub const MAX_RESTORED_ERA: u32 = Self::MAX_ERA - 100;

    /// Returns how many jumps to the lanes' era a restore allows for in a stream offset: one for each origin, and one for
    /// the hole of a forced move away from each origin but the last.
    pub fn jumps_per_stream_offset(origin_count: usize) -> u32 {
        (2 * origin_count.max(1) - 1) as u32
    }

    /// Like [`Offset::MAX_RESTORED_ERA`], for the lanes of a home stream or an ordered stream.
    pub fn max_restored_era_with_home(origin_count: usize) -> u32 {
        (Self::MAX_RESTORED_ERA / Self::jumps_per_stream_offset(origin_count.max(3))).max(1)
    }

    /// Returns the era that contains this offset.
    pub const fn era(self) -> u32 {
        (self.0 / Self::ERA_LENGTH) as u32
    }

    /// Returns the same position in `era`, or this offset if it is in a later era.
    #[must_use]
    pub const fn advanced_to_era(self, era: u32) -> Self {
        self.plus(era.saturating_sub(self.era()) as u64 * Self::ERA_LENGTH)
    }

    /// Returns the number of offsets from `earlier` to this one, without the jumps between eras. Use it for lags and
    /// other counts. The result is 0 only if `earlier` is not before this offset, or differs from it by whole eras.
    pub const fn count_since(self, earlier: Self) -> u64 {
        if self.0 <= earlier.0 {
            return 0;
        }
        match (self.0 % Self::ERA_LENGTH).checked_sub(earlier.0 % Self::ERA_LENGTH) {
            Some(count) => count,
            // `earlier` is among the lost offsets, so the exact count is unknown.
            None => 1,
        }
    }
}

impl Seq {
    /// The position before a shard's first frame.
    pub const ZERO: Self = Self(0);

    /// Returns the next position.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the previous position, saturating at [`Seq::ZERO`].
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl LogEpoch {
    /// Returns the next log epoch.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl SetVersion {
    /// Returns the next replica set version.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl LeaderEpoch {
    /// Returns the next leader epoch.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Converts a leader epoch to a log epoch. Valid only in the region that writes the shard (its origin), where both
    /// have the same number.
    pub const fn in_origin(self) -> LogEpoch {
        LogEpoch(self.0)
    }
}

impl ProducerId {
    /// The id in the batches of a producer that is not idempotent.
    pub const NONE: Self = Self(-1);

    /// Returns whether the id belongs to an idempotent producer.
    pub const fn is_some(self) -> bool {
        self.0 >= 0
    }
}

/// One incarnation of a region. Each lane is written by exactly one origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// The id of the region.
    pub region: RegionId,
    /// The region's incarnation number, which increases each time the region is restored.
    pub incarnation: Incarnation,
}

impl Origin {
    /// The first incarnation of a region.
    pub const fn first(region: RegionId) -> Self {
        Self { region, incarnation: Incarnation(1) }
    }

    /// Returns the lower bound of this incarnation's leader epochs.
    ///
    /// Each incarnation has its own range of epochs, so election promises from earlier incarnations are ignored. The
    /// ranges overlap only if a shard has more than four million elections; epochs then continue as if the region had
    /// not been restored.
    pub const fn epochs_after(self) -> LeaderEpoch {
        let earlier_incarnations = self.incarnation.0.saturating_sub(1);
        LeaderEpoch((if earlier_incarnations > 255 { 255 } else { earlier_incarnations as u32 }) << 22)
    }

    /// The epoch whose promise seals a replica for a region restore. It lies between the elections of this incarnation
    /// and those of the next. `None` if the two incarnations share their epochs.
    pub fn seal_epoch(self) -> Option<LeaderEpoch> {
        let next = Self { incarnation: Incarnation(self.incarnation.0.saturating_add(1)), ..self };
        (next.epochs_after() > self.epochs_after()).then_some(next.epochs_after())
    }

    /// Returns whether this origin is an earlier incarnation of the same region as `current_origin`.
    pub fn is_past(self, current_origin: Self) -> bool {
        self.region == current_origin.region && self.incarnation < current_origin.incarnation
    }

    /// Packs the origin as it is stored in log frames and index keys: the region in the high 16 bits, and the
    /// incarnation in the low 16 bits.
    pub const fn to_u32(self) -> u32 {
        ((self.region.0 as u32) << 16) | self.incarnation.0 as u32
    }

    /// The inverse of [`Origin::to_u32`].
    pub const fn from_u32(value: u32) -> Self {
        Self { region: RegionId((value >> 16) as u16), incarnation: Incarnation(value as u16) }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}.{}", self.region, self.incarnation)
    }
}

/// Identifies a shard, the unit of placement, replication and mirroring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId {
    /// The origin that writes the shard.
    pub origin: Origin,
    /// The shard's number within its origin.
    pub no: ShardNo,
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.origin, self.no)
    }
}

/// The log of one partition of a stream, as written by one origin. Its offsets are contiguous.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lane {
    /// The stream that the lane belongs to.
    pub stream: StreamId,
    /// The partition of the stream that the lane belongs to.
    pub partition: Partition,
    /// The only origin that appends to the lane.
    pub origin: Origin,
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}@{}", self.stream, self.partition, self.origin)
    }
}

/// The end of a replica's log, as compared in elections.
///
/// As in Raft, log ends are ordered by epoch first. A longer log from an older epoch can contain uncommitted frames,
/// while a shorter log from a newer epoch contains all committed frames (docs/internals/replication.md).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogEnd {
    /// The log epoch of the last frame, or 0 if the log is empty.
    pub epoch: LogEpoch,
    /// The position of the last frame, or [`Seq::ZERO`] if the log is empty.
    pub seq: Seq,
}

impl fmt::Display for LogEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.epoch, self.seq)
    }
}

macro_rules! uuid_newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub Uuid);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = uuid::Error;

            fn from_str(text: &str) -> Result<Self, uuid::Error> {
                text.parse().map(Self)
            }
        }
    };
}

uuid_newtype!(
    /// Identifies a cluster. It is generated at bootstrap. Nodes reject peers from other clusters.
    ClusterUuid
);
uuid_newtype!(
    /// Identifies a node's disk. It is generated when the data directory is first used. A node that loses its disk must
    /// rejoin as a new node.
    DiskUuid
);
