//! Adapts a [`StateMachine`] to openraft. The state is in memory and is rebuilt at startup from the snapshot and the
//! committed log.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};

use super::disk::{RaftGroupFiles, run_blocking};
use super::published::{AppliedState, PublishedState};
use crate::machine::{StateMachine, UnsupportedDataError};
use crate::raft::{Entry, LogId, ReplyBytes, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

/// Applies Raft log entries, makes each resulting state visible to readers, and stores snapshots.
pub(crate) struct StateMachineStore<M> {
    files: Arc<RaftGroupFiles>,
    published: Arc<PublishedState<M>>,
}

impl<M> StateMachineStore<M> {
    pub(super) fn new(files: Arc<RaftGroupFiles>, published: Arc<PublishedState<M>>) -> Self {
        Self { files, published }
    }
}

/// Applies one log entry to a copy of the state that readers cannot see yet.
pub(super) fn apply_entry<M: StateMachine>(
    machine: &mut M,
    membership: &mut StoredMembership,
    entry: &Entry,
) -> Result<Bytes, UnsupportedDataError> {
    match &entry.payload {
        EntryPayload::Blank => Ok(Bytes::new()),
        EntryPayload::Normal(command) => machine.apply(&command.0),
        EntryPayload::Membership(set) => {
            *membership = StoredMembership::new(Some(entry.log_id), set.clone());
            Ok(Bytes::new())
        }
    }
}

impl<M: StateMachine> RaftStateMachine<TypeConfig> for StateMachineStore<M> {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder<M>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let version = self.published.latest_state();
        Ok((version.last_applied_id, version.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let mut batch = Vec::new();
        while let Some(entry) = entries.next().await {
            batch.push(entry?);
        }
        let mut replies = Vec::new();
        {
            let _guard = self.published.update_lock.lock();
            let previous_version = self.published.latest_state();
            let mut machine = M::clone(&previous_version.state_machine);
            let mut membership = previous_version.membership.clone();
            let mut last_applied_id = previous_version.last_applied_id;
            for (entry, responder) in batch {
                // Skip entries that are already applied. After Raft restarts, the stopped instance may still deliver
                // them.
                if last_applied_id.is_some_and(|last_applied_id| last_applied_id.index >= entry.log_id.index)
                {
                    continue;
                }
                let reply = apply_entry(&mut machine, &mut membership, &entry).map_err(io::Error::other)?;
                last_applied_id = Some(entry.log_id);
                replies.extend(responder.map(|responder| (responder, reply)));
            }
            self.published.publish(AppliedState {
                state_machine: Arc::new(machine),
                last_applied_id,
                membership,
            });
        }
        // Reply only after the new state is visible to readers, so that the caller sees its own change.
        for (responder, reply) in replies {
            responder.send(ReplyBytes(reply));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<M> {
        SnapshotBuilder { files: Arc::clone(&self.files), applied_state: self.published.latest_state() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> Result<(), io::Error> {
        let machine = run_blocking(|| M::restore(&snapshot)).map_err(io::Error::other)?;
        self.files.retry_while_disk_full(|| self.files.save_snapshot(meta, snapshot.clone())).await?;
        let _guard = self.published.update_lock.lock();
        if self.published.latest_state().last_applied_id < meta.last_log_id {
            self.published.publish(AppliedState {
                state_machine: Arc::new(machine),
                last_applied_id: meta.last_log_id,
                membership: meta.last_membership.clone(),
            });
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.files.load_snapshot()?)
    }
}

/// Builds a snapshot of one version of the state while later log entries are applied.
pub(crate) struct SnapshotBuilder<M> {
    files: Arc<RaftGroupFiles>,
    applied_state: Arc<AppliedState<M>>,
}

impl<M: StateMachine> RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder<M> {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let meta = SnapshotMeta {
            last_log_id: self.applied_state.last_applied_id,
            last_membership: self.applied_state.membership.clone(),
        };
        let snapshot_bytes = run_blocking(|| self.applied_state.state_machine.snapshot());
        self.files.retry_while_disk_full(|| self.files.save_snapshot(&meta, snapshot_bytes.clone())).await?;
        Ok(Snapshot { meta, snapshot: snapshot_bytes })
    }
}
