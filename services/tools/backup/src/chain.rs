//! Lets a backup resume from the packs (backup data files) that interrupted runs left behind, by selecting one
//! consistent chain of packs.
//!
//! Each pack names its predecessor. Concurrent runs write separate chains, and a mix of packs from different chains
//! would omit events.

use std::collections::{BTreeSet, HashMap};

use crate::manifest::PackEntry;
use crate::pack::PackIndex;

type IndexedPack = (PackEntry, PackIndex);

/// Returns the longest chain of packs, in which each pack records the BLAKE3 hash of its predecessor. The chain begins
/// after the pack whose hash is `previous_hash`, or at the start of the stream if that is `None`.
pub(crate) fn longest_pack_chain(previous_hash: Option<&str>, packs: Vec<IndexedPack>) -> Vec<IndexedPack> {
    let mut successors: HashMap<Option<String>, Vec<IndexedPack>> = HashMap::new();
    for pack in packs {
        successors.entry(pack.1.previous_pack_hash.clone()).or_default().push(pack);
    }
    // The reachable packs in breadth-first order, each with the index of its predecessor.
    let mut reachable_packs: Vec<(Option<usize>, IndexedPack)> = Vec::new();
    let (mut current_hash, mut parent_index) = (previous_hash.map(str::to_owned), None);
    loop {
        reachable_packs
            .extend(successors.remove(&current_hash).into_iter().flatten().map(|pack| (parent_index, pack)));
        let next_pack_index = parent_index.map_or(0, |parent_index| parent_index + 1);
        let Some((_, (entry, _))) = reachable_packs.get(next_pack_index) else { break };
        (current_hash, parent_index) = (Some(entry.blake3.clone()), Some(next_pack_index));
    }
    let mut chain_indexes = BTreeSet::new();
    let mut next_index = reachable_packs.len().checked_sub(1);
    while let Some(index) = next_index {
        chain_indexes.insert(index);
        next_index = reachable_packs[index].0;
    }
    reachable_packs
        .into_iter()
        .enumerate()
        .filter(|(index, _)| chain_indexes.contains(index))
        .map(|(_, (_, pack))| pack)
        .collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;

    use super::*;

    fn select_pack_chain(previous_hash: Option<&str>, packs: &[(&str, Option<&str>)]) -> Vec<String> {
        let make_pack = |(name, previous_hash): &(&str, Option<&str>)| {
            let entry = PackEntry { backup_number: 1, blake3: (*name).to_owned(), size_bytes: 1 };
            let previous_hash = previous_hash.map(str::to_owned);
            (
                entry,
                PackIndex {
                    stream: StreamId(1),
                    previous_pack_hash: previous_hash,
                    lane_segments: Vec::new(),
                    gaps: Vec::new(),
                    cuts: String::new(),
                },
            )
        };
        let chain = longest_pack_chain(previous_hash, packs.iter().map(make_pack).collect());
        chain.into_iter().map(|(entry, _)| entry.blake3).collect()
    }

    #[test]
    fn does_not_mix_packs_of_two_runs() {
        let (a, b) =
            ([("a1", None), ("a2", Some("a1"))], [("b1", None), ("b2", Some("b1")), ("b3", Some("b2"))]);
        assert_eq!(select_pack_chain(None, &[&a[..], &b].concat()), ["b1", "b2", "b3"]);
        assert_eq!(select_pack_chain(None, &[&b[..], &a].concat()), ["b1", "b2", "b3"]);
        assert_eq!(select_pack_chain(Some("a1"), &[&a[..], &b].concat()), ["a2"]);
    }

    #[test]
    fn ignores_disconnected_packs_and_survives_cycles() {
        assert_eq!(select_pack_chain(None, &[]), [""; 0]);
        assert_eq!(select_pack_chain(None, &[("a2", Some("a1")), ("a3", Some("a2"))]), [""; 0]);
        assert_eq!(select_pack_chain(Some("x"), &[("a1", None)]), [""; 0]);
        // Selection must terminate on a cycle of backups. Real hashes cannot form a cycle, but the files in a backup
        // directory can contain anything.
        assert_eq!(select_pack_chain(Some("a"), &[("a", Some("b")), ("b", Some("a"))]), ["b", "a"]);
    }
}
