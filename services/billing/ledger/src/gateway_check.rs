//! What gateways have counted of a stream's ingress, against what its lanes hold.
//!
//! The two are told at other times, so they are compared in rounds: what one side had said by a round, the other must have said by the
//! next, which comes only when all have reported through a time after the first. What is found is allowed for from then on, and so is
//! said once.
//!
//! While a stream is published to, a difference smaller than a round's bytes hides behind them, and may show long after its cause. So
//! an excuse leaves a pardon with the stream: the most that can hide there.

use meridian_rating::Counted;
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::differences::{Check, Difference, Differences};
use crate::time::{MINUTE, after};

/// Longer than a batch takes from its commit to its answer, and than clocks differ.
const MARGIN: u64 = 2 * MINUTE;
/// What happens before a round is in its sums or in those of the next, and is judged a round later.
const EXCUSED_ROUNDS: u8 = 3;

/// So many bytes of a difference are explained, whenever they show.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Pardon {
    bytes: Counted,
    excuse: Excuse,
}

/// Bytes of one stream in one region, since metering began.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Bytes {
    pub log: Counted,
    pub counted: Counted,
    /// By how much the log may be above: what is doubtful, or has been said.
    pub may_exceed: Counted,
    may_lack: Counted,
}

impl Bytes {
    /// How much the log has here that gateways have not counted in `other`, and how much they have counted here that it lacks there.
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
    /// At the round before.
    before: Bytes,
    /// Of an excess, and of a lack.
    pardons: [Option<Pardon>; 2],
    /// It was there before metering began.
    pub predates: bool,
    /// The next round looks at it.
    pub listed: bool,
}

/// Why the two sides may differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Excuse {
    /// Gateways and shards do not begin to count an old stream at the same moment. That is not worth a word.
    Start,
    Restore,
    NodeMissing,
    /// A node is first heard in a later boot, as most are when metering begins. An earlier one may have been killed unheard.
    EarlierBoots,
}

impl Excuse {
    const ALL: [Self; 4] = [Self::Start, Self::Restore, Self::NodeMissing, Self::EarlierBoots];

    /// Whether it explains an excess of a stream, and a lack.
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
    /// For how many rounds each [`Excuse`] holds.
    excused: [u8; 4],
    /// When the last round was.
    round_at: Timestamp,
}

impl GatewayCheck {
    pub fn excuse(&mut self, excuse: Excuse) {
        self.excused[excuse as usize] = EXCUSED_ROUNDS;
    }

    /// Begins a round, if one is due now that all shards have been read through that time.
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
    /// When the sums were taken that it judges.
    at: Timestamp,
    excuses: Vec<Excuse>,
    /// Excess and lack of all streams, by the [`Excuse`] that explains them.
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
            // Nothing hides in a stream that rests.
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
