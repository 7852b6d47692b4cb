//! Builds the error shown when `meridian consume --until-caught-up` times out waiting for events. The error names a
//! likely cause: a quota was reached, or too many of the region's nodes are down.

use std::time::Duration;

use meridian_sdk::{Client, SdkError, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure};
use meridian_terminal::{human, suggest};

/// The quota limits that throttle readers.
const LIMITS_THAT_THROTTLE_CONSUMERS: [&str; 3] =
    ["egress_bytes_per_second", "requests_per_second", "connections"];

/// Builds the idle-timeout error. It names the quota that the reader's tenant or principal has reached, if there is one
/// and the reader may list quotas.
pub(super) async fn diagnose_idle_timeout(client: &Client, idle_time: Duration) -> CommandFailure {
    let quota_lookup = async {
        let (admin, tenant) = (client.admin(), client.tenant().await?.to_string());
        let mut statuses =
            admin.list_quotas(v1::ListQuotasRequest { tenant, ..Default::default() }).await?.quotas;
        let principal = admin.who_am_i().await?.principal;
        if !principal.is_empty() {
            statuses.extend(
                admin.list_quotas(v1::ListQuotasRequest { principal, ..Default::default() }).await?.quotas,
            );
        }
        Ok::<_, SdkError>(statuses)
    };
    let quota_lookup = tokio::time::timeout(suggest::SUGGESTION_LOOKUP_TIMEOUT, Box::pin(quota_lookup)).await;
    idle_timeout_failure(&quota_lookup.ok().and_then(Result::ok).unwrap_or_default(), idle_time)
}

fn idle_timeout_failure(quotas: &[v1::QuotaStanding], idle_time: Duration) -> CommandFailure {
    let quota_message = quotas.iter().find_map(|status| {
        let reached_limit_name =
            status.reached.iter().find(|name| LIMITS_THAT_THROTTLE_CONSUMERS.contains(&name.as_str()))?;
        let v1::Quota { tenant, principal, .. } = status.quota.as_ref()?;
        let subject = if tenant.is_empty() { principal.clone() } else { format!("tenant:{tenant}") };
        Some(human::escape_control_chars(&format!("{subject} has reached its quota ({reached_limit_name})")))
    });
    let (exit_code, reason) = match quota_message {
        Some(quota_message) => (
            CommandExitCode::Rejected,
            format!("because {quota_message}. Check `meridian quota list`, or increase --timeout"),
        ),
        // No quota was reached, so the region may have lost its majority. Its nodes then serve stored events, but
        // cannot confirm the end of the stream.
        None => (
            CommandExitCode::Unreachable,
            "but the stream may have more events. Check `meridian node list` for nodes that are down, \
             and `meridian quota list` for an egress quota"
                .to_owned(),
        ),
    };
    let message = format!(
        "timed out after {} without an event, {reason}. Use --print-cursor to get a position to resume from",
        human::format_duration(idle_time)
    );
    CommandFailure { exit_code, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_error_names_only_quotas_that_throttle_readers() {
        let build_timeout_failure = |limit: &str| {
            let quota = Some(v1::Quota { tenant: "shop".into(), ..Default::default() });
            idle_timeout_failure(
                &[v1::QuotaStanding { quota, used: None, reached: vec![limit.into()] }],
                Duration::from_secs(5),
            )
        };
        let throttled_failure = build_timeout_failure("egress_bytes_per_second");
        assert!(
            throttled_failure.message.contains("tenant:shop has reached its quota (egress_"),
            "{throttled_failure:?}"
        );
        assert_eq!(
            [throttled_failure.exit_code, build_timeout_failure("streams").exit_code],
            [CommandExitCode::Rejected, CommandExitCode::Unreachable]
        );
    }
}
