//! Lists the streams whose log compaction needs a decision or a correction. These are only warnings, so an upgrade does
//! not change the exit code.

use meridian_sdk::v1::log_compaction_status::State;
use meridian_types::listed;

use super::super::facts::ClusterDiagnostics;
use super::super::finding::{Check, Finding, Verdict};

pub fn check_compaction(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let warn = |message: String| Finding::new(Check::Compaction, Verdict::Warning, message);
    let streams =
        facts.streams.iter().filter_map(|stream| stream.name.as_ref().zip(stream.compaction.as_ref()));
    let statuses: Vec<_> =
        streams.map(|(name, status)| (format!("{}/{}", name.tenant, name.stream), status)).collect();
    let awaiting = statuses.iter().filter(|(_, status)| status.state() == State::AwaitingOptIn);
    let names = listed(awaiting.map(|(name, _)| name));
    let mut findings = Vec::new();
    if !names.is_empty() {
        let message =
            format!("streams with cleanup.policy=compact await the opt-in to log compaction: {names}");
        findings.push(warn(message).with_advice(
            "Run `meridian stream update STREAM --tenant TENANT --log-compaction on`, or pass `off` to \
             keep every event. Finish any import into the stream first",
            "docs/develop/compaction.md#opt-in",
        ));
    }
    for (name, status) in &statuses {
        findings.extend(status.warnings.iter().map(|warning| {
            warn(format!("stream {name}: {warning}")).with_advice(
                "Correct the setting with `meridian stream update`",
                "docs/develop/compaction.md#settings",
            )
        }));
    }
    findings
}
