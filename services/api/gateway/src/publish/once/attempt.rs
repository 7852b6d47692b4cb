//! Runs one attempt of a PublishOnce call, in one layout of its stream: looks up earlier uses of the keys, claims the
//! keys, and stores the events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::{join_all, try_join_all};
use meridian_metadata::catalog::StreamRow;
use meridian_storage::index::key_page::HashedKeys;
use meridian_types::home::StreamHome;
use meridian_types::settings::{IdempotencyWindow, Setting as _};
use meridian_types::{Lane, Origin, Partition, StreamId};
use meridian_wire::v1::key_step::Action;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use super::plan::{KeyUse, KeyedEvent, error_result, has_position, key_uses};
use super::route::run_step;
use crate::gateway::Gateway;
use crate::gateway::key_history::KeyLayout;
use crate::publish::batch::{AckPolicy, BatchSource};
use crate::publish::events::encode_batch;
use crate::publish::limits::batch_limits;

/// An event without a result.
pub(super) struct PendingEvent<'a> {
    /// The event's index in the request.
    pub index: usize,
    pub event: &'a KeyedEvent,
    pub admission: Admission,
}

/// Whether an event may be the first to use its key.
pub(super) enum Admission {
    Admitted,
    /// The event is invalid, but may have been stored before the stream's settings changed.
    Rejected(Box<ApiError>),
    /// An earlier event of the call has the same key and other content. The key may already be bound to this one's.
    Rival,
}

type EventsByPartition<'p, 'a> = BTreeMap<Partition, Vec<&'p PendingEvent<'a>>>;

fn group<'p, 'a, P: IntoIterator<Item = Partition>>(
    pending: &'p [PendingEvent<'a>],
    partitions_of: impl Fn(&PendingEvent<'a>) -> P,
) -> EventsByPartition<'p, 'a> {
    let mut groups = EventsByPartition::new();
    for event in pending {
        partitions_of(event)
            .into_iter()
            .for_each(|partition| groups.entry(partition).or_default().push(event));
    }
    groups
}

pub(super) struct Attempt<'a> {
    gateway: &'a Gateway,
    row: Arc<StreamRow>,
    layout: KeyLayout,
    /// The origins that can have recorded keys for the writer, including itself.
    origins: Vec<Origin>,
    ack_policy: AckPolicy,
}

impl<'a> Attempt<'a> {
    /// Moves events from `pending` to `results`. Fails if any remain.
    pub async fn run(
        gateway: &'a Gateway,
        stream: StreamId,
        ack_policy: AckPolicy,
        pending: &mut Vec<PendingEvent<'_>>,
        results: &mut [Option<v1::EventResult>],
    ) -> Result<(), ApiError> {
        let attempt = Self::new(gateway, stream, ack_policy)?;
        let is_batch = pending.iter().any(|pending| pending.event.binds_batch);
        attempt.look_up(pending, results).await?;
        for action in [Action::Claim, Action::Store] {
            // A batch under one key is refused as a whole.
            if is_batch
                && let Some(refusal) = results.iter().flatten().find(|result| !has_position(result)).cloned()
            {
                results.iter_mut().for_each(|result| _ = result.get_or_insert_with(|| refusal.clone()));
            }
            pending.retain(|event| results[event.index].is_none());
            // No event is stored unless all claims succeed, because it could overtake an earlier event of its partition.
            if let Err(error) = attempt.write(action, pending, results).await {
                pending.retain(|event| results[event.index].is_none());
                return Err(error);
            }
        }
        Ok(())
    }

    fn new(gateway: &'a Gateway, stream: StreamId, ack_policy: AckPolicy) -> Result<Self, ApiError> {
        let catalog = gateway.catalog().state();
        let row = catalog.stream(stream).cloned();
        let row = row.ok_or_else(|| ApiError::new(Reason::StreamNotFound, "the stream was deleted"))?;
        gateway.check_stores_stream(&row)?;
        let homes = catalog.homes();
        let writer = homes.get(stream).map_or(gateway.shard_host().local_origin(), |home| home.origin);
        let earlier_homes: BTreeSet<Origin> = homes
            .get(stream)
            .or(homes.former_home(stream))
            .map(|home| StreamHome::origins(home))
            .unwrap_or_default();
        let origins = catalog
            .origins_of(&row)
            .filter(|origin| origin.region == writer.region || earlier_homes.contains(origin))
            .collect();
        let (partitions, write_revision) = (row.settings.partitions, homes.write_revision(stream));
        Ok(Self {
            gateway,
            layout: KeyLayout { stream, writer, partitions, write_revision },
            row,
            origins,
            ack_policy,
        })
    }

