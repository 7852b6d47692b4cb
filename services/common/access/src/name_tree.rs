//! A radix tree keyed by names. It finds all prefixes of a name in one descent, without allocating. Cloning is cheap,
//! because versions share unchanged nodes.

use std::sync::Arc;

/// Maps names to values. A default value counts as absent, so that equal contents give equal trees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NameTree<V> {
    /// The value of the name that leads to this node.
    value: V,
    /// Children, sorted by the first byte of their label, which is unique.
    branches: Vec<Branch<V>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Branch<V> {
    /// The label's first byte. Most labels have only one, so the label itself need not be read.
    first: u8,
    label: Box<[u8]>,
    below: Arc<NameTree<V>>,
}

impl<V> Branch<V> {
    fn new(label: impl Into<Box<[u8]>>, below: Arc<NameTree<V>>) -> Self {
        let label = label.into();
        Self { first: label[0], label, below }
    }

    /// Strips the label from a name that starts with `first_byte`.
    fn strip<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        if self.label.len() == 1 { Some(&name[1..]) } else { name.strip_prefix(&*self.label) }
    }
}

impl<V> NameTree<V> {
    /// Returns the value of a name, which may be the default.
    pub fn get(&self, name: &[u8]) -> Option<&V> {
        self.below(name).and_then(|(here, rest)| rest.is_empty().then_some(&here.value))
    }

    /// Returns the node that contains all names with this prefix, and the unmatched rest of the prefix, with which
    /// their next label starts.
    fn below<'a>(&self, beginning: &'a [u8]) -> Option<(&Self, &'a [u8])> {
        let (mut here, mut rest) = (self, beginning);
        while let Some(first) = rest.first() {
            let branch = &here.branches[here.branch(*first).ok()?];
            match branch.strip(rest) {
                Some(below) => (here, rest) = (&branch.below, below),
                None => return branch.label.starts_with(rest).then_some((here, rest)),
            }
        }
        Some((here, rest))
    }

    /// Whether any name with this prefix has a value.
    pub fn has_any(&self, beginning: &[u8]) -> bool {
        // Names without a value leave no nodes behind.
        self.below(beginning).is_some()
    }

    /// Whether the value of any name with this prefix satisfies `predicate`.
    pub fn any(&self, beginning: &[u8], test: &impl Fn(&V) -> bool) -> bool {
        let Some((here, rest)) = self.below(beginning) else { return false };
        match rest.first() {
            None => here.any_value(test),
            Some(first) => here.branch(*first).is_ok_and(|at| here.branches[at].below.any_value(test)),
        }
    }

    fn any_value(&self, test: &impl Fn(&V) -> bool) -> bool {
        test(&self.value) || self.branches.iter().any(|branch| branch.below.any_value(test))
    }

    /// Returns the distinct parts of the names before the first `/`.
    pub fn heads(&self) -> Vec<String> {
        let mut heads = Vec::new();
        self.collect_heads(&mut Vec::new(), &mut heads);
        heads
    }

    fn collect_heads(&self, name: &mut Vec<u8>, heads: &mut Vec<String>) {
        for branch in &self.branches {
            let length = name.len();
            match branch.label.iter().position(|byte| *byte == b'/') {
                Some(end) => {
                    name.extend_from_slice(&branch.label[..end]);
                    heads.push(String::from_utf8_lossy(name).into_owned());
                }
                None => {
                    name.extend_from_slice(&branch.label);
                    branch.below.collect_heads(name, heads);
                }
            }
            name.truncate(length);
        }
    }

    /// Calls `visitor` with the value of each prefix of `name`, and whether that prefix is the whole name.
    pub fn visit(&self, name: &[u8], mut see: impl FnMut(&V, bool)) {
        let (mut here, mut rest) = (self, name);
        loop {
            see(&here.value, rest.is_empty());
            let next = rest.first().and_then(|first| here.branch(*first).ok());
            let Some(branch) = next.map(|at| &here.branches[at]) else { return };
            let Some(below) = branch.strip(rest) else { return };
            (here, rest) = (&branch.below, below);
        }
    }

    /// Returns the index of the branch that starts with this byte, or the index at which to insert it.
    fn branch(&self, first: u8) -> Result<usize, usize> {
        self.branches.binary_search_by_key(&first, |branch| branch.first)
    }
}

