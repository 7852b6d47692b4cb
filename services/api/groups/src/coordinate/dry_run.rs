//! Stands in for a group's coordinator in a dry run. It applies the coordinator's checks to a private copy of the
//! group's settings, and sends only `Get` requests to the real one.

use bytes::Bytes;
use meridian_coordination::group_filter::GroupFilter;
use meridian_coordination::stored::GroupId;
use meridian_gateway::gateway::dry_run::DryRun;
use meridian_types::Cursor;
use meridian_wire::{ApiError, Reason, v1};
use v1::GroupScope;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::consequence::Kind;

use super::all_regions::has_all_regions_label;
use super::failover::regional_group_exists_error;
use super::filter::{CHANGE_FILTER_ACTION, check_filter_matches};
use super::update::{
    check_lease_scope, check_name_unused_elsewhere, check_scope_change, protected_group_error,
};
use super::{active_in_other_region_error, check_scope_matches};
use crate::content_keys::ContentReader;
use crate::domain::is_covered;
use crate::errors::{group_not_found_error, invalid_argument, not_a_queue_error, not_consumer_group_error};
use crate::manager::GroupManager;
use crate::routing::{build_coordinator_request, find_active_region};

struct DryRunContext<'a> {
    manager: &'a GroupManager,
    /// The manager outside the dry run, or `None` if the group cannot exist there.
    real: Option<GroupManager>,
    id: &'a GroupId,
    is_covered: bool,
    start_cursor: Bytes,
}

pub(super) async fn answer(
    manager: &GroupManager,
    dry_run: &DryRun,
    id: &GroupId,
    request: v1::AskGroupRequest,
) -> Result<Answer, ApiError> {
    manager.check_stores_tenant(id.tenant)?;
    let gateway = manager.gateway();
    let may_exist = !gateway.is_proposed_stream(id.stream);
    if may_exist {
        // A region that only the fork has added knows none of the tenant's groups.
        manager.reads().check_stores_tenant(id.tenant)?;
    }
    let call = DryRunContext {
        manager,
        real: may_exist.then(|| manager.with_gateway(gateway.outside_dry_run())),
        id,
        is_covered: is_covered(manager, id),
        start_cursor: if request.start.is_empty() {
            Cursor::start(id.stream).to_bytes().into()
        } else {
            request.start
        },
    };
    let mut group = match dry_run.group(id.stream, &id.name) {
        Some(group) => group,
        None => call.read_real_group("").await?,
    };
    if let Some(group) = group.as_mut().filter(|_| call.is_covered) {
        group.set_scope(GroupScope::Global);
        group.active_region = manager.local_node().region.to_string();
    }
    let before = group.clone();
    let answer = Box::pin(call.apply(&mut group, request.ask)).await?;
    if let Some(before) = &before {
        call.report_consequences(before, group.as_ref());
    }
    if group != before {
        dry_run.set_group(id.stream, &id.name, group);
    }
    Ok(answer)
}

