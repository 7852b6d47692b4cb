//! Selects a consistent chain from the packs (backup data files) that interrupted runs left behind.
//!
//! Each pack names its predecessor. Concurrent runs have separate chains, and mixing their packs would leave events
//! out.

use std::collections::{BTreeSet, HashMap};

use crate::manifest::PackEntry;
use crate::pack::PackIndex;

type IndexedPack = (PackEntry, PackIndex);

/// Returns the longest chain of packs after the pack whose BLAKE3 hash is `previous_hash`. If `previous_hash` is
/// `None`, the chain begins at the start of the stream.
pub(crate) fn longest_chain(previous_hash: Option<&str>, packs: Vec<IndexedPack>) -> Vec<IndexedPack> {
    let mut successors: HashMap<Option<String>, Vec<IndexedPack>> = HashMap::new();
    for pack in packs {
        successors.entry(pack.1.after.clone()).or_default().push(pack);
    }
    // The reachable packs in breadth-first order, each with the index of its predecessor.
    let mut reachable_packs: Vec<(Option<usize>, IndexedPack)> = Vec::new();
    let (mut current_hash, mut parent_index) = (previous_hash.map(str::to_owned), None);
    loop {
        reachable_packs
            .extend(successors.remove(&current_hash).into_iter().flatten().map(|pack| (parent_index, pack)));
        let index = parent_index.map_or(0, |parent_index| parent_index + 1);
        let Some((_, (entry, _))) = reachable_packs.get(index) else { break };
        (current_hash, parent_index) = (Some(entry.blake3.clone()), Some(index));
    }
    let mut chain = BTreeSet::new();
    let mut next_index = reachable_packs.len().checked_sub(1);
    while let Some(index) = next_index {
        chain.insert(index);
        next_index = reachable_packs[index].0;
    }
    reachable_packs
        .into_iter()
        .enumerate()
        .filter(|(index, _)| chain.contains(index))
        .map(|(_, (_, pack))| pack)
        .collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;

    use super::*;

    fn selected_chain(previous_hash: Option<&str>, packs: &[(&str, Option<&str>)]) -> Vec<String> {
        let make_pack = |(name, previous_hash): &(&str, Option<&str>)| {
            let entry = PackEntry { backup: 1, blake3: (*name).to_owned(), bytes: 1 };
            let previous_hash = previous_hash.map(str::to_owned);
            (
                entry,
                PackIndex {
                    stream: StreamId(1),
                    after: previous_hash,
                    lanes: Vec::new(),
                    lacking: Vec::new(),
                },
            )
        };
        let chain = longest_chain(previous_hash, packs.iter().map(make_pack).collect());
        chain.into_iter().map(|(entry, _)| entry.blake3).collect()
    }

    #[test]
    fn does_not_mix_packs_of_two_runs() {
        let (a, b) =
            ([("a1", None), ("a2", Some("a1"))], [("b1", None), ("b2", Some("b1")), ("b3", Some("b2"))]);
        assert_eq!(selected_chain(None, &[&a[..], &b].concat()), ["b1", "b2", "b3"]);
        assert_eq!(selected_chain(None, &[&b[..], &a].concat()), ["b1", "b2", "b3"]);
        assert_eq!(selected_chain(Some("a1"), &[&a[..], &b].concat()), ["a2"]);
    }

    #[test]
    fn ignores_disconnected_packs_and_survives_cycles() {
        assert_eq!(selected_chain(None, &[]), [""; 0]);
        assert_eq!(selected_chain(None, &[("a2", Some("a1")), ("a3", Some("a2"))]), [""; 0]);
        assert_eq!(selected_chain(Some("x"), &[("a1", None)]), [""; 0]);
        // Real hashes cannot form a cycle, but files in a directory can contain anything.
        assert_eq!(selected_chain(Some("a"), &[("a", Some("b")), ("b", Some("a"))]), ["b", "a"]);
    }
}