impl<V: Clone + Default + PartialEq> NameTree<V> {
    /// Changes the value of a name.
    pub fn change(&mut self, name: &[u8], change: impl FnOnce(&mut V)) {
        let Some(first) = name.first() else { return change(&mut self.value) };
        let at = match self.branch(*first) {
            Ok(at) => at,
            Err(at) => {
                self.branches.insert(at, Branch::new(name, Arc::default()));
                at
            }
        };
        let branch = &mut self.branches[at];
        let common = branch.label.iter().zip(name).take_while(|(one, other)| one == other).count();
        if common < branch.label.len() {
            // Split the branch at the end of the common prefix.
            let (upper, lower) = branch.label.split_at(common);
            let lower = Branch::new(lower, branch.below.clone());
            *branch = Branch::new(upper, Arc::new(Self { value: V::default(), branches: vec![lower] }));
        }
        let below = Arc::make_mut(&mut branch.below);
        below.change(&name[common..], change);
        if below.value != V::default() {
            return;
        }
        match below.branches.as_slice() {
            [] => drop(self.branches.remove(at)),
            [only] => {
                *branch = Branch::new([&*branch.label, &*only.label].concat(), only.below.clone());
            }
            _ => {}
        }
    }

    /// Returns all names that have a value, in sorted order.
    pub fn entries(&self) -> Vec<(String, &V)> {
        let mut entries = Vec::new();
        self.collect(&mut Vec::new(), &mut entries);
        entries
    }

    fn collect<'a>(&'a self, name: &mut Vec<u8>, entries: &mut Vec<(String, &'a V)>) {
        if self.value != V::default() {
            entries.push((String::from_utf8_lossy(name).into_owned(), &self.value));
        }
        for branch in &self.branches {
            let length = name.len();
            name.extend_from_slice(&branch.label);
            branch.below.collect(name, entries);
            name.truncate(length);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Compares the tree with a linear scan of a plain map.
    #[test]
    fn finds_all_that_a_name_begins_with_and_leaves_no_trace() {
        let mut seed = 7_u64;
        let mut draw = |below: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % below
        };
        for _ in 0..100 {
            let (mut tree, mut plain) = (NameTree::<u64>::default(), BTreeMap::<String, u64>::new());
            for _ in 0..60 {
                let name: String = (0..draw(7)).map(|_| ['a', 'b', '/'][draw(3) as usize]).collect();
                let (value, before) = (draw(3), tree.clone());
                tree.change(name.as_bytes(), |old| *old = value);
                plain.insert(name.clone(), value);
                plain.retain(|_, value| *value > 0);
                let expected = plain.iter().map(|(name, value)| (name.clone(), value));
                assert_eq!(tree.entries(), expected.collect::<Vec<_>>());
                assert_eq!(before == tree, before.entries() == tree.entries(), "one form for one content");
                let mut seen = Vec::new();
                tree.visit(name.as_bytes(), |value, is_whole| seen.push((*value, is_whole)));
                seen.retain(|(value, _)| *value > 0);
                let expected = plain.iter().filter(|(other, _)| name.starts_with(other.as_str()));
                assert_eq!(seen, expected.map(|(other, value)| (*value, *other == name)).collect::<Vec<_>>());
                assert_eq!(tree.get(name.as_bytes()).copied().unwrap_or(0), value);
                let is_there = name.is_empty() || plain.keys().any(|other| other.starts_with(&name));
                assert_eq!(tree.has_any(name.as_bytes()), is_there, "{name:?} in {plain:?}");
                let is_two = plain.iter().any(|(other, value)| other.starts_with(&name) && *value == 2);
                assert_eq!(
                    tree.any(name.as_bytes(), &|value: &u64| *value == 2),
                    is_two,
                    "{name:?} in {plain:?}"
                );
            }
            let mut heads: Vec<_> = plain.keys().filter_map(|name| Some(name.split_once('/')?.0)).collect();
            heads.dedup();
            assert_eq!(tree.heads(), heads);
            let names: Vec<String> = tree.entries().into_iter().map(|(name, _)| name).collect();
            for name in names {
                tree.change(name.as_bytes(), |value| *value = 0);
            }
            assert_eq!(tree, NameTree::default());
        }
    }
}
