//! A set of seqs, stored as ranges. The set tracks damaged frames, which are usually consecutive and can fill a whole
//! volume file.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use meridian_types::Seq;

/// A set of seqs, held as sorted ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeqRanges(BTreeMap<Seq, Seq>);

impl SeqRanges {
    /// Adds a range; an empty one adds nothing.
    pub fn insert(&mut self, range: RangeInclusive<Seq>) {
        let (mut first_seq, mut last_seq) = range.into_inner();
        if first_seq > last_seq {
            return;
        }
        // Merge all overlapping or adjacent ranges into the new one.
        let next_seq_after = |seq: Seq| Seq(seq.0.saturating_add(1));
        while let Some((&start, &end)) = self.0.range(..=next_seq_after(last_seq)).next_back()
            && next_seq_after(end) >= first_seq
        {
            self.0.remove(&start);
            (first_seq, last_seq) = (first_seq.min(start), last_seq.max(end));
        }
        self.0.insert(first_seq, last_seq);
    }

    pub fn remove(&mut self, range: RangeInclusive<Seq>) {
        let (first_seq, last_seq) = range.into_inner();
        if first_seq > last_seq {
            return;
        }
        while let Some((&start, &end)) = self.0.range(..=last_seq).next_back()
            && end >= first_seq
        {
            self.0.remove(&start);
            if end > last_seq {
                self.0.insert(last_seq.next(), end);
            }
            if start < first_seq {
                self.0.insert(start, first_seq.prev());
            }
        }
    }

    pub fn contains(&self, seq: Seq) -> bool {
        self.0.range(..=seq).next_back().is_some_and(|(_, &end)| end >= seq)
    }

    /// The lowest seq.
    pub fn first(&self) -> Option<Seq> {
        self.0.first_key_value().map(|(&start, _)| start)
    }

    /// The lowest seq that is not below `from`.
    pub fn first_at_or_after(&self, from: Seq) -> Option<Seq> {
        if self.contains(from) { Some(from) } else { self.0.range(from..).next().map(|(&start, _)| start) }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of seqs in the set.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(start, end)| end.0 - start.0 + 1).sum()
    }

    /// Iterates over the ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = RangeInclusive<Seq>> + '_ {
        self.0.iter().map(|(&start, &end)| start..=end)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn matches_btree_set_model(steps in proptest::collection::vec((any::<bool>(), 1u64..40, 0u64..8), 0..60)) {
            let (mut ranges, mut model) = (SeqRanges::default(), BTreeSet::new());
            for (add, first, len) in steps {
                let last_seq = first + len;
                if add {
                    ranges.insert(Seq(first)..=Seq(last_seq));
                    model.extend(first..=last_seq);
                } else {
                    ranges.remove(Seq(first)..=Seq(last_seq));
                    model.retain(|seq| !(first..=last_seq).contains(seq));
                }
                let listed_seqs: Vec<u64> = ranges.iter().flat_map(|r| r.start().0..=r.end().0).collect();
                prop_assert!(listed_seqs.iter().eq(model.iter()), "{listed_seqs:?}");
                let all_ranges: Vec<_> = ranges.iter().collect();
                prop_assert!(all_ranges.windows(2).all(|pair| pair[0].end().0 + 1 < pair[1].start().0), "{all_ranges:?}");
                prop_assert_eq!(ranges.count(), model.len() as u64);
                prop_assert_eq!(ranges.first().map(|seq| seq.0), model.first().copied());
                for seq in 0..50 {
                    prop_assert_eq!(ranges.contains(Seq(seq)), model.contains(&seq));
                    let from = model.range(seq..).next().copied();
                    prop_assert_eq!(ranges.first_at_or_after(Seq(seq)).map(|seq| seq.0), from);
                }
            }
        }
    }
}
