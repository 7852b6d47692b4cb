//! Remembers the members that have left a group, so that a delayed heartbeat, possibly forwarded by another node, does
//! not add them again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::group::Sign;

/// Maximum number of remembered members. The entry that expires first is evicted first.
const MOST: usize = 1000;

/// Maps each departed member to the latest time at which its session would have expired. A member that rejoins uses a
/// new id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Departed(BTreeMap<Arc<str>, Instant>);

impl Departed {
    /// Records the member if it is leaving. Returns `false` for a late heartbeat from a member that has already left.
    pub fn hear(&mut self, sign: &Sign, now: Instant) -> bool {
        if !sign.leaves {
            return self.0.get(&sign.member).is_none_or(|until| *until <= now);
        }
        self.0.retain(|_, until| *until > now);
        self.0.insert(sign.member.clone(), now + sign.session_timeout);
        if self.0.len() > MOST
            && let Some((first, _)) = self.0.iter().min_by_key(|(_, until)| **until)
        {
            let first = first.clone();
            self.0.remove(&first);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    const SESSION: Duration = Duration::from_secs(10);

    fn sign(member: &str, leaves: bool) -> Sign {
        Sign {
            member: member.into(),
            instance: String::new(),
            host: String::new(),
            session_timeout: SESSION,
            holds: BTreeSet::new(),
            knows: 3,
            leaves,
        }
    }

    #[test]
    fn what_comes_late_of_a_member_that_left_does_not_count() {
        let (mut departed, now) = (Departed::default(), Instant::now());
        assert!(departed.hear(&sign("a", false), now));
        assert!(departed.hear(&sign("a", true), now));
        assert!(!departed.hear(&sign("a", false), now + SESSION / 2));
        assert!(departed.hear(&sign("a", true), now), "it may say twice that it leaves");
        assert!(departed.hear(&sign("b", false), now), "others stay");
        assert!(departed.hear(&sign("a", false), now + SESSION), "nothing is under way for so long");
    }

    #[test]
    fn however_many_leave_the_last_ones_are_remembered() {
        let (mut departed, begun) = (Departed::default(), Instant::now());
        let at = |no: usize| begun + Duration::from_millis(no as u64);
        (0..2 * MOST).for_each(|no| assert!(departed.hear(&sign(&no.to_string(), true), at(no))));
        assert_eq!(departed.0.len(), MOST);
        assert!(!departed.hear(&sign(&MOST.to_string(), false), at(2 * MOST)));
        departed.hear(&sign("last", true), at(2 * MOST) + SESSION);
        assert_eq!(departed.0.len(), 1, "what is over takes no room");
    }
}
