//! Models the log in which the coordinator of a consumer group or work queue stores its state. State rows wait in the
//! production `StateRowBacklog`, and frames commit one at a time. A response is sent only after the changes that it
//! reports are committed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use meridian_coordination::backlog::StateRowBacklog;
use meridian_storage::StateRow;
use meridian_types::mutant::{self, Mutant};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::environment::DeliverySimEnvironment;

/// A coordinator's log, and the responses held back until its rows are committed.
pub struct CoordinatorLog<A> {
    committed_rows: BTreeMap<Bytes, Bytes>,
    unwritten_rows: StateRowBacklog,
    /// Responses held back until the rows in `unwritten_rows` are committed.
    pending_responses: Vec<A>,
    /// Frames being written, and the responses that wait for them.
    in_flight_write: (VecDeque<Vec<StateRow>>, Vec<A>),
}

impl<A> CoordinatorLog<A> {
    /// Creates a log with a random maximum frame size. A small maximum splits the rows of one change across several
    /// frames.
    pub fn new(env: &mut DeliverySimEnvironment<'_>) -> Self {
        let unwritten_rows = StateRowBacklog::new(1 << env.rng.random_range(6..14));
        Self {
            committed_rows: BTreeMap::new(),
            unwritten_rows,
            pending_responses: Vec::new(),
            in_flight_write: Default::default(),
        }
    }

    pub fn append(&mut self, change: Vec<StateRow>) {
        self.unwritten_rows.add_state_change(change);
    }

    /// Queues a response until all changes made so far are committed.
    pub fn queue_response(&mut self, response: A) {
        self.pending_responses.push(response);
    }

    /// Advances the write in progress and returns the responses that can now be sent.
    pub fn step(&mut self, env: &mut DeliverySimEnvironment<'_>) -> Vec<A> {
        if self.in_flight_write.0.is_empty() {
            let mut frames = self.unwritten_rows.take_rows();
            if mutant::is(Mutant::RowsTornApart) {
                let rows: BTreeMap<_, _> =
                    frames.concat().into_iter().map(|row| (row.key.clone(), row)).collect();
                frames = rows.into_values().map(|row| vec![row]).collect();
                frames.shuffle(&mut env.rng);
            }
            self.in_flight_write = (frames.into(), std::mem::take(&mut self.pending_responses));
        } else {
            let frames = if env.faults_stopped { usize::MAX } else { env.rng.random_range(0..4) };
            self.commit_frames(frames);
        }
        if self.in_flight_write.0.is_empty() {
            std::mem::take(&mut self.in_flight_write.1)
        } else {
            Vec::new()
        }
    }

    /// Simulates a coordinator failure. Some of the frames in flight may still commit.
    pub fn change_coordinator(&mut self, env: &mut DeliverySimEnvironment<'_>) {
        let in_flight_count = self.in_flight_write.0.len();
        let committed_count = env.rng.random_range(0..=in_flight_count);
        if (1..in_flight_count).contains(&committed_count) {
            env.coverage.record_hit("delivery: a coordinator ends between two frames");
        }
        self.commit_frames(committed_count);
        self.unwritten_rows.take_rows();
        (self.pending_responses, self.in_flight_write) = Default::default();
    }

    fn commit_frames(&mut self, frame_count: usize) {
        let frame_count = frame_count.min(self.in_flight_write.0.len());
        self.committed_rows
            .extend(self.in_flight_write.0.drain(..frame_count).flatten().map(|row| (row.key, row.value)));
    }

    /// Returns the committed rows whose keys start with `prefix`.
    pub fn rows_with_prefix(&self, prefix: &[u8]) -> Vec<StateRow> {
        let rows = self.committed_rows.iter().filter(|(key, _)| key.starts_with(prefix));
        rows.map(|(key, value)| StateRow { key: key.clone(), value: value.clone() }).collect()
    }
}
