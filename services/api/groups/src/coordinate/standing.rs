//! Decides which region is active for a global group, based on the logs and on the other regions' reports.
//!
//! The active region queries the others every second. While one is unreachable, events that it may have handled are
//! marked as possible repeats. A region that reports being on standby stays on standby for the next 3 s.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_coordination::group::{Group, Moment, Says};
use meridian_coordination::stored::GroupId;
use meridian_types::RegionId;
use meridian_wire::{ApiError, Reason, v1};

use super::super::ask::{Silent, Word, Words};
use super::super::find::highest_term;
use super::super::refusals::not_leader;
use super::{Asked, GLOBAL_WAIT};
use crate::manager::GroupManager;
use crate::runtime::coordinator::{Cell, Coordinator, Standing, State};

/// A standby region takes over after a global group has had no active members for this long. The active region notices
/// a lost connection sooner: it queries every second, with a one-second timeout.
const TAKE_OVER_AFTER: Duration = Duration::from_secs(3);
/// Interval at which the active region of a global group queries the other regions.
const ASK_AGAIN: Duration = Duration::from_secs(1);

impl Asked<'_> {
    /// For a global or not yet existing group, checks whether another region has taken over or this region should. A
    /// read-only request never triggers a takeover, so the group stays in place while all its members restart.
    pub(super) async fn look_elsewhere(&self, only_looks: bool) -> Result<(), ApiError> {
        self.ask_others()?;
        let standing = {
            let mut state = self.state()?;
            let is_of_region = state.group.as_ref().is_some_and(|group| !group.is_global);
            let is_here = state.standing == Standing::Here;
            if is_of_region && is_here || state.compared.elapsed() < GLOBAL_WAIT / 2 {
                return Ok(());
            }
            if is_here || !only_looks {
                state.compared = Instant::now();
            }
            state.standing
        };
        let found = self.manager.find_group(&self.id).await?;
        let is_gone = found.as_ref().is_none_or(|found| found.stored.deleted);
        if is_gone && let Standing::There(region, _) = standing {
            // If no log has the group, its rows are either still being mirrored or were removed after a deletion.
            let word =
                if found.is_none() { self.manager.group_seen_in(region, &self.id).await } else { None };
            if word.is_none_or(|word| !word.is_active) {
                let mut state = self.state()?;
                state.term = state.term.max(found.map_or(0, |found| found.term()));
                state.standing = Standing::Here;
            }
            return Ok(());
        }
        let Some(found) = found else { return Ok(()) };
        let (home, region) = (self.manager.host().home().region, found.shard.origin.region);
        match standing {
            Standing::Here if region != home => {
                let mut state = self.state()?;
                if found.stored.deleted && state.group.is_none() {
                    // A group created here must get a higher term than the deleted one.
                    state.term = state.term.max(found.term());
                } else if found.term() >= state.term {
                    tracing::info!(group = %self.id.name, %region, "another region has taken over the consumer group or queue");
                    (state.group, state.term, state.standing) =
                        (None, found.term(), Standing::There(region, Instant::now()));
                    state.work = None;
                    self.cell.changed.send_replace(());
                }
            }
            Standing::Here => {}
            Standing::There(before, _) => {
                // If this region's rows are the newest, the active region's rows have not been mirrored yet.
                let region = if region == home { before } else { region };
                if region != before {
                    self.state()?.standing = Standing::There(region, Instant::now());
                }
                if only_looks || region != before {
                    return Ok(());
                }
                let word = self.manager.group_seen_in(region, &self.id).await;
                if let Some(used) = word.filter(|word| word.is_active).and_then(|word| last_used(&word.group))
                {
                    self.state()?.standing = Standing::There(region, used);
                }
                if !may_take_over(&*self.state()?) {
                    return Ok(());
                }
                let positions = self.manager.rows_behind(self.id.positions_key(), found.shard).await?;
                let mut group =
                    Group::of_rows(&found.stored, &positions, Instant::now()).ok_or_else(not_leader)?;
                let mut work = Box::pin(self.load_queue(&group, found.shard)).await?;
                let (now, last) = (self.manager.now(), |partition| self.last_stored(partition));
                self.follow_growth(&mut group);
                group.take_over(region, self.partitions, Moment { now, last: &last });
                if let Some(work) = &mut work {
                    work.queue.take_over(group.term);
                }
                let mut state = self.state()?;
                // The active region may have reported in the meantime.
                if may_take_over(&state) {
                    tracing::warn!(group = %self.id.name, from = %region, "this region is taking over a global group, because the group has no active members \
                     in its previous region");
                    (state.group, state.standing, state.asked) =
                        (Some(group), Standing::Here, Instant::now());
                    state.work = work;
                    // The group's own row comes last: the other rows are looked up where it is.
                    self.coordinator.keep_work(&self.id, &mut state);
                    self.keep_all(&mut state);
                }
            }
        }
        Ok(())
    }

    /// If this region is on standby for the sender, which has active members, restarts the takeover timeout and returns
    /// `true`.
    pub(super) fn is_left_to(&self, works_in: u32) -> Result<bool, ApiError> {
        let mut state = self.state()?;
        let Standing::There(region, _) = state.standing else { return Ok(false) };
        let is_so = u32::from(region.0) == works_in;
        if is_so {
            state.standing = Standing::There(region, Instant::now());
        }
        Ok(is_so)
    }

    /// Queries in the background which other regions may be active for a global group that has members here.
    fn ask_others(&self) -> Result<(), ApiError> {
        {
            let mut state = self.state()?;
            let is_at_work = |group: &Group| group.is_global && !group.members.is_empty();
            if !state.group.as_ref().is_some_and(is_at_work) || state.asked.elapsed() < ASK_AGAIN {
                return Ok(());
            }
            state.asked = Instant::now();
        }
        let (manager, coordinator, cell) =
            (self.manager.clone(), self.coordinator.clone(), self.cell.clone());
        let id = self.id.clone();
        tokio::spawn(async move {
            let words = manager.ask_regions(&id, true).await;
            hear_regions((&manager, &coordinator), (&id, &cell), &words);
        });
        Ok(())
    }

    /// Queries the other regions before a global group is created or gets its first local member, because their rows
    /// may not be mirrored yet.
    ///
    /// # Errors
    /// GROUP_EXISTS if a region has a regional group of that name, as both would handle all events.
    pub(super) async fn look_before_work(&self, makes_global: bool) -> Result<(), ApiError> {
        let is_first = {
            let state = self.state()?;
            match &state.group {
                Some(group) => {
                    group.is_global && group.members.is_empty() && state.asked.elapsed() >= ASK_AGAIN
                }
                None => makes_global && state.standing == Standing::Here,
            }
        };
        if !is_first {
            return Ok(());
        }
        let words = self.manager.ask_regions(&self.id, false).await;
        hear_regions((self.manager, &self.coordinator), (&self.id, &self.cell), &words);
        let namesakes = self.manager.namesakes(&self.id).await?;
        let mut state = self.state()?;
        state.asked = Instant::now();
        if state.group.is_some() {
            return Ok(());
        }
        if let Some((_, word)) = active(&words, v1::GroupScope::Region) {
            return Err(regional_elsewhere(&word.group.active_region, &self.id.name));
        }
        if let Some((region, _)) = active(&words, v1::GroupScope::Global)
            && state.standing == Standing::Here
        {
            state.standing = Standing::There(region, Instant::now());
        } else {
            state.term = state.term.max(highest_term(&namesakes, &words));
        }
        Ok(())
    }

    /// Returns the name of the active region, or `None` if it is this region.
    pub(super) fn active_elsewhere(&self, state: &State) -> Option<String> {
        let Standing::There(region, _) = state.standing else { return None };
        Some(self.region_name(region))
    }

    pub(super) fn region_name(&self, region: RegionId) -> String {
        let catalog = self.manager.catalog().state();
        catalog.region(region).map_or_else(|| region.to_string(), |row| row.name.to_string())
    }
}