    /// Resolves the events whose keys were used in an earlier layout, and those that are not admitted.
    async fn look_up(
        &self,
        pending: &[PendingEvent<'_>],
        results: &mut [Option<v1::EventResult>],
    ) -> Result<(), ApiError> {
        let (history, counts) = (self.gateway.key_history(), self.row.possible_partition_counts());
        let window = IdempotencyWindow::get(&self.row.settings.labels).unwrap_or_default().0;
        let has_earlier_keys = (counts.len() > 1 || self.origins.len() > 1 || self.layout.write_revision > 0)
            && !history.have_earlier_keys_expired(self.layout, window, Instant::now());
        let groups = group(pending, |pending| {
            match has_earlier_keys || !matches!(pending.admission, Admission::Admitted) {
                true => pending.event.possible_partitions(&counts),
                false => BTreeSet::new(),
            }
        });
        let mut steps = Vec::new();
        for (&partition, events) in &groups {
            for &origin in &self.origins {
                steps.push(self.step(Action::Unspecified, partition, origin, events));
            }
        }
        let mut uses: BTreeMap<usize, KeyUse> = BTreeMap::new();
        for (pending, used) in try_join_all(steps).await?.into_iter().flatten() {
            let decisive = pending.event.decisive_use(uses.remove(&pending.index), used);
            uses.insert(pending.index, decisive);
        }
        if has_earlier_keys && !groups.is_empty() {
            history.record_enforced(self.layout, Instant::now());
        }
        for PendingEvent { index, event, admission } in pending {
            results[*index] = match (admission, uses.remove(index).map(|used| event.result_of(used))) {
                (Admission::Rejected(_), Some(Some(result))) if result.duplicate => Some(result),
                (Admission::Rejected(error), _) => Some(error_result(ApiError::clone(error))),
                (Admission::Rival, None) => {
                    let message = "an earlier event of this call has the same idempotency key, and has failed; try again";
                    Some(error_result(ApiError::new(Reason::NotLeader, message)))
                }
                (_, result) => result.flatten(),
            };
        }
        Ok(())
    }

    /// Claims the keys in their owners, or stores the events. An event that its key's owner stores needs no claim.
    async fn write(
        &self,
        action: Action,
        pending: &[PendingEvent<'_>],
        results: &mut [Option<v1::EventResult>],
    ) -> Result<(), ApiError> {
        let groups = group(pending, |PendingEvent { event, .. }| {
            let (owner, partition) =
                (event.owner(self.layout.partitions), event.partition(self.layout.partitions));
            if action == Action::Store {
                Some(partition)
            } else {
                (owner != partition || event.binds_batch).then_some(owner)
            }
        });
        let mut steps = Vec::new();
        for (&partition, events) in &groups {
            steps.push(self.step(action, partition, self.layout.writer, events));
        }
        let mut outcome = Ok(());
        for uses in join_all(steps).await {
            match uses {
                Ok(uses) => {
                    for (pending, used) in uses {
                        results[pending.index] = pending.event.result_of(used);
                    }
                }
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    async fn step<'p, 'e>(
        &self,
        action: Action,
        partition: Partition,
        origin: Origin,
        events: &[&'p PendingEvent<'e>],
    ) -> Result<Vec<(&'p PendingEvent<'e>, KeyUse)>, ApiError> {
        let KeyLayout { stream, partitions, write_revision, .. } = self.layout;
        let mut step = v1::KeyStep {
            action: action.into(),
            lane: Some(Lane { stream, partition, origin }.into()),
            write_revision,
            partitions,
            keys: events.iter().map(|pending| pending.event.hashed).collect::<HashedKeys>().into_bytes(),
            min_regions: self.ack_policy.min_regions,
            ..Default::default()
        };
        if action == Action::Store {
            let limits = batch_limits(self.gateway, &self.row, BatchSource::MeridianClient(None));
            step.batch = encode_batch(events.iter().map(|pending| &pending.event.event), None, limits)?;
        }
        let result = Box::pin(run_step(self.gateway, step, self.ack_policy.deadline)).await?;
        Ok(key_uses(result).filter_map(|(index, used)| Some((*events.get(index)?, used))).collect())
    }
}
