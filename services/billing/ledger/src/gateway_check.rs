//! Compares the ingress that gateways counted for a stream with the bytes in its lanes.
//!
//! The two sides report at different times, so they are compared in rounds: bytes that one side reported by a round
//! must be reported by the other side by the next. That round starts only when everyone has reported through a time
//! after the first. A difference is tolerated once found, so it is reported only once.
//!
//! While a stream receives events, a difference smaller than one round's bytes is masked and may surface long after its
//! cause. An exemption therefore leaves the stream an allowance for the most that could be masked.

use meridian_rating::Counted;
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::differences::{Check, Difference, Differences};
use crate::time::{MINUTE, after};

/// Exceeds both the delay between a batch's commit and its response, and the expected clock skew.
const MARGIN: u64 = 2 * MINUTE;
/// An event before a round appears in the totals of that round or the next, and is evaluated one round later.
const EXCUSED_ROUNDS: u8 = 3;

/// A number of bytes of difference that count as explained, whenever they surface.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Pardon {
    bytes: Counted,
    excuse: Excuse,
}

/// The ingress bytes of one stream in one region since metering began.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Bytes {
    pub log: Counted,
    pub counted: Counted,
    /// How far the log may exceed the gateways' count: doubtful bytes, plus differences already reported.
    pub may_exceed: Counted,
    may_lack: Counted,
}

impl Bytes {
    /// Returns `[excess, deficit]`: logged bytes that gateways have not counted in `other`, and counted bytes that the
    /// log lacks in `other`.
    fn beyond(&self, other: &Self) -> [Counted; 2] {
        [
            self.log.saturating_sub(other.counted + other.may_exceed),
            self.counted.saturating_sub(other.log + other.may_lack),
        ]
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Balance {
    pub now: Bytes,
    /// The totals at the previous round.
    before: Bytes,
    /// The allowances for an excess and for a deficit.
    pardons: [Option<Pardon>; 2],
    /// Whether the stream existed before metering began.
    pub predates: bool,
    /// Whether the next round checks this stream.
    pub listed: bool,
}

/// A known reason for gateways and the log to differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Excuse {
    /// Gateways and shards start counting an existing stream at different moments. This is not reported.
    Start,
    Restore,
    NodeMissing,
    /// A node first reports in a later boot, as most do when metering begins. An earlier boot may have been killed
    /// before reporting.
    EarlierBoots,
}

impl Excuse {
    const ALL: [Self; 4] = [Self::Start, Self::Restore, Self::NodeMissing, Self::EarlierBoots];

    /// Returns whether the exemption explains an excess, and whether it explains a deficit.
    fn explains(self, predates: bool) -> [bool; 2] {
        match self {
            Self::Start => [predates; 2],
            Self::Restore => [true; 2],
            Self::NodeMissing | Self::EarlierBoots => [true, false],
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct GatewayCheck {
    /// The remaining rounds of each [`Exemption`].
    excused: [u8; 4],
    /// The time of the last round.
    round_at: Timestamp,
}

impl GatewayCheck {
    pub fn excuse(&mut self, excuse: Excuse) {
        self.excused[excuse as usize] = EXCUSED_ROUNDS;
    }

    /// Starts a round if one is due, given that all shards have been read up to `through`.
    pub fn round(&mut self, through: Timestamp, now: Timestamp) -> Option<Round> {
        // Clocks may have been set back.
        self.round_at = self.round_at.min(now);
        if through < after(self.round_at, MARGIN) {
            return None;
        }
        let excuses = Excuse::ALL.into_iter().filter(|excuse| self.excused[*excuse as usize] > 0).collect();
        self.excused = self.excused.map(|rounds| rounds.saturating_sub(1));
        Some(Round { at: std::mem::replace(&mut self.round_at, now), excuses, explained: [[0; 2]; 4] })
    }
}

pub(crate) struct Round {
    /// The time at which the evaluated totals were taken.
    at: Timestamp,
    excuses: Vec<Excuse>,
    /// The excess and deficit of all streams, by the [`Exemption`] that explains them.
    explained: [[Counted; 2]; 4],
}

impl Round {
    pub fn judge(&mut self, stream: (TenantId, StreamId), balance: &mut Balance, found: &mut Differences) {
        let Balance { now, before, pardons, predates, listed } = balance;
        let (differs, at_most, rests) = (before.beyond(now), now.beyond(before), now == before);
        let mut unexplained = differs;
        for (side, pardon) in pardons.iter_mut().enumerate() {
            if let Some(&excuse) = self.excuses.iter().find(|excuse| excuse.explains(*predates)[side]) {
                let bytes = at_most[side].max(differs[side]).max(pardon.map_or(0, |pardon| pardon.bytes));
                *pardon = Some(Pardon { bytes, excuse });
            }
            if let Some(Pardon { bytes, excuse }) = pardon {
                let explained = differs[side].min(*bytes);
                self.explained[*excuse as usize][side] += explained;
                unexplained[side] -= explained;
                *bytes -= explained;
            }
            // An idle stream cannot mask a difference.
            pardon.take_if(|pardon| rests || pardon.bytes == 0);
        }
        now.may_exceed += differs[0];
        now.may_lack += differs[1];
        *before = *now;
        *listed = now.beyond(now) != [0; 2] || *pardons != [None; 2];

        let mut alarm = |message| {
            found.push(Difference {
                stream: Some(stream),
                ..Difference::alarm(Check::Gateways, self.at, message)
            });
        };
        let [excess, lack] = unexplained;
        if excess > 0 {
            alarm(format!(
                "the log contains {excess} bytes that no gateway counted; those bytes are billed without \
                 a principal"
            ));
        }
        if lack > 0 {
            alarm(format!(
                "gateways acknowledged {lack} bytes that are not in the log; those bytes are not billed"
            ));
        }
    }

    pub fn end(self, found: &mut Differences) {
        let causes = [
            (Excuse::Restore, "the region was restored"),
            (Excuse::NodeMissing, "some usage reports of a node are missing"),
        ];
        for (excuse, cause) in causes {
            let [excess, lack] = self.explained[excuse as usize];
            if excess > 0 || lack > 0 {
                let message = format!(
                    "{cause}: the log contains {excess} bytes that no gateway counted, and is missing \
                     {lack} bytes that a gateway counted; billing follows the log"
                );
                found.push(Difference::explained(Check::Gateways, self.at, message));
            }
        }
    }
}
