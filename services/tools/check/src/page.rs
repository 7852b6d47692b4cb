//! Formats findings as text: warnings and problems with advice, then one line that lists the passed checks.

use clap::ValueEnum as _;
use meridian_connect::names::Names;
use meridian_terminal::colour::Tone;
use meridian_terminal::human;

use super::finding::{Check, Finding, Verdict};

/// Width of the verdict column, which fits the longest label.
const MARGIN: usize = 9;

/// Formats the findings. With `all`, each passed finding gets its own line too.
pub fn page(findings: &[Finding], names: &Names, all: bool) -> String {
    let mut page = String::new();
    let shown: Vec<&Finding> =
        findings.iter().filter(|finding| all || finding.verdict != Verdict::Ok).collect();
    // Print advice that applies to several nodes only once.
    for same in shown.chunk_by(|one, next| (one.verdict, &one.advice) == (next.verdict, &next.advice)) {
        same.iter().for_each(|finding| page += &told(finding, names));
        if let Some(Finding { advice, manual, .. }) = same.first().filter(|first| !first.advice.is_empty()) {
            let manual = manual.map(|manual| format!(" ({manual})")).unwrap_or_default();
            page += &format!("{:MARGIN$}{advice}{manual}\n", "");
        }
    }
    let fine = fine(findings);
    if !all && !fine.is_empty() {
        page += &format!("{:<MARGIN$}{}\n", "fine", fine.join(", "));
    }
    page + &counted(findings) + "\n"
}

fn told(finding: &Finding, names: &Names) -> String {
    let (tone, word) = match finding.verdict {
        Verdict::Ok => (Tone::Well, "fine"),
        Verdict::Warning => (Tone::Unsettled, "WARNING"),
        Verdict::Problem => (Tone::Bad, "PROBLEM"),
    };
    let place = match (finding.node, &finding.region) {
        (Some(node), _) => format!("node {}: ", names.both(node)),
        (None, Some(region)) => format!("region {region}: "),
        (None, None) => String::new(),
    };
    format!("{}{place}{}\n", tone.paint(format_args!("{word:<MARGIN$}")), finding.found)
}

/// Returns the names of the checks that ran without a warning or problem.
fn fine(findings: &[Finding]) -> Vec<String> {
    let of = |check: Check| findings.iter().filter(move |finding| finding.check == check);
    let is_fine = |check: &Check| {
        of(*check).next().is_some() && of(*check).all(|finding| finding.verdict == Verdict::Ok)
    };
    Check::value_variants().iter().copied().filter(is_fine).map(name).collect()
}

/// Returns the name of a check as `--skip` accepts it.
fn name(check: Check) -> String {
    check.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn counted(findings: &[Finding]) -> String {
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count() as u64;
    match (count(Verdict::Problem), count(Verdict::Warning)) {
        (0, 0) => "no problems or warnings".to_owned(),
        (0, warnings) => format!("{}, no problems", human::counted(warnings, "warning")),
        (problems, 0) => human::counted(problems, "problem"),
        (problems, warnings) => {
            format!("{}, {}", human::counted(problems, "problem"), human::counted(warnings, "warning"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_needs_somebody_comes_with_what_to_do() {
        let fine = Finding::new(Check::Clocks, Verdict::Ok, "they agree");
        let slow = Finding::new(Check::DiskSync, Verdict::Problem, "a sync takes 200 ms").at("us", 3);
        let slow = slow.advise("Take a local disk", "docs/operate/nodes.md");
        let even = Finding::new(Check::Quorum, Verdict::Warning, "two nodes").in_region("eu");
        let other = Finding::new(Check::Quorum, Verdict::Ok, "three nodes").in_region("us");
        let slow_too = Finding { node: Some(4), ..slow.clone() };
        let findings = [slow, slow_too, even, fine, other];
        assert_eq!(
            page(&findings, &Names::default(), false),
            "PROBLEM  node 3: a sync takes 200 ms\nPROBLEM  node 4: a sync takes 200 ms\n         Take a local disk (docs/operate/nodes.md)\n\
             WARNING  region eu: two nodes\n\
             fine     clocks\n\
             2 problems, 1 warning\n"
        );
        let all = page(&findings, &Names::default(), true);
        assert!(all.contains("fine     they agree\nfine     region us: three nodes\n"), "{all}");
        assert_eq!(counted(&findings[3..]), "no problems or warnings");
        assert_eq!(counted(&findings[2..]), "1 warning, no problems");
    }
}
