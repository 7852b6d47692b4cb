//! Formats findings as text: warnings and problems with advice, then one line that lists the passed checks.

use clap::ValueEnum as _;
use meridian_connect::names::NodeNames;
use meridian_terminal::colour::Severity;
use meridian_terminal::human;

use super::finding::{Check, Finding, Verdict};

/// Width of the verdict column, which fits the longest label.
const VERDICT_COLUMN_WIDTH: usize = 9;
/// Follows the finding of a development cluster, which replaces the production readiness checks.
const SKIPPED_CHECKS_NOTE: &str =
    "The production readiness checks were skipped. To run them, add --skip development";

/// Formats the findings as text. With `show_passed`, each passed finding gets its own line too.
pub fn render_findings(findings: &[Finding], names: &NodeNames, show_passed: bool) -> String {
    let mut page = String::new();
    let visible_findings: Vec<&Finding> =
        findings.iter().filter(|finding| show_passed || finding.verdict != Verdict::Ok).collect();
    // Print advice that applies to several nodes only once.
    for group in visible_findings
        .chunk_by(|previous, next| (previous.verdict, &previous.advice) == (next.verdict, &next.advice))
    {
        group.iter().for_each(|finding| page += &format_finding(finding, names));
        if let Some(Finding { advice, manual_link, .. }) =
            group.first().filter(|first| !first.advice.is_empty())
        {
            let manual_link = manual_link.map(|manual_link| format!(" ({manual_link})")).unwrap_or_default();
            page += &format!("{:VERDICT_COLUMN_WIDTH$}{advice}{manual_link}\n", "");
        }
        if group.iter().any(|finding| finding.check == Check::Development) {
            page += &format!("{:VERDICT_COLUMN_WIDTH$}{SKIPPED_CHECKS_NOTE}\n", "");
        }
    }
    let passed_check_names = passed_checks(findings);
    if !show_passed && !passed_check_names.is_empty() {
        page += &format!("{:<VERDICT_COLUMN_WIDTH$}{}\n", "fine", passed_check_names.join(", "));
    }
    page + &format_summary(findings) + "\n"
}

fn format_finding(finding: &Finding, names: &NodeNames) -> String {
    let (tone, label) = match finding.verdict {
        Verdict::Ok => (Severity::Normal, "fine"),
        Verdict::Warning => (Severity::Warning, "WARNING"),
        Verdict::Problem => (Severity::Error, "PROBLEM"),
    };
    let location = match (finding.node, &finding.region) {
        (Some(node), _) => format!("node {}: ", names.format_node(node)),
        (None, Some(region)) => format!("region {region}: "),
        (None, None) => String::new(),
    };
    format!(
        "{}{location}{}\n",
        tone.paint(format_args!("{label:<VERDICT_COLUMN_WIDTH$}")),
        finding.description
    )
}

/// Returns the names of the checks that ran without a warning or problem.
fn passed_checks(findings: &[Finding]) -> Vec<String> {
    let findings_of_check = |check: Check| findings.iter().filter(move |finding| finding.check == check);
    let has_passed = |check: &Check| {
        findings_of_check(*check).next().is_some()
            && findings_of_check(*check).all(|finding| finding.verdict == Verdict::Ok)
    };
    Check::value_variants().iter().copied().filter(has_passed).map(name_of_check).collect()
}

/// Returns the name of a check as `--skip` accepts it.
fn name_of_check(check: Check) -> String {
    check.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn format_summary(findings: &[Finding]) -> String {
    let count_with_verdict =
        |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count() as u64;
    match (count_with_verdict(Verdict::Problem), count_with_verdict(Verdict::Warning)) {
        (0, 0) => "no problems or warnings".to_owned(),
        (0, warnings) => format!("{}, no problems", human::format_count_with_noun(warnings, "warning")),
        (problems, 0) => human::format_count_with_noun(problems, "problem"),
        (problems, warnings) => {
            format!(
                "{}, {}",
                human::format_count_with_noun(problems, "problem"),
                human::format_count_with_noun(warnings, "warning")
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn development_cluster_mentions_the_skipped_checks() {
        let findings = [Finding::new(Check::Development, Verdict::Problem, "one machine")];
        assert_eq!(
            render_findings(&findings, &NodeNames::default(), false),
            format!("PROBLEM  one machine\n         {SKIPPED_CHECKS_NOTE}\n1 problem\n")
        );
    }

    #[test]
    fn groups_findings_with_their_advice() {
        let clocks_ok = Finding::new(Check::Clocks, Verdict::Ok, "they agree");
        let slow_disk =
            Finding::new(Check::DiskSync, Verdict::Problem, "a sync takes 200 ms").at_node("us", 3);
        let slow_disk = slow_disk.with_advice("Take a local disk", "docs/operate/nodes.md");
        let quorum_warning = Finding::new(Check::Quorum, Verdict::Warning, "two nodes").in_region("eu");
        let quorum_ok_finding = Finding::new(Check::Quorum, Verdict::Ok, "three nodes").in_region("us");
        let second_slow_disk = Finding { node: Some(4), ..slow_disk.clone() };
        let findings = [slow_disk, second_slow_disk, quorum_warning, clocks_ok, quorum_ok_finding];
        assert_eq!(
            render_findings(&findings, &NodeNames::default(), false),
            "PROBLEM  node 3: a sync takes 200 ms\nPROBLEM  node 4: a sync takes 200 ms\n         Take a local disk (docs/operate/nodes.md)\n\
             WARNING  region eu: two nodes\n\
             fine     clocks\n\
             2 problems, 1 warning\n"
        );
        let full_report = render_findings(&findings, &NodeNames::default(), true);
        assert!(
            full_report.contains("fine     they agree\nfine     region us: three nodes\n"),
            "{full_report}"
        );
        assert_eq!(format_summary(&findings[3..]), "no problems or warnings");
        assert_eq!(format_summary(&findings[2..]), "1 warning, no problems");
    }
}
