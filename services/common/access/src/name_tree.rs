//! A radix tree keyed by names. It finds all prefixes of a name in one descent, without allocating. Cloning is cheap,
//! because versions share unchanged nodes.

use std::sync::Arc;

/// Maps names to values. A default value counts as absent, so that equal contents give equal trees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NameRadixTree<V> {
    /// The value for the name that is formed by joining the name fragments from the root to this node.
    value: V,
    /// The child branches, sorted by the first byte of their name fragment. No two branches share a first byte.
    branches: Vec<RadixTreeBranch<V>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct RadixTreeBranch<V> {
    /// A copy of the first byte of `name_fragment`. Most fragments are one byte long, so lookups can skip reading them.
    fragment_first_byte: u8,
    name_fragment: Box<[u8]>,
    child: Arc<NameRadixTree<V>>,
}

impl<V> RadixTreeBranch<V> {
    fn new(label: impl Into<Box<[u8]>>, child: Arc<NameRadixTree<V>>) -> Self {
        let label = label.into();
        Self { fragment_first_byte: label[0], name_fragment: label, child }
    }

    /// Removes this branch's `name_fragment` from the start of `name`, or returns `None` if `name` does not start with
    /// it. The caller must already have matched the first byte of `name`.
    fn strip_name_fragment<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        if self.name_fragment.len() == 1 { Some(&name[1..]) } else { name.strip_prefix(&*self.name_fragment) }
    }
}

impl<V> NameRadixTree<V> {
    /// Returns the value stored for `name`. The result may be `V::default()` if no value was set for that name.
    pub fn get(&self, name: &[u8]) -> Option<&V> {
        self.descend_along_prefix(name)
            .and_then(|(node, unmatched)| unmatched.is_empty().then_some(&node.value))
    }

    /// Walks down the tree along `prefix`. Returns the last node reached and the unmatched rest of `prefix`, which is
    /// empty or is the start of a branch's name fragment. `None` if no name has this prefix.
    fn descend_along_prefix<'a>(&self, prefix: &'a [u8]) -> Option<(&Self, &'a [u8])> {
        let (mut node, mut unmatched) = (self, prefix);
        while let Some(first_byte) = unmatched.first() {
            let branch = &node.branches[node.find_branch(*first_byte).ok()?];
            match branch.strip_name_fragment(unmatched) {
                Some(suffix) => (node, unmatched) = (&branch.child, suffix),
                None => return branch.name_fragment.starts_with(unmatched).then_some((node, unmatched)),
            }
        }
        Some((node, unmatched))
    }

    /// Whether any name with this prefix has a value.
    pub fn has_prefix(&self, prefix: &[u8]) -> bool {
        // If the prefix leads to a tree node, then some name with that prefix has a value, because `update` removes
        // subtrees that have no values.
        self.descend_along_prefix(prefix).is_some()
    }

    /// Whether the value of any name with this prefix satisfies `predicate`.
    pub fn any_with_prefix(&self, prefix: &[u8], predicate: &impl Fn(&V) -> bool) -> bool {
        let Some((node, unmatched)) = self.descend_along_prefix(prefix) else { return false };
        match unmatched.first() {
            None => node.any_value(predicate),
            Some(first_byte) => node
                .find_branch(*first_byte)
                .is_ok_and(|index| node.branches[index].child.any_value(predicate)),
        }
    }

    fn any_value(&self, predicate: &impl Fn(&V) -> bool) -> bool {
        predicate(&self.value) || self.branches.iter().any(|branch| branch.child.any_value(predicate))
    }

    /// Returns the distinct first segments of the names. A name's first segment is the text before its first `/`.
    pub fn first_path_segments(&self) -> Vec<String> {
        let mut segments = Vec::new();
        self.collect_first_path_segments(&mut Vec::new(), &mut segments);
        segments
    }

    fn collect_first_path_segments(&self, name: &mut Vec<u8>, segments: &mut Vec<String>) {
        for branch in &self.branches {
            let parent_name_len = name.len();
            match branch.name_fragment.iter().position(|byte| *byte == b'/') {
                Some(end) => {
                    name.extend_from_slice(&branch.name_fragment[..end]);
                    segments.push(String::from_utf8_lossy(name).into_owned());
                }
                None => {
                    name.extend_from_slice(&branch.name_fragment);
                    branch.child.collect_first_path_segments(name, segments);
                }
            }
            name.truncate(parent_name_len);
        }
    }

    /// Calls `visitor` with the value of each prefix of `name`, and whether that prefix is the whole name.
    pub fn visit_prefixes(&self, name: &[u8], mut visitor: impl FnMut(&V, bool)) {
        let (mut node, mut unmatched) = (self, name);
        loop {
            visitor(&node.value, unmatched.is_empty());
            let branch_index = unmatched.first().and_then(|first_byte| node.find_branch(*first_byte).ok());
            let Some(branch) = branch_index.map(|index| &node.branches[index]) else { return };
            let Some(suffix) = branch.strip_name_fragment(unmatched) else { return };
            (node, unmatched) = (&branch.child, suffix);
        }
    }

    /// Returns the index of the branch that starts with this byte, or the index at which to insert it.
    fn find_branch(&self, first_byte: u8) -> Result<usize, usize> {
        self.branches.binary_search_by_key(&first_byte, |branch| branch.fragment_first_byte)
    }
}

