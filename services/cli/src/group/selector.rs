//! Arguments that select a consumer group or work queue, and the node to connect to.

use std::fmt;
use std::time::Duration;

use clap::Args;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::{Admin, Client, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure};
use meridian_terminal::{announce, human, suggest};

/// Options that select the node to connect to and the request timeout.
#[derive(Debug, Args)]
pub struct ConnectionArgs {
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    pub timeout: Duration,
    #[command(flatten)]
    pub connection: ConnectionFlags,
}

/// Arguments that identify a group or queue. The help text is for groups; `meridian queue` replaces it with its own.
#[derive(Debug, Args)]
pub struct GroupSelector {
    /// Name of the stream that the group reads.
    pub stream: String,
    /// Name of the group.
    pub group: String,
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The kind of group that a command expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupKind {
    /// A consumer group. Read-only commands also accept a work queue.
    ConsumerGroup,
    /// The command applies only to work queues.
    WorkQueue,
}

impl fmt::Display for GroupKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ConsumerGroup => "group",
            Self::WorkQueue => "queue",
        })
    }
}

impl GroupSelector {
    /// Returns a client for exactly one region, since each region has its own groups, queues and lag.
    pub fn client(&self) -> Result<Client, CommandFailure> {
        self.connection.connection.region_client(self.connection.timeout)
    }

    /// Returns an admin client for the selected region.
    pub fn admin(&self) -> Result<Admin, CommandFailure> {
        Ok(self.client()?.admin())
    }

    /// Fetches the group or queue without checking its kind.
    pub async fn fetch(&self, admin: &Admin) -> Result<v1::Group, CommandFailure> {
        let Self { stream, group, .. } = self;
        suggest::with_group_suggestions(admin, stream, group, admin.get_group(stream, group).await).await
    }

    /// Turns deletion protection on or off and prints the new state. Does nothing if `enabled` is `None`.
    pub async fn set_deletion_protection(
        &self,
        admin: &Admin,
        kind: GroupKind,
        enabled: Option<bool>,
    ) -> Result<(), CommandFailure> {
        let Some(enabled) = enabled else { return Ok(()) };
        let Self { stream, group, .. } = self;
        let result = admin.set_group_deletion_protection(stream, group, enabled).await;
        suggest::with_group_suggestions(admin, stream, group, result).await?;
        let protection_label = if enabled { "on" } else { "off" };
        announce!("deletion protection of {kind} {group} of stream {stream} is {protection_label}");
        Ok(())
    }

    /// Turns the majority lease on or off and prints the new state. Does nothing if `enabled` is `None`. On failure, a
    /// newly created group or queue (`was_created`) is deleted again.
    pub async fn set_majority_lease(
        &self,
        admin: &Admin,
        kind: GroupKind,
        enabled: Option<bool>,
        was_created: bool,
    ) -> Result<(), CommandFailure> {
        let Some(enabled) = enabled else { return Ok(()) };
        let Self { stream, group, .. } = self;
        let result = Box::pin(admin.set_group_majority_lease(stream, group, enabled)).await;
        if result.is_err() && was_created {
            // Ignore a failed deletion, because the first error is the one to report.
            let _ = admin.delete_group(stream, group).await;
        }
        suggest::with_group_suggestions(admin, stream, group, result).await?;
        let label = if enabled { "on" } else { "off" };
        announce!("the majority lease of {kind} {group} of stream {stream} is {label}");
        Ok(())
    }

    /// Turns deletion protection on for a group or queue. On failure, a newly created one (`was_created`) is deleted
    /// again, so that it is not mistaken for a protected one.
    pub async fn enable_protection_or_roll_back(
        &self,
        admin: &Admin,
        kind: GroupKind,
        was_created: bool,
    ) -> Result<(), CommandFailure> {
        let result = self.set_deletion_protection(admin, kind, Some(true)).await;
        if result.is_err() && was_created {
            // Ignore a failed deletion, because the error from enabling protection is the one to report.
            let _ = admin.delete_group(&self.stream, &self.group).await;
        }
        result
    }

    /// Fails if `existing_group` is a queue where a group is expected, or the reverse. The error suggests the matching
    /// command.
    pub fn check_kind(
        &self,
        kind: GroupKind,
        existing_group: &v1::Group,
        subcommand: &str,
    ) -> Result<(), CommandFailure> {
        let (actual_kind, description) = match existing_group.queue {
            Some(_) => (GroupKind::WorkQueue, "work queue"),
            None => (GroupKind::ConsumerGroup, "consumer group"),
        };
        if actual_kind == kind {
            return Ok(());
        }
        let Self { stream, group, .. } = self;
        let message = format!(
            "{group} is a {description} of stream {stream}, not a {kind}; use `meridian {actual_kind} {subcommand}`"
        );
        Err(CommandFailure { exit_code: CommandExitCode::Rejected, message })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_wrong_group_kind() {
        let connection = ConnectionArgs { timeout: Duration::ZERO, connection: ConnectionFlags::default() };
        let selector = GroupSelector { stream: "orders".into(), group: "billing".into(), connection };
        let group = v1::Group::default();
        let queue = v1::Group { queue: Some(v1::QueueSettings::default()), ..v1::Group::default() };
        for (kind, matching_group, mismatched_group, description, suggestion) in [
            (GroupKind::ConsumerGroup, &group, &queue, "billing is a work queue", "`meridian queue delete`"),
            (GroupKind::WorkQueue, &queue, &group, "billing is a consumer group", "`meridian group delete`"),
        ] {
            assert!(selector.check_kind(kind, matching_group, "delete").is_ok(), "{kind}");
            let CommandFailure { exit_code, message } =
                selector.check_kind(kind, mismatched_group, "delete").unwrap_err();
            assert_eq!(exit_code, CommandExitCode::Rejected);
            assert!(message.contains(description) && message.contains(suggestion), "{message}");
        }
    }
}
