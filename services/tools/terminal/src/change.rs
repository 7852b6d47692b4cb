//! Makes a command's changes, after showing the server's dry run of them and asking for confirmation.

use std::convert::Infallible;
use std::time::Duration;

use meridian_sdk::v1::Consequence;
use meridian_sdk::{Admin, Reason, SdkError};
use serde_json::{Value, json};

use crate::exit::{CommandExitCode, CommandFailure};
use crate::{human, output, prompt};

/// A dry run waits for the catalog's leader, which many changes do not need. After this time, a change is unchecked.
pub const REVIEW_TIMEOUT: Duration = Duration::from_secs(3);

tokio::task_local! {
    static IN_DRY_RUN: ();
}

pub fn is_in_dry_run() -> bool {
    IN_DRY_RUN.try_with(|_| ()).is_ok()
}

/// Like `eprintln!`, but silent while the calls of a change are only validated.
#[macro_export]
macro_rules! announce {
    ($($argument:tt)*) => {
        if !$crate::change::is_in_dry_run() {
            eprintln!($($argument)*);
        }
    };
}

/// The options of a command that changes the cluster.
#[derive(Debug, clap::Args)]
pub struct ChangeArgs<const HAS_JSON_RESULT: bool = false> {
    /// Show the consequences, or why the change would be refused, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation. Without a terminal, the command never asks.
    #[arg(long, short)]
    pub yes: bool,
    #[arg(long, requires_all = (!HAS_JSON_RESULT).then_some("dry_run"))]
    #[arg(help = if HAS_JSON_RESULT { "Print JSON" } else { "With --dry-run, print JSON" })]
    pub json: bool,
}

/// For a command that also prints the result of a real change as JSON.
pub type ChangeArgsWithJson = ChangeArgs<true>;

/// When a change needs confirmation. A script can decline only a command's own question, by piping in "no".
pub enum Confirm {
    /// If the server reports consequences.
    IfHarmful,
    /// Also if the server could not check the change.
    UnlessHarmless(String),
    Always(String),
}

enum Verdict {
    Accepted(Vec<Consequence>),
    // Valid, but the caller may only view the object. Arises only with `--dry-run`.
    Denied(CommandFailure, Vec<Consequence>),
    Refused { failure: CommandFailure, is_first_call: bool },
    Unchecked(CommandFailure),
}

impl<const HAS_JSON_RESULT: bool> ChangeArgs<HAS_JSON_RESULT> {
    pub fn may_prompt(&self) -> bool {
        !self.yes && !self.dry_run && prompt::is_interactive()
    }

    /// Runs `calls` as a dry run, and again after any confirmation. They must use only the `Admin` that they are given,
    /// and print only with [`announce!`].
    ///
    /// # Errors
    /// `--dry-run` always ends the command with an error, whose exit code is 0 if the change is accepted.
    pub async fn run<T>(
        &self,
        admin: &Admin,
        confirm: Confirm,
        calls: impl AsyncFn(&Admin) -> Result<T, CommandFailure>,
    ) -> Result<T, CommandFailure> {
        self.run_within(REVIEW_TIMEOUT, admin, confirm, calls).await
    }

    /// Like [`Self::run`], for a change whose dry run can be slow.
    pub async fn run_within<T>(
        &self,
        timeout: Duration,
        admin: &Admin,
        confirm: Confirm,
        calls: impl AsyncFn(&Admin) -> Result<T, CommandFailure>,
    ) -> Result<T, CommandFailure> {
        if self.dry_run {
            print_verdict(validate(admin, self.dry_run, &calls).await, self.json)?;
            return Err(CommandFailure { exit_code: CommandExitCode::Ok, message: String::new() });
        }
        self.warn_and_confirm(validate_within(timeout, admin, self.dry_run, &calls).await, confirm)?;
        Box::pin(calls(admin)).await
    }

    /// The first half of [`Self::run`], for a command whose `--dry-run` prints a forecast of its own. A forecast must
    /// also work for a viewer and with an older node, so a refusal is then only a warning.
    pub async fn review<T>(
        &self,
        admin: &Admin,
        confirm: Confirm,
        calls: impl AsyncFn(&Admin) -> Result<T, CommandFailure>,
    ) -> Result<Vec<Consequence>, CommandFailure> {
        self.review_within(REVIEW_TIMEOUT, admin, confirm, calls).await
    }

    /// Like [`Self::review`], for a change whose dry run can be slow.
    pub async fn review_within<T>(
        &self,
        timeout: Duration,
        admin: &Admin,
        confirm: Confirm,
        calls: impl AsyncFn(&Admin) -> Result<T, CommandFailure>,
    ) -> Result<Vec<Consequence>, CommandFailure> {
        self.warn_and_confirm(validate_within(timeout, admin, self.dry_run, &calls).await, confirm)
    }

