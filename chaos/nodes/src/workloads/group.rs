//! A regional or global consumer group whose members join, commit, fail, leave and crash.

pub mod deployment;
mod fencing;
mod history;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use meridian_sdk::types::mutant::NodeMutant;
use meridian_sdk::{GroupError, GroupItem, GroupOptions, GroupScope};
use tokio::time::{Instant, timeout};

use self::deployment::{Deployment, Instance};
use super::writer::{POLL_INTERVAL, Position, acknowledged_events};
use crate::context::Context;
use crate::violation::{Invariant, Violation};

const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let group = Deployment::create(context, "group", "", "").await?;
    context.ready().await;
    let assignments = RefCell::new(Vec::new());
    let members = Box::pin(group.run(async |instance: Instance| {
        if instance.stop_at.is_some()
            && rand::random_bool(0.4)
            && let Err(error) = Box::pin(fencing::run_member(&group, instance.region, &assignments)).await
        {
            group.writer.trace("stale member failed", format_args!("in {}: {error}", instance.region));
        }
        if let Err(error) = Box::pin(run_member(&group, instance)).await {
            group.writer.trace("member failed", format_args!("in {}: {error}", instance.region));
        }
    }));
    let progress = context.within_bound("the consumer group", members).await;
    let reordered = group.history.borrow().check_key_order(&group.writer.sent());
    let unfenced = fencing::check(&assignments.take(), group.may_repeat_work());
    reordered.into_iter().chain(unfenced).for_each(|violation| group.writer.report(violation));
    Ok(group.finish(progress))
}

async fn run_member(group: &Deployment<'_>, instance: Instance) -> Result<(), GroupError> {
    let (writer, region, joined_at) = (&group.writer, instance.region, Instant::now());
    let scope = if group.is_global { GroupScope::Global } else { GroupScope::Region };
    let options = GroupOptions::default().session_timeout(SESSION_TIMEOUT).manual_commit();
    let options = options.on_filter_failure(group.history.borrow().filter_failures.recorder());
    let options = if writer.context.cluster.plan.survives { options } else { options.scope(scope) };
    let mut member =
        Box::pin(writer.clients[region].group_consumer(&writer.stream, &group.name, options)).await?;
    writer.trace("member joined", region);
    let (mut has_uncommitted_items, mut has_failed) = (false, false);
    let must_keep_session = !group.is_global && writer.context.cluster.plan.only_pauses_groups_in(region);
    let mut received_since_rebalance = BTreeSet::new();
    while !instance.should_stop(writer.context) {
        let Ok(item) = timeout(POLL_INTERVAL, Box::pin(member.next_item())).await else {
            if has_uncommitted_items && instance.stop_at.is_none() {
                has_uncommitted_items = Box::pin(member.commit()).await.is_err();
            }
            continue;
        };
        has_uncommitted_items = true;
        match item? {
            Some(GroupItem::Event(event)) => {
                let Some(number) = writer.identify(event.key.as_deref(), event.value.as_deref()) else {
                    continue;
                };
                let position = Position { lane: event.lane, offset: event.offset };
                check_redelivery_flag(group, region, number, position, event.may_be_repeated);
                if must_keep_session && !received_since_rebalance.insert((event.lane, event.offset)) {
                    let detail =
                        format!("a tenant move ended a session in {region}, which repeated {position}");
                    writer.report(Invariant::Progress.violated(detail));
                }
                group.record_delivery(region, number, position, joined_at);
                if instance.stop_at.is_some() && rand::random_bool(0.05) {
                    writer.trace("member failed to handle an event", position);
                    has_failed = true;
                    if NodeMutant::CommitsWhatWasRead.is_enabled() {
                        Box::pin(member.commit()).await?;
                    }
                    break;
                }
                group.history.borrow_mut().handled.insert(number);
                if rand::random_bool(0.6) {
                    match Box::pin(member.commit_event(&event)).await {
                        Ok(()) => group.record_confirmation(region, position),
                        Err(error) => writer.trace("commit failed", format_args!("{position}: {error}")),
                    }
                }
            }
            Some(GroupItem::Gap(gap)) => {
                // The loss is reported, but this workload deletes no events.
                for (number, position) in acknowledged_events(&writer.sent()) {
                    if position.lane == gap.lane && (gap.first..gap.next).contains(&position.offset) {
                        group.history.borrow_mut().handled.insert(number);
                        let detail = format!("the group lost event {number} at {position}: {}", gap.reason);
                        writer.report(Invariant::AcknowledgedEventsSurvive.violated(detail));
                    }
                }
            }
            Some(GroupItem::Revoking(_)) => {
                received_since_rebalance.clear();
                writer.trace("partitions revoked", region);
            }
            _ => break,
        }
    }
    if rand::random_bool(0.3) {
        writer.trace("member crashed", region);
    } else {
        Box::pin(member.close()).await?;
        writer.trace(if has_failed { "member left after a failure" } else { "member left" }, region);
    }
    Ok(())
}

/// Call this before recording the delivery. The manual excuses no missing flag, even after a forced failover.
fn check_redelivery_flag(
    group: &Deployment<'_>,
    region: &str,
    number: usize,
    position: Position,
    is_flagged: bool,
) {
    let history = group.history.borrow();
    let earlier =
        history.deliveries.iter().rfind(|other| (other.number, other.position) == (number, position));
    let Some(earlier) = earlier else { return };
    let detail =
        format!("event {number} at {position} was delivered in {}, and again in {region}", earlier.region);
    if is_flagged {
        group.writer.trace("redelivery flagged", detail);
    } else {
        let note = if group.may_repeat_work() { ", after an inexact takeover" } else { "" };
        group
            .writer
            .report(Invariant::RedeliveriesAreFlagged.violated(format!("{detail} without a flag{note}")));
    }
}
