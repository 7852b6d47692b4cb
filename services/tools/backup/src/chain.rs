//! Selects a consistent chain from the packs that interrupted runs left behind.
//!
//! Each pack names its predecessor. Concurrent runs have separate chains, and mixing their packs would leave events
//! out.

use std::collections::{BTreeSet, HashMap};

use crate::manifest::PackEntry;
use crate::pack::Contents;

type Pack = (PackEntry, Contents);

/// Returns the longest chain that follows the pack whose BLAKE3 hash is `after`, or that starts the stream if `after`
/// is `None`.
pub(crate) fn longest(after: Option<&str>, packs: Vec<Pack>) -> Vec<Pack> {
    let mut followers: HashMap<Option<String>, Vec<Pack>> = HashMap::new();
    for pack in packs {
        followers.entry(pack.1.after.clone()).or_default().push(pack);
    }
    // The reachable packs in breadth-first order, each with the index of its predecessor.
    let mut reached: Vec<(Option<usize>, Pack)> = Vec::new();
    let (mut blake3, mut before) = (after.map(str::to_owned), None);
    loop {
        reached.extend(followers.remove(&blake3).into_iter().flatten().map(|pack| (before, pack)));
        let at = before.map_or(0, |before| before + 1);
        let Some((_, (entry, _))) = reached.get(at) else { break };
        (blake3, before) = (Some(entry.blake3.clone()), Some(at));
    }
    let mut chain = BTreeSet::new();
    let mut next = reached.len().checked_sub(1);
    while let Some(at) = next {
        chain.insert(at);
        next = reached[at].0;
    }
    reached.into_iter().enumerate().filter(|(at, _)| chain.contains(at)).map(|(_, (_, pack))| pack).collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;

    use super::*;

    fn chosen(after: Option<&str>, packs: &[(&str, Option<&str>)]) -> Vec<String> {
        let pack = |(name, after): &(&str, Option<&str>)| {
            let entry = PackEntry { backup: 1, blake3: (*name).to_owned(), bytes: 1 };
            let after = after.map(str::to_owned);
            (entry, Contents { stream: StreamId(1), after, lanes: Vec::new(), lacking: Vec::new() })
        };
        let chain = longest(after, packs.iter().map(pack).collect());
        chain.into_iter().map(|(entry, _)| entry.blake3).collect()
    }

    #[test]
    fn packs_of_two_runs_are_not_mixed() {
        let (a, b) =
            ([("a1", None), ("a2", Some("a1"))], [("b1", None), ("b2", Some("b1")), ("b3", Some("b2"))]);
        assert_eq!(chosen(None, &[&a[..], &b].concat()), ["b1", "b2", "b3"]);
        assert_eq!(chosen(None, &[&b[..], &a].concat()), ["b1", "b2", "b3"]);
        assert_eq!(chosen(Some("a1"), &[&a[..], &b].concat()), ["a2"]);
    }

    #[test]
    fn what_does_not_go_on_there_is_left() {
        assert_eq!(chosen(None, &[]), [""; 0]);
        assert_eq!(chosen(None, &[("a2", Some("a1")), ("a3", Some("a2"))]), [""; 0]);
        assert_eq!(chosen(Some("x"), &[("a1", None)]), [""; 0]);
        // Real hashes cannot form a cycle, but files in a directory can contain anything.
        assert_eq!(chosen(Some("a"), &[("a", Some("b")), ("b", Some("a"))]), ["b", "a"]);
    }
}
