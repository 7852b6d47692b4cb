//! Caches the last status report of a region, and limits queries to one per second regardless of the number of callers.

use meridian_types::{NodeId, Timestamp};
use meridian_wire::v1::RegionWord;

use super::history::RegionHistory;

/// Minimum time between two queries.
const ASK_EVERY_MS: u64 = 1_000;
/// A query still in flight after this long is considered abandoned by its caller.
const GIVE_UP_MS: u64 = 10_000;
/// Callers do not wait for a region that failed to respond within this period.
const PATIENT_AFTER_MS: u64 = 5_000;

/// The parameters of a status query to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Question {
    /// The time of the newest cached history sample.
    pub since_ms: u64,
    pub speaker: Option<NodeId>,
}

/// The cached status and history of one region.
#[derive(Debug, Default)]
pub struct Ear {
    /// The last report and when it arrived. Its samples have been moved to `history`.
    word: Option<(Timestamp, RegionWord)>,
    /// The latest failure since the last report, and when it happened.
    silence: Option<(Timestamp, String)>,
    asked: Option<Timestamp>,
    is_asked: bool,
    history: RegionHistory,
}

impl Ear {
    /// Returns the query that the caller must now send, or `None` if one is in flight or was sent recently.
    pub fn ask(&mut self, now: Timestamp) -> Option<Question> {
        let since = self.asked.map(|asked| now.0.saturating_sub(asked.0));
        if since.is_some_and(|since| since < if self.is_asked { GIVE_UP_MS } else { ASK_EVERY_MS }) {
            return None;
        }
        (self.asked, self.is_asked) = (Some(now), true);
        let speaker = self.word.as_ref().map(|(_, word)| NodeId(word.node)).filter(|node| node.0 > 0);
        Some(Question { since_ms: self.history.last_ms(), speaker })
    }

    /// Returns whether a query is in flight that is worth waiting for.
    pub fn is_awaited(&self, now: Timestamp) -> bool {
        let was_silent =
            self.silence.as_ref().is_some_and(|(at, _)| now.0.saturating_sub(at.0) < PATIENT_AFTER_MS);
        self.is_asked && !was_silent
    }

    /// Records the result of a query.
    pub fn hear(&mut self, now: Timestamp, answer: Result<RegionWord, String>) {
        self.is_asked = false;
        match answer {
            Ok(mut word) => {
                self.history.take_up(&mut word);
                self.word = Some((now, word));
                self.silence = None;
            }
            Err(why) => self.silence = Some((now, why)),
        }
    }

    /// Returns the last report, with its age and its samples after `after_ms`, and the current error. The error is
    /// empty if the region is reachable.
    pub fn told(&self, now: Timestamp, after_ms: u64) -> (Option<RegionWord>, String) {
        let word = self.word.as_ref().map(|(at, word)| {
            let mut word = word.clone();
            self.history.tell_after(after_ms, &mut word);
            if let Some(region) = &mut word.region {
                let age = region.age_ms.unwrap_or(0).saturating_add(now.0.saturating_sub(at.0));
                region.age_ms = Some(age);
            }
            word
        });
        let why = match &self.silence {
            Some((_, why)) => why.clone(),
            None if word.is_none() => "no response yet".to_owned(),
            None => String::new(),
        };
        (word, why)
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{RegionSample, WorldRegion};

    use super::*;

    const T: fn(u64) -> Timestamp = |ms| Timestamp(1_000_000 + ms);

    fn word(at_ms: u64) -> RegionWord {
        let history = vec![RegionSample { at_ms, ..RegionSample::default() }];
        let region = WorldRegion { age_ms: Some(20), history, ..WorldRegion::default() };
        RegionWord { node: 3, region: Some(region), ..RegionWord::default() }
    }

    #[test]
    fn however_many_want_to_know_one_question_a_second_is_asked() {
        let mut ear = Ear::default();
        let first = Question { since_ms: 0, speaker: None };
        assert_eq!((ear.ask(T(0)), ear.ask(T(1))), (Some(first), None));
        assert!(ear.is_awaited(T(1)));
        assert_eq!(ear.ask(T(5_000)), None, "it is still under way");
        ear.hear(T(5_100), Ok(word(70)));
        assert!(!ear.is_awaited(T(5_100)));
        let next = Question { since_ms: 70, speaker: Some(NodeId(3)) };
        assert_eq!(ear.ask(T(5_200)), Some(next), "and not what is known already");
        ear.hear(T(5_300), Ok(word(80)));
        assert_eq!((ear.ask(T(6_199)), ear.ask(T(6_200)).is_some()), (None, true));
        assert_eq!((ear.ask(T(16_199)), ear.ask(T(16_200)).is_some()), (None, true), "whoever asked is gone");
    }

    #[test]
    fn a_region_that_is_cut_off_keeps_its_last_word_with_its_age() {
        let mut ear = Ear::default();
        assert_eq!(ear.told(T(0), 0), (None, "no response yet".to_owned()));
        ear.ask(T(0));
        ear.hear(T(100), Ok(word(70)));
        ear.ask(T(1_000));
        assert!(ear.is_awaited(T(1_000)));
        ear.hear(T(3_000), Err("refused".into()));
        let (old, why) = ear.told(T(60_100), 0);
        let region = old.unwrap().region.unwrap();
        assert_eq!((region.age_ms, region.history.len(), why.as_str()), (Some(60_020), 1, "refused"));
        assert_eq!(ear.told(T(60_100), 70).0.unwrap().region.unwrap().history, []);

        ear.ask(T(4_000));
        assert!(!ear.is_awaited(T(4_000)), "nobody waits for it each time");
        assert!(ear.is_awaited(T(8_000)), "but it may be back by now");
        ear.hear(T(8_100), Ok(word(80)));
        assert_eq!(ear.told(T(8_100), 0).1, "");
    }
}
