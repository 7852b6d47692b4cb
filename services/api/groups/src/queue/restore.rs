//! Restores the progress of a queue from a backup.

use std::ops::Range;

use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::restored_letters::RestoredLetters;
use meridian_metadata::catalog::FeatureLevel;
use meridian_types::{Lane, Offset, Origin, StreamName};
use meridian_wire::{ApiError, Reason, v1};

use super::handle::QueueHandle;
use super::residency::check_dead_letter_regions;
use crate::errors::invalid_argument;

impl QueueHandle {
    /// Applies a RestoreQueue request at the queue's coordinator.
    pub async fn restore(
        &self,
        request: &v1::RestoreQueueRequest,
    ) -> Result<v1::RestoreQueueResponse, ApiError> {
        if self.coordinator.memory_budget.is_full() {
            return Err(self.coordinator.memory_budget.memory_limit_error());
        }
        let mut done_ranges: Vec<(Lane, Range<u64>)> = Vec::new();
        for range in &request.done {
            done_ranges.push((self.validate_lane(&range.lane.unwrap_or_default())?, range.first..range.next));
        }
        let dead_letter_stream = match request.jobs_have_letters {
            true => Box::pin(self.prepare_dead_letter_stream(&request.jobs)).await?,
            false => String::new(),
        };
        if request.jobs.iter().any(|job| job.scheduled || job.state() == v1::stored_job::State::Scheduled) {
            Box::pin(self.manager.gateway().raise_feature_level(FeatureLevel::V0_4)).await?;
        }
        let mut jobs = Vec::new();
        for job in &request.jobs {
            let lane = v1::Lane { stream_id: self.id.stream.0, partition: job.partition, origin: job.origin };
            jobs.push((
                EventPosition { lane: self.validate_lane(&lane)?, offset: Offset(job.offset) },
                // Other requests have the lanes of the backed-up cluster.
                v1::StoredJob {
                    letter_lane: job.letter_lane.filter(|_| request.jobs_have_letters),
                    ..job.clone()
                },
            ));
        }
        let letters = request.letters.as_ref().map(|letters| self.validate_letters(letters)).transpose()?;
        let (repeated_count, ticket) = self.update(|queue_state, now| {
            let has_workers = queue_state.has_reader_task && queue_state.queue.last_worker_poll().is_some();
            let is_unused = !has_workers && queue_state.queue.lease_holders().is_empty();
            if let Some(letters) = letters.filter(|_| is_unused) {
                queue_state.queue.restore_dead_letters(letters);
            }
            is_unused.then(|| queue_state.queue.restore(&done_ranges, &jobs, now))
        })?;
        let repeated_count = repeated_count.ok_or_else(|| {
            let message =
                format!("queue {} has active workers: stop them before you restore the queue", self.id.name);
            ApiError::new(Reason::GroupInUse, message)
        })?;
        self.start_background_tasks(false)?;
        self.group_cell.maintenance_due.notify_one();
        self.wait_persisted(ticket).await?;
        Ok(v1::RestoreQueueResponse { repeated: repeated_count, dead_letter_stream })
    }

    /// Creates the dead-letter stream if it is missing, checks that `jobs` refer to it, and returns its name.
    async fn prepare_dead_letter_stream(&self, jobs: &[v1::StoredJob]) -> Result<String, ApiError> {
        Box::pin(self.manager.gateway().raise_feature_level(FeatureLevel::V0_4)).await?;
        let (name, _) =
            self.update(|queue_state, _| queue_state.queue.settings.dead_letter_stream.clone())?;
        let row = Box::pin(self.ensure_dead_letter_stream(&name)).await?;
        if let Some(source) = self.source_stream() {
            check_dead_letter_regions(&self.manager, &source, &row)?;
        }
        for job in jobs {
            let lane = Lane::try_from(&job.letter_lane.unwrap_or_default())?;
            if lane.stream != row.id || lane.partition.0 >= row.settings.partitions {
                return Err(invalid_argument(format!(
                    "cannot restore a job of queue {}: `letter_lane` must be a lane of stream {name}",
                    self.id.name
                )));
            }
        }
        Ok(row.name.to_string())
    }

    /// Accepts only the queue's own dead-letter stream, because a redrive reads it without checking permissions.
    fn validate_letters(&self, message: &v1::RestoredLetters) -> Result<RestoredLetters, ApiError> {
        let (name, _) =
            self.update(|queue_state, _| queue_state.queue.settings.dead_letter_stream.clone())?;
        let state = self.manager.catalog().state();
        let origins: Vec<Origin> = state.regions().flat_map(|region| region.origins()).collect();
        let row = StreamName::new(name.as_str())
            .ok()
            .and_then(|name| state.stream_by_name(self.id.tenant, &name).cloned());
        match RestoredLetters::from_message(message).zip(row) {
            Some((letters, row))
                if state.has_feature_level(FeatureLevel::V0_4)
                    && letters.end.stream == row.id
                    && message.origins.len() <= origins.len()
                    && letters.count <= Offset::ERA_LENGTH
                    && letters.start.lanes().chain(letters.end.lanes()).all(|(lane, _)| {
                        lane.partition.0 < row.settings.partitions && origins.contains(&lane.origin)
                    }) =>
            {
                Ok(letters)
            }
            _ => Err(invalid_argument(format!(
                "cannot restore the dead letters of queue {}: they must be a range of stream {name}, and the cluster's \
                 upgrade must be finalised",
                self.id.name
            ))),
        }
    }

    fn validate_lane(&self, lane: &v1::Lane) -> Result<Lane, ApiError> {
        let (lane, state) = (Lane::try_from(lane)?, self.manager.catalog().state());
        let has_partition =
            state.stream(self.id.stream).is_some_and(|row| lane.partition.0 < row.settings.partitions);
        let is_origin_known =
            state.regions().any(|region| region.origins().any(|origin| origin == lane.origin));
        if lane.stream == self.id.stream && has_partition && is_origin_known {
            return Ok(lane);
        }
        Err(invalid_argument(format!("lane {lane} does not belong to the stream of queue {}", self.id.name)))
    }
}