/// Returns the error for a global group whose name is used by a regional group elsewhere. Both would handle all events.
pub(super) fn regional_elsewhere(region: &str, name: &str) -> ApiError {
    let message = format!(
        "region {region} has its own group or queue named {name}; delete that group or queue first, or \
         use another name"
    );
    ApiError::new(Reason::GroupExists, message).with("region", region)
}

/// Applies the other regions' reports to the group, if it is global and active here.
pub(super) fn hear_regions(
    (manager, coordinator): (&GroupManager, &Coordinator),
    (id, cell): (&GroupId, &Cell),
    words: &Words,
) {
    let Some(mut state) = cell.lock() else { return };
    let said = says(words, &manager.me().region.to_string());
    let (now, last) = (manager.now(), |partition| coordinator.last_stored.of(id.stream, partition));
    if let Some(group) = &mut state.group
        && group.is_global
        && group.hear_regions(&said, Moment { now, last: &last })
    {
        coordinator.keep_group(id, &mut state, cell);
    }
}

/// The start of the grace period before a takeover, if the active region's answer determines it. A killed worker is a member until its leases
/// expire, so a queue's grace period counts from the last worker's request.
fn last_used(group: &v1::Group) -> Option<Instant> {
    if !group.members.is_empty() {
        return Some(Instant::now());
    }
    let idle = Duration::from_millis(group.queue_idle_ms);
    Instant::now().checked_sub(TAKE_OVER_AFTER).filter(|_| idle >= TAKE_OVER_AFTER)
}

fn may_take_over(state: &State) -> bool {
    matches!(state.standing, Standing::There(_, heard) if heard.elapsed() >= TAKE_OVER_AFTER)
}

/// Finds a region that reports itself as active for a group of this scope.
pub(super) fn active(words: &Words, scope: v1::GroupScope) -> Option<(RegionId, &Word)> {
    words.iter().find_map(|(region, word)| {
        let word = word.as_ref().ok()?.as_ref()?;
        (word.is_active && word.group.scope() == scope).then_some((*region, word))
    })
}

/// Determines for each other region whether it agrees that the global group is active in `home`.
pub(super) fn says(words: &Words, home: &str) -> BTreeMap<RegionId, Says> {
    let of = |(region, word): &(RegionId, Result<Option<Word>, Silent>)| {
        let says = match word {
            Err(Silent) => Says::Nothing,
            // A regional group of the same name is a different group, and does not conflict here.
            Ok(Some(Word { group, .. }))
                if group.scope() == v1::GroupScope::Global && group.active_region != home =>
            {
                Says::Denies
            }
            Ok(_) => Says::Agrees,
        };
        (*region, says)
    };
    words.iter().map(of).collect()
}
