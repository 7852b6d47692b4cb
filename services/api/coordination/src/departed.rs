//! Members that have left a group. What they said before that may come late, also by way of another node, and does not bring them back. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::group::Sign;

/// So many are remembered. Of more, whose session would be over first is forgotten first.
const MOST: usize = 1000;

/// By member: until when it is remembered, which is as long as its session may last. Whoever comes back has another id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Departed(BTreeMap<Arc<str>, Instant>);

impl Departed {
    /// Takes note of who leaves. False: the member has left before it says this.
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
