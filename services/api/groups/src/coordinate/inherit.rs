//! Carries a group's scope and a queue's settings over to a stream that was deleted and created again.
//!
//! Members and workers name their stream, so their next request creates a group on the new one. With default settings, a global group would
//! run in every region and an ordered queue would lose its order.

use meridian_coordination::queue::Queue;
use meridian_coordination::queue_settings::Settings;
use meridian_coordination::stored::GroupId;
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason, v1};
use v1::ask_group_request::Ask;

use super::Asked;
use crate::runtime::coordinator::{Standing, Work};

/// Number of earlier streams of the same name that are searched.
const PREDECESSORS: usize = 4;

impl Asked<'_> {
    /// If this request would create the group implicitly, creates it as it was on the deleted stream. Positions are not inherited.
    pub(super) async fn inherit(&self, ask: &Ask) -> Result<(), ApiError> {
        let (is_queue, scope) = match ask {
            Ask::Heartbeat(heartbeat) if !heartbeat.leaves => (false, heartbeat.scope()),
            // Kafka clients create a group in this way when they commit without joining. Only a global scope needs to be kept.
            Ask::Create(create)
                if create.start.is_none() && create.scope() == v1::GroupScope::Unspecified =>
            {
                (false, v1::GroupScope::Global)
            }
            Ask::Receive(_) => (true, v1::GroupScope::Unspecified),
            _ => return Ok(()),
        };
        if !self.is_new()? {
            return Ok(());
        }
        let is_compatible = |old: &v1::StoredGroup| {
            !old.deleted
                && old.queue.is_some() == is_queue
                && [v1::GroupScope::Unspecified, old.scope()].contains(&scope)
        };
        let Some(old) = self.predecessor().await?.filter(is_compatible) else { return Ok(()) };
        self.look_before_work(old.scope() == v1::GroupScope::Global).await?;

        let mut state = self.state()?;
        if state.group.is_some() || state.standing != Standing::Here {
            return Ok(());
        }
        let (group, _) = self.group_or_new(&mut state, old.scope(), Reason::GroupExists)?;
        group.queue = old.queue.as_ref().map(Settings::of);
        let queue = group.queue.clone().map(|settings| Queue::new(settings, group.term, group.start.clone()));
        state.work = queue.map(Work::new);
        self.coordinator.keep_group(&self.id, &mut state, &self.cell);
        tracing::info!(stream = %self.stream, group = %self.id.name, "the stream was recreated: the group keeps its settings");
        Ok(())
    }

    /// Whether the group has never existed on this stream. One that was deleted here starts with default settings.
    fn is_new(&self) -> Result<bool, ApiError> {
        let state = self.state()?;
        Ok(state.term == 0 && state.group.is_none() && state.standing == Standing::Here)
    }

    /// The row of this group on the most recently deleted stream of the same name that had one.
    async fn predecessor(&self) -> Result<Option<v1::StoredGroup>, ApiError> {
        let streams: Vec<StreamId> = {
            let catalog = self.manager.catalog().state();
            let Some(row) = catalog.stream(self.id.stream) else { return Ok(None) };
            catalog.deleted_namesakes(row).take(PREDECESSORS).collect()
        };
        for stream in streams {
            let id = GroupId { stream, ..self.id.clone() };
            if let Some(found) = self.manager.find_group(&id).await? {
                return Ok(Some(found.stored));
            }
        }
        Ok(None)
    }
}