impl<V: Clone + Default + PartialEq> NameRadixTree<V> {
    /// Returns the names whose values are different or absent in `other`. Skips the subtrees that the two share.
    pub fn names_changed_in(&self, other: &Self) -> Vec<String> {
        let (mut names, mut pending) = (Vec::new(), vec![(Vec::<u8>::new(), self)]);
        while let Some((name, node)) = pending.pop() {
            let other_value = other.get(&name);
            if other_value.is_some_and(|value| std::ptr::eq(value, &node.value)) {
                continue;
            }
            if node.value != V::default() && other_value != Some(&node.value) {
                names.push(String::from_utf8_lossy(&name).into_owned());
            }
            for branch in &node.branches {
                pending.push(([&name[..], &branch.name_fragment[..]].concat(), &*branch.child));
            }
        }
        names
    }

    /// Applies `change` to the value stored under `name`.
    pub fn update(&mut self, name: &[u8], change: impl FnOnce(&mut V)) {
        let Some(first_byte) = name.first() else { return change(&mut self.value) };
        let branch_index = match self.find_branch(*first_byte) {
            Ok(branch_index) => branch_index,
            Err(branch_index) => {
                self.branches.insert(branch_index, RadixTreeBranch::new(name, Arc::default()));
                branch_index
            }
        };
        let branch = &mut self.branches[branch_index];
        let common_prefix_len =
            branch.name_fragment.iter().zip(name).take_while(|(left, right)| left == right).count();
        if common_prefix_len < branch.name_fragment.len() {
            // Split the branch at the end of the common prefix.
            let (shared_label, remainder) = branch.name_fragment.split_at(common_prefix_len);
            let remainder = RadixTreeBranch::new(remainder, branch.child.clone());
            *branch = RadixTreeBranch::new(
                shared_label,
                Arc::new(Self { value: V::default(), branches: vec![remainder] }),
            );
        }
        let child = Arc::make_mut(&mut branch.child);
        child.update(&name[common_prefix_len..], change);
        if child.value != V::default() {
            return;
        }
        match child.branches.as_slice() {
            [] => drop(self.branches.remove(branch_index)),
            [only_branch] => {
                *branch = RadixTreeBranch::new(
                    [&*branch.name_fragment, &*only_branch.name_fragment].concat(),
                    only_branch.child.clone(),
                );
            }
            _ => {}
        }
    }

    /// Returns all names that have a value, in sorted order.
    pub fn entries(&self) -> Vec<(String, &V)> {
        let mut entries = Vec::new();
        self.collect_entries(&mut Vec::new(), &mut entries);
        entries
    }

    fn collect_entries<'a>(&'a self, name: &mut Vec<u8>, entries: &mut Vec<(String, &'a V)>) {
        if self.value != V::default() {
            entries.push((String::from_utf8_lossy(name).into_owned(), &self.value));
        }
        for branch in &self.branches {
            let parent_name_len = name.len();
            name.extend_from_slice(&branch.name_fragment);
            branch.child.collect_entries(name, entries);
            name.truncate(parent_name_len);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Applies random updates to the tree and to a plain map, and checks that both give the same results.
    #[test]
    fn matches_map_model_and_removes_cleanly() {
        let mut seed = 7_u64;
        let mut random_below = |upper_bound: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % upper_bound
        };
        for _ in 0..100 {
            let (mut tree, mut model) = (NameRadixTree::<u64>::default(), BTreeMap::<String, u64>::new());
            for _ in 0..60 {
                let name: String =
                    (0..random_below(7)).map(|_| ['a', 'b', '/'][random_below(3) as usize]).collect();
                let (value, previous_tree) = (random_below(3), tree.clone());
                tree.update(name.as_bytes(), |old| *old = value);
                model.insert(name.clone(), value);
                model.retain(|_, value| *value > 0);
                let expected_entries = model.iter().map(|(name, value)| (name.clone(), value));
                assert_eq!(tree.entries(), expected_entries.collect::<Vec<_>>());
                assert_eq!(
                    previous_tree == tree,
                    previous_tree.entries() == tree.entries(),
                    "one form for one content"
                );
                let mut visited_prefixes = Vec::new();
                tree.visit_prefixes(name.as_bytes(), |value, is_exact| {
                    visited_prefixes.push((*value, is_exact))
                });
                visited_prefixes.retain(|(value, _)| *value > 0);
                let expected_entries =
                    model.iter().filter(|(other_name, _)| name.starts_with(other_name.as_str()));
                assert_eq!(
                    visited_prefixes,
                    expected_entries
                        .map(|(other_name, value)| (*value, *other_name == name))
                        .collect::<Vec<_>>()
                );
                assert_eq!(tree.get(name.as_bytes()).copied().unwrap_or(0), value);
                let has_match =
                    name.is_empty() || model.keys().any(|other_name| other_name.starts_with(&name));
                assert_eq!(tree.has_prefix(name.as_bytes()), has_match, "{name:?} in {model:?}");
                let has_match_with_value_2 =
                    model.iter().any(|(other_name, value)| other_name.starts_with(&name) && *value == 2);
                assert_eq!(
                    tree.any_with_prefix(name.as_bytes(), &|value: &u64| *value == 2),
                    has_match_with_value_2,
                    "{name:?} in {model:?}"
                );
            }
            let mut segments: Vec<_> =
                model.keys().filter_map(|name| Some(name.split_once('/')?.0)).collect();
            segments.dedup();
            assert_eq!(tree.first_path_segments(), segments);
            let names: Vec<String> = tree.entries().into_iter().map(|(name, _)| name).collect();
            for name in names {
                tree.update(name.as_bytes(), |value| *value = 0);
            }
            assert_eq!(tree, NameRadixTree::default());
        }
    }
}
