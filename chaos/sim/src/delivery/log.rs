//! Models a coordinator's log. Rows wait in the production backlog, frames commit one at a time, and responses are
//! released once the changes that they report are committed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use meridian_coordination::backlog::Backlog;
use meridian_storage::KeptRow;
use meridian_types::mutant::{self, Mutant};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::scene::Scene;

/// A coordinator's log and the responses that wait for it.
pub struct Log<A> {
    rows: BTreeMap<Bytes, Bytes>,
    backlog: Backlog,
    /// Responses that wait for the rows in `backlog`.
    waiting: Vec<A>,
    /// Frames being written, and the responses that wait for them.
    writing: (VecDeque<Vec<KeptRow>>, Vec<A>),
}

impl<A> Log<A> {
    /// Creates a log with a random frame size, which may be small enough to split a change across frames.
    pub fn new(scene: &mut Scene<'_>) -> Self {
        let backlog = Backlog::new(1 << scene.rng.random_range(6..14));
        Self { rows: BTreeMap::new(), backlog, waiting: Vec::new(), writing: Default::default() }
    }

    pub fn keep(&mut self, change: Vec<KeptRow>) {
        self.backlog.add(change);
    }

    /// Queues a response until all changes made so far are committed.
    pub fn answer(&mut self, answer: A) {
        self.waiting.push(answer);
    }

    /// Advances the write in progress and returns the responses that can now be sent.
    pub fn step(&mut self, scene: &mut Scene<'_>) -> Vec<A> {
        if self.writing.0.is_empty() {
            let mut frames = self.backlog.take();
            if mutant::is(Mutant::RowsTornApart) {
                let rows: BTreeMap<_, _> =
                    frames.concat().into_iter().map(|row| (row.key.clone(), row)).collect();
                frames = rows.into_values().map(|row| vec![row]).collect();
                frames.shuffle(&mut scene.rng);
            }
            self.writing = (frames.into(), std::mem::take(&mut self.waiting));
        } else {
            let frames = if scene.is_calm { usize::MAX } else { scene.rng.random_range(0..4) };
            self.commit(frames);
        }
        if self.writing.0.is_empty() { std::mem::take(&mut self.writing.1) } else { Vec::new() }
    }

    /// Simulates a coordinator failure. Some of the frames in flight may still commit.
    pub fn change_coordinator(&mut self, scene: &mut Scene<'_>) {
        let under_way = self.writing.0.len();
        let frames = scene.rng.random_range(0..=under_way);
        if (1..under_way).contains(&frames) {
            scene.met.met("delivery: a coordinator ends between two frames");
        }
        self.commit(frames);
        self.backlog.take();
        (self.waiting, self.writing) = Default::default();
    }

    fn commit(&mut self, frames: usize) {
        let frames = frames.min(self.writing.0.len());
        self.rows.extend(self.writing.0.drain(..frames).flatten().map(|row| (row.key, row.value)));
    }

    /// Returns the committed rows whose keys start with `prefix`.
    pub fn rows(&self, prefix: &[u8]) -> Vec<KeptRow> {
        let rows = self.rows.iter().filter(|(key, _)| key.starts_with(prefix));
        rows.map(|(key, value)| KeptRow { key: key.clone(), value: value.clone() }).collect()
    }
}
