//! The log of a coordinator: rows wait in the real backlog, frames are committed one by one, and answers leave once what they tell of is kept.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use meridian_coordination::backlog::Backlog;
use meridian_storage::KeptRow;
use meridian_types::mutant::{self, Mutant};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::scene::Scene;

/// With the answers that wait for it.
pub struct Log<A> {
    rows: BTreeMap<Bytes, Bytes>,
    backlog: Backlog,
    /// Answers that wait for the backlog,
    waiting: Vec<A>,
    /// frames on their way, and the answers that wait for these.
    writing: (VecDeque<Vec<KeptRow>>, Vec<A>),
}

impl<A> Log<A> {
    /// Its frames may be so small that changes are cut.
    pub fn new(scene: &mut Scene<'_>) -> Self {
        let backlog = Backlog::new(1 << scene.rng.random_range(6..14));
        Self { rows: BTreeMap::new(), backlog, waiting: Vec::new(), writing: Default::default() }
    }

    pub fn keep(&mut self, change: Vec<KeptRow>) {
        self.backlog.add(change);
    }

    /// It leaves once all is kept that was changed by now.
    pub fn answer(&mut self, answer: A) {
        self.waiting.push(answer);
    }

    /// Goes on writing. The answers that leave.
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

    /// The coordinator ends. Some of the frames that were on their way may be committed all the same.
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

    /// What is kept under keys that begin so.
    pub fn rows(&self, prefix: &[u8]) -> Vec<KeptRow> {
        let rows = self.rows.iter().filter(|(key, _)| key.starts_with(prefix));
        rows.map(|(key, value)| KeptRow { key: key.clone(), value: value.clone() }).collect()
    }
}