impl DryRunContext<'_> {
    /// Reads the real group's settings and cursor. If `action` is set, also checks that no client prevents it.
    async fn read_real_group(&self, action: &str) -> Result<Option<v1::Group>, ApiError> {
        let Some(real) = &self.real else { return Ok(None) };
        // With a stream, the coordinator asks the other regions about a missing group.
        let stream =
            has_all_regions_label(&self.manager.catalog().state(), self.id.stream).then(Default::default);
        let get = build_coordinator_request(
            self.id,
            Ask::Get(v1::GetGroupRequest { stream, ..Default::default() }),
        );
        let request = v1::AskGroupRequest { check_unused_for: action.to_owned(), ..get };
        match Box::pin(real.send_to_coordinator(self.id, request)).await {
            Ok(Answer::Group(v1::CreateGroupResponse { group: Some(mut group), .. })) => {
                Box::pin(ContentReader::new(real, self.id.stream).decrypt_filter(&mut group.filter)).await?;
                Ok(Some(v1::Group {
                    members: Vec::new(),
                    partitions: Vec::new(),
                    committed: Vec::new(),
                    ..group
                }))
            }
            Err(error) if error.reason != Reason::GroupNotFound => Err(error),
            _ => Ok(None),
        }
    }

    fn check_active_here(&self, group: &v1::Group) -> Result<(), ApiError> {
        if group.active_region == self.manager.local_node().region.as_str() {
            return Ok(());
        }
        Err(active_in_other_region_error(&group.active_region))
    }

    fn new_group(&self, is_global: bool) -> v1::Group {
        let scope = if is_global || self.is_covered { GroupScope::Global } else { GroupScope::Region };
        v1::Group {
            scope: scope.into(),
            active_region: self.manager.local_node().region.to_string(),
            cursor: self.start_cursor.clone(),
            ..v1::Group::default()
        }
    }

    async fn apply(&self, slot: &mut Option<v1::Group>, operation: Option<Ask>) -> Result<Answer, ApiError> {
        let existed = slot.is_some();
        let mut group = match (slot.take(), &operation) {
            (Some(group), _) => group,
            (None, Some(Ask::Create(create))) => v1::Group {
                filter: create.filter.clone(),
                ..self.new_group(create.scope() == GroupScope::Global)
            },
            (None, Some(Ask::PutQueue(_))) => self.new_group(false),
            (None, _) => return Err(group_not_found_error(self.id)),
        };
        if !matches!(operation, Some(Ask::Get(_) | Ask::Update(_))) {
            self.check_active_here(&group)?;
        }
        let answer = match operation {
            Some(Ask::Get(_)) => {
                Answer::Group(v1::CreateGroupResponse { group: Some(group.clone()), existed })
            }
            Some(Ask::Create(create)) => {
                self.check_create(&group, create.scope(), existed).await?;
                let filter = GroupFilter::new(&group.filter, None);
                check_filter_matches(self.id, &filter, &create.filter, Reason::GroupExists)?;
                Answer::Group(v1::CreateGroupResponse { group: Some(group.clone()), existed })
            }
            Some(Ask::PutQueue(put)) => {
                if existed && group.queue.is_none() {
                    return Err(not_a_queue_error(self.id));
                }
                group.queue.clone_from(&put.settings);
                group.filter = put.filter.unwrap_or(group.filter);
                let filter = group.filter.clone();
                Answer::PutQueue(v1::PutQueueResponse { settings: put.settings, existed, filter })
            }
            Some(Ask::Update(update)) => {
                let before = group.clone();
                self.update(&mut group, &update).await?;
                Answer::Updated(v1::UpdateGroupResponse { changed: group != before })
            }
            Some(Ask::Reset(reset)) if reset.dry_run => Answer::Before(group.cursor.clone()),
            Some(Ask::Reset(_)) => {
                self.read_real_group("reset").await?;
                Answer::Before(std::mem::replace(&mut group.cursor, self.start_cursor.clone()))
            }
            Some(Ask::Redrive(redrive)) => {
                if group.queue.is_none() {
                    return Err(not_a_queue_error(self.id));
                }
                // An upper bound: only reading a dead letter shows whether its event is gone.
                let dead = group.queue_counts.as_ref().map_or(0, |counts| counts.dead);
                let limit = if redrive.max_events == 0 { u32::MAX } else { redrive.max_events };
                Answer::Redriven(v1::RedriveResponse { redriven: dead.min(u64::from(limit)) as u32, gone: 0 })
            }
            Some(Ask::Delete(_)) => {
                if group.deletion_protection {
                    return Err(protected_group_error(self.manager, self.id, group.queue.is_some()));
                }
                self.read_real_group("delete").await?;
                return Ok(Answer::Deleted(true));
            }
            _ => return Err(invalid_argument("this operation on a group has no dry run")),
        };
        *slot = Some(group);
        Ok(answer)
    }

    async fn check_create(
        &self,
        group: &v1::Group,
        scope: GroupScope,
        existed: bool,
    ) -> Result<(), ApiError> {
        if group.queue.is_some() {
            return Err(not_consumer_group_error(self.id, Reason::GroupExists));
        }
        if self.is_covered {
            return Ok(());
        }
        if let Some(real) = &self.real
            && !existed
            && scope == GroupScope::Global
        {
            let statuses = Box::pin(real.query_group_statuses(self.id, false)).await;
            if let Some((_, status)) = find_active_region(&statuses, GroupScope::Region) {
                return Err(regional_group_exists_error(&status.group.active_region, &self.id.name));
            }
            if let Some((_, status)) = find_active_region(&statuses, GroupScope::Global) {
                self.check_active_here(&status.group)?;
            }
        }
        check_scope_matches(self.id, group.scope() == GroupScope::Global, scope, Reason::GroupExists)
    }

    async fn update(&self, group: &mut v1::Group, request: &v1::UpdateGroupRequest) -> Result<(), ApiError> {
        let is_global = group.scope() == GroupScope::Global;
        check_scope_change(self.id, is_global, request.scope(), self.is_covered)?;
        if !is_global && request.scope() == GroupScope::Global {
            if let Some(real) = &self.real {
                let statuses = Box::pin(real.query_group_statuses(self.id, false)).await;
                let records = Box::pin(real.same_name_groups(self.id)).await?;
                check_name_unused_elsewhere(real, self.id, &statuses, &records)?;
            }
            group.set_scope(GroupScope::Global);
        }
        if request.deletion_protection.is_some()
            || request.majority_lease.is_some()
            || request.filter.is_some()
        {
            self.check_active_here(group)?;
        }
        if let Some(filter) = request.filter.as_ref().filter(|filter| **filter != group.filter) {
            if group.queue.is_none() {
                self.read_real_group(CHANGE_FILTER_ACTION).await?;
            }
            group.filter.clone_from(filter);
        }
        group.deletion_protection = request.deletion_protection.unwrap_or(group.deletion_protection);
        group.majority_lease = request.majority_lease.unwrap_or(group.majority_lease);
        check_lease_scope(self.id, group.majority_lease, group.scope() == GroupScope::Global)
    }

    fn report_consequences(&self, before: &v1::Group, after: Option<&v1::Group>) {
        let report = |kind: Kind, effect: &str| {
            self.manager.report_consequence(self.id, before.queue.is_some(), kind, effect)
        };
        let Some(after) = after else {
            report(Kind::DataErased, "be deleted with its positions");
            return;
        };
        let is_ordered = |group: &v1::Group| group.queue.as_ref().is_some_and(|queue| queue.ordered_by_key);
        for (was_on, is_on, effect) in [
            (is_ordered(before), is_ordered(after), "no longer deliver the events of a key in order"),
            (before.deletion_protection, after.deletion_protection, "no longer have deletion protection"),
            (
                before.majority_lease,
                after.majority_lease,
                "lose its majority lease, so a region that is cut off can keep serving it",
            ),
        ] {
            if was_on && !is_on {
                report(Kind::GuaranteeWeakened, effect);
            }
        }
        if before.filter != after.filter && !after.filter.is_empty() {
            report(Kind::GuaranteeWeakened, "skip the events that do not match its new filter");
        }
        if before.scope != after.scope {
            report(Kind::Irreversible, "become global, and cannot become regional again");
        }
    }
}
