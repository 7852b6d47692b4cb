//! A private copy of a group's state, for dry runs. Its commands never reach Raft.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::propose::{ProposeError, check_command};
use crate::machine::StateMachine;

pub(super) struct Fork<M> {
    pub state: Mutex<Arc<M>>,
    /// The outcome of the read barrier before the copy. If it failed, so do all proposals, as real ones would.
    pub barrier: Result<(), ProposeError>,
}

impl<M: StateMachine> Fork<M> {
    pub fn apply(&self, command: &[u8]) -> Result<Bytes, ProposeError> {
        check_command::<M>(command)?;
        self.barrier.clone()?;
        let mut state = self.state.lock();
        Ok(Arc::make_mut(&mut *state).apply(command)?)
    }
}