    fn warn_and_confirm(
        &self,
        verdict: Verdict,
        confirm: Confirm,
    ) -> Result<Vec<Consequence>, CommandFailure> {
        let is_checked = matches!(verdict, Verdict::Accepted(_));
        let mut consequences = Vec::new();
        match verdict {
            Verdict::Accepted(reported) => consequences = reported,
            Verdict::Denied(failure, reported) => {
                eprintln!("meridian: warning: the change would be refused: {}", failure.message);
                consequences = reported;
            }
            Verdict::Unchecked(failure) => eprintln!("meridian: warning: {}", failure.message),
            Verdict::Refused { failure, .. } if self.dry_run => {
                eprintln!("meridian: warning: the change would be refused: {}", failure.message);
            }
            // Only a real call is audited, so make it, unless that leaves half a change or needs a pointless prompt.
            Verdict::Refused { failure, is_first_call } => {
                if !is_first_call || (self.may_prompt() && !is_denied(&failure)) {
                    return Err(failure);
                }
            }
        }
        for consequence in &consequences {
            eprintln!("meridian: warning: {}", human::escape_control_chars(&consequence.message));
        }
        match confirm {
            Confirm::IfHarmful if self.yes || self.dry_run || consequences.is_empty() => {}
            Confirm::IfHarmful if prompt::is_interactive() => prompt::confirm("Continue?")?,
            Confirm::IfHarmful => prompt::abort_if_yes_is_required()?,
            Confirm::UnlessHarmless(_) if is_checked && consequences.is_empty() => {}
            Confirm::UnlessHarmless(question) | Confirm::Always(question) => {
                prompt::confirm_unless_assume_yes(self.yes || self.dry_run, &question)?;
            }
        }
        Ok(consequences)
    }
}

async fn validate<T>(
    admin: &Admin,
    defer_denials: bool,
    calls: &impl AsyncFn(&Admin) -> Result<T, CommandFailure>,
) -> Verdict {
    let dry_run = admin.dry_run_with(defer_denials, async |admin: Admin| {
        let failure = Box::pin(calls(&admin)).await.err();
        Ok::<_, Infallible>(failure)
    });
    let Ok(Some(outcome)) = IN_DRY_RUN.scope((), Box::pin(dry_run)).await else {
        return unchecked(CommandExitCode::Rejected, "dry runs need a node of release 0.4.0 or later");
    };
    match outcome.value {
        // For example, `--ignore-not-found` has hidden the answer of a stale catalog.
        None if outcome.is_inconclusive => {
            unchecked(CommandExitCode::Unreachable, "the node's catalog may be out of date")
        }
        None => match outcome.denial {
            Some(denial) => Verdict::Denied(SdkError::Refused(denial).into(), outcome.consequences),
            None => Verdict::Accepted(outcome.consequences),
        },
        Some(failure)
            if failure.exit_code == CommandExitCode::Unreachable
                || (outcome.is_inconclusive && !is_denied(&failure)) =>
        {
            unchecked(failure.exit_code, &failure.message)
        }
        Some(failure) => Verdict::Refused { failure, is_first_call: outcome.changes.is_empty() },
    }
}

fn is_denied(failure: &CommandFailure) -> bool {
    failure.message.starts_with(Reason::PermissionDenied.as_str())
}

async fn validate_within<T>(
    timeout: Duration,
    admin: &Admin,
    defer_denials: bool,
    calls: &impl AsyncFn(&Admin) -> Result<T, CommandFailure>,
) -> Verdict {
    let verdict = tokio::time::timeout(timeout, validate(admin, defer_denials, calls)).await;
    verdict.unwrap_or_else(|_| unchecked(CommandExitCode::Unreachable, "the dry run timed out"))
}

fn unchecked(exit_code: CommandExitCode, reason: &str) -> Verdict {
    Verdict::Unchecked(CommandFailure {
        exit_code,
        message: format!("the change could not be checked: {reason}"),
    })
}

fn print_verdict(verdict: Verdict, as_json: bool) -> Result<(), CommandFailure> {
    let (refusal, consequences) = match verdict {
        Verdict::Accepted(consequences) => (None, consequences),
        Verdict::Denied(failure, consequences) => (Some(failure), consequences),
        Verdict::Refused { failure, .. } => (Some(failure), Vec::new()),
        Verdict::Unchecked(failure) => return Err(failure),
    };
    let printed = if as_json {
        let message = refusal.as_ref().map(|failure| failure.message.as_str());
        let consequences = consequences_to_json(&consequences);
        output::print_json(&json!({ "dry_run": true, "refusal": message, "consequences": consequences }))
    } else {
        consequences.iter().try_for_each(|row| output::print_line(human::escape_control_chars(&row.message)))
    };
    // A closed pipe must not hide the refusal's exit code.
    refusal.map_or(printed, Err)?;
    if !as_json {
        eprintln!("the change would succeed (dry run; nothing was changed)");
    }
    Ok(())
}

pub fn consequences_to_json(consequences: &[Consequence]) -> Value {
    let to_json = |row: &Consequence| {
        let kind = row.kind().as_str_name().trim_start_matches("KIND_").to_lowercase();
        json!({ "kind": kind, "object": row.object, "message": row.message })
    };
    consequences.iter().map(to_json).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_stops_only_before_half_a_change() {
        let args: ChangeArgs = ChangeArgs { dry_run: false, yes: true, json: false };
        let refused =
            |is_first_call| Verdict::Refused { failure: CommandFailure::bad_input("no"), is_first_call };
        let verdicts = [unchecked(CommandExitCode::Unreachable, "no leader"), refused(true), refused(false)];
        let proceeds = verdicts.map(|verdict| args.warn_and_confirm(verdict, Confirm::IfHarmful).is_ok());
        assert_eq!(proceeds, [true, true, false]);
    }
}
