//! Packs rows into frames while they wait to be appended to a shard's log.
//!
//! A node may crash between any two frames, so each frame ends at the end of a change, and a later row replaces an
//! earlier one only within a frame. A change that is too large for one frame is split in row order.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use meridian_storage::{KEPT_ROWS_MAX, KeptRow};

/// The rows of a frame, by key.
#[derive(Debug, Default)]
struct Frame {
    rows: BTreeMap<Bytes, Bytes>,
    bytes: usize,
}

impl Frame {
    /// Returns the number of bytes by which `row` would enlarge the frame.
    fn growth(&self, row: &KeptRow) -> usize {
        let replaced = self.rows.get(&row.key);
        replaced.map_or(row.encoded_len(), |value| row.value.len().saturating_sub(value.len()))
    }

    fn has_room(&self, rows: &[KeptRow], most_bytes: usize) -> bool {
        let growth: usize = rows.iter().map(|row| self.growth(row)).sum();
        self.bytes + growth <= most_bytes && self.rows.len() + rows.len() <= KEPT_ROWS_MAX
    }

    fn put(&mut self, row: KeptRow) {
        self.bytes += row.encoded_len();
        if let Some(value) = self.rows.insert(row.key.clone(), row.value) {
            self.bytes -= KeptRow { key: row.key, value }.encoded_len();
        }
    }
}

/// Rows that are not yet in the log, grouped into frames.
#[derive(Debug)]
pub struct Backlog {
    frames: VecDeque<Frame>,
    frame_bytes: usize,
}

impl Backlog {
    /// Creates an empty backlog. A frame exceeds `max_frame_bytes` only if a single row does.
    pub fn new(frame_bytes: usize) -> Self {
        Self { frames: VecDeque::new(), frame_bytes }
    }

    /// Adds the rows of a change.
    pub fn add(&mut self, change: Vec<KeptRow>) {
        if change.is_empty() {
            return;
        }
        let most = self.frame_bytes;
        if let Some(last) = self.frames.back_mut().filter(|last| last.has_room(&change, most)) {
            change.into_iter().for_each(|row| last.put(row));
            return;
        }
        let mut frame = Frame::default();
        for row in change {
            if !frame.rows.is_empty() && !frame.has_room(std::slice::from_ref(&row), most) {
                self.frames.push_back(std::mem::take(&mut frame));
            }
            frame.put(row);
        }
        self.frames.push_back(frame);
    }

    /// Returns the total size of the pending rows.
    pub fn bytes(&self) -> usize {
        self.frames.iter().map(|frame| frame.bytes).sum()
    }

    /// Removes all pending frames and returns their rows, oldest frame first.
    pub fn take(&mut self) -> Vec<Vec<KeptRow>> {
        let rows = |frame: Frame| frame.rows.into_iter().map(|(key, value)| KeptRow { key, value }).collect();
        self.frames.drain(..).map(rows).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(no: u32, len: usize) -> KeptRow {
        KeptRow { key: Bytes::copy_from_slice(&no.to_be_bytes()), value: vec![1; len].into() }
    }

    #[test]
    fn a_row_that_changes_again_waits_once() {
        let mut backlog = Backlog::new(100);
        backlog.add(vec![row(9, 3), row(5, 1)]);
        (0..1000).for_each(|_| backlog.add(vec![row(7, 50), row(9, 2)]));
        let rows = vec![row(5, 1), row(7, 50), row(9, 2)];
        assert_eq!(backlog.bytes(), rows.iter().map(KeptRow::encoded_len).sum::<usize>());
        assert_eq!(backlog.take(), [rows]);
        assert_eq!((backlog.take().len(), backlog.bytes()), (0, 0));
    }

    #[test]
    fn a_change_that_no_frame_holds_is_cut_in_its_order() {
        let mut backlog = Backlog::new(4 << 20);
        backlog.add((0..70_000).map(|no| row(no, 1)).collect());
        let counts: Vec<usize> = backlog.take().iter().map(Vec::len).collect();
        assert_eq!(counts, [KEPT_ROWS_MAX, 70_000 - KEPT_ROWS_MAX]);
        let (large, last) = (row(9, 5 << 20), row(1, 2 << 20));
        backlog.add(vec![large.clone(), last.clone()]);
        assert_eq!(backlog.take(), [vec![large], vec![last]]);
    }

    proptest! {
        #[test]
        fn after_each_frame_the_rows_are_as_after_some_change(
            changes in prop::collection::vec(prop::collection::vec((0_u32..12, 0_usize..20), 1..4), 1..40),
        ) {
            let (mut backlog, mut rows, mut states) = (Backlog::new(100), BTreeMap::new(), Vec::new());
            for change in changes {
                let change: Vec<KeptRow> = change.into_iter().map(|(no, len)| row(no, len)).collect();
                rows.extend(change.iter().map(|row| (row.key.clone(), row.value.clone())));
                states.push(rows.clone());
                backlog.add(change);
            }
            let mut kept = BTreeMap::new();
            for frame in backlog.take() {
                prop_assert!(frame.iter().map(KeptRow::encoded_len).sum::<usize>() <= 100);
                kept.extend(frame.into_iter().map(|row| (row.key, row.value)));
                prop_assert!(states.contains(&kept));
            }
            prop_assert_eq!(kept, rows);
        }
    }
}
