//! The faults that the simulation finds and that await a redesign. A run still reports them, but passes.
//!
//! Keep each trigger as narrow as the fault, and delete an entry together with its fault.

use crate::plan::Action::*;
use crate::plan::Plan;
use crate::report::Circumstance::*;
use crate::report::Failure;
use crate::violation::Invariant::{self, *};

struct KnownFailure {
    name: &'static str,
    invariants: &'static [Invariant],
    trigger: fn(&Plan, &Failure) -> bool,
}

/// `--survive region` excludes these, unless the plan switches it off.
const FAILOVER: &[KnownFailure] = &[KnownFailure {
    name: "an ordered stream's transactional consumers repeat input after an asynchronous takeover",
    invariants: &[InputIsProcessedOnce],
    trigger: |_, failure| {
        failure.follows(ConsumersChangedRegion) && !failure.violation.detail.contains("took effect 0 times")
    },
}];

/// One failure can have several causes.
pub fn matching(plan: &Plan, failure: &Failure) -> Vec<&'static str> {
    let failover = FAILOVER.iter().filter(|_| !plan.survives || plan.has(SurviveNone));
    let matches = failover.filter(|known| {
        known.invariants.contains(&failure.violation.invariant) && (known.trigger)(plan, failure)
    });
    matches.map(|known| known.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forced_move_excuses_nothing_in_a_surviving_plan() {
        let mut failure = Failure::from(InputIsProcessedOnce.violated("a request was settled twice"));
        failure.circumstances.extend([ForcedMove, ConsumersChangedRegion]);
        for survives in [false, true] {
            assert_eq!(matching(&Plan { survives, ..Plan::from_seed(0) }, &failure).is_empty(), survives);
        }
    }
}
