//! Methods with which Meridian's own tests serve a fake bus over TCP, inject faults and inspect its state.
//!
//! They are not a stable API. Streams are named within the default tenant.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use meridian_types::{Lane, Offset, Origin, Partition};
use meridian_wire::v1::event_service_server::EventService;
use meridian_wire::v1::group_service_server::GroupService;
use meridian_wire::v1::queue_service_server::QueueService;
use meridian_wire::v1::stream_service_server::StreamService;
use meridian_wire::{ApiError, v1};

use super::hooks::Hooks;
use super::serve::FakeService;
use super::{InMemoryServer, stream_ref};

/// The stored batches of each lane of a stream.
type BatchesByLane = BTreeMap<(Partition, Origin), Vec<v1::Batch>>;

impl InMemoryServer {
    /// Returns an implementation of the fake server's gRPC services.
    pub fn service(&self) -> impl EventService + StreamService + GroupService + QueueService + use<> {
        FakeService(Arc::clone(&self.region))
    }

    /// Reads or changes the hooks, and wakes all waiting calls. The first call installs the hooks.
    pub fn hooks<T>(&self, access: impl FnOnce(&mut Hooks) -> T) -> T {
        self.region.with_state(|state, _| {
            state.mark_changed();
            access(state.test_hooks.get_or_insert_default())
        })
    }

    /// Waits until the hooks satisfy `condition`.
    pub async fn until(&self, condition: impl Fn(&Hooks) -> bool) {
        let mut change_rx = self.region.watch_changes();
        while !self.region.with_state(|state, _| state.is_hook_enabled(&condition)) {
            let _ = change_rx.changed().await;
        }
    }

    /// Changes the assignment of group members, and starts a new generation of every group.
    pub fn reassign(&self, change: impl FnOnce(&mut Vec<v1::AssignedPartition>)) {
        self.region.with_state(|state, _| {
            change(&mut state.test_hooks.get_or_insert_default().assignment);
            state.groups.values_mut().for_each(|group| group.generation += 1);
            state.mark_changed();
        });
    }

    /// Handles one request of a `PublishBatches` call.
    pub fn publish(&self, request: &v1::PublishBatchesRequest) -> Result<v1::PublishedBatch, ApiError> {
        self.region.with_state(|state, now| state.publish(request, now))
    }

    /// Appends a batch to a lane of any origin, as mirroring does. Waiting readers are not woken; call [`Self::test_hooks`]
    /// to wake them.
    pub fn mirror(&self, stream: &str, lane: (Partition, Origin), batch: Bytes) -> Result<(), ApiError> {
        self.region
            .with_state(|state, now| state.append_mirrored(Some(&stream_ref(stream)), lane, batch, now))
    }

    /// Returns a stream and all its batches.
    pub fn snapshot(&self, stream: &str) -> Result<(v1::Stream, BatchesByLane), ApiError> {
        self.region.with_state(|state, _| {
            let stream = state.stream(Some(&stream_ref(stream)))?;
            Ok((stream.metadata.clone(), stream.batches()))
        })
    }

    /// Flips a bit in each stored batch for whose lane and base offset `filter` returns true.
    pub fn corrupt(&self, filter: impl Fn(Lane, Offset) -> bool) {
        self.region.with_state(|state, _| {
            state.streams.values_mut().for_each(|stream| stream.corrupt_batches(&filter))
        });
    }

    /// Expires the sessions of all producers.
    pub fn expire_producers(&self) {
        self.region
            .with_state(|state, _| state.streams.values_mut().for_each(|stream| stream.expire_producers()));
    }
}
