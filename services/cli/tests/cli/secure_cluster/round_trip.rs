//! Makes random changes to a cluster, and checks that its YAML export and its backup reproduce its configuration. The
//! Terraform provider's tests do the same for the Terraform export.

use std::collections::BTreeSet;
use std::process::Output;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::{READY_TIMEOUT, TestUser};
use crate::dev_cluster::DevCluster;

const MODEL: &str = include_str!("../../../../tools/resources/model.txt");
const CHANGES: &str = include_str!("../../../../tools/resources/changes.txt");
/// The fields that no export reproduces in an empty cluster, and that the changes therefore leave unset.
const UNSET_FIELDS: [&str; 6] = [
    "LinkSettings.paused",
    "LinkSettings.paused_until_ms",
    "SchemaDefinition.metadata_json",
    "ShareGroupSettings.group",
    "ShareGroupSettings.lease_ms",
    "ShareGroupSettings.max_tries",
];

struct Cluster<'a> {
    user: &'a TestUser,
    dir: &'static str,
    process: DevCluster,
}

impl<'a> Cluster<'a> {
    fn start(user: &'a TestUser, dir: &'static str) -> Self {
        let mut command = user.command("dev --secure --processes");
        Self { user, dir, process: DevCluster::start(&mut command, &user.0.path().join(dir), READY_TIMEOUT) }
    }

    /// Runs a command that must exit with one of `codes`.
    fn run(&self, line: &str, codes: &[i32]) -> Output {
        let mut command = self.user.command(line);
        if line.starts_with("dev ") {
            command.args(["--data", self.dir]);
        } else {
            command.env("MERIDIAN_CLUSTER", format!("{}/cluster.json", self.dir));
        }
        let output = command.output().unwrap();
        println!("{line}: {}", output.status);
        assert!(output.status.code().is_some_and(|code| codes.contains(&code)), "{line}: {output:?}");
        output
    }

    fn read(&self, line: &str, codes: &[i32]) -> String {
        String::from_utf8(self.run(&format!("{line} --region us"), codes).stdout).unwrap()
    }

    fn make_changes(&self, random: &mut StdRng) {
        for paragraph in CHANGES.split("\n\n") {
            let lines: Vec<&str> = paragraph.lines().filter(|line| !line.starts_with('#')).collect();
            if let Some(count) = lines.first().and_then(|line| line.strip_prefix("random ")) {
                let (count, mut accepted) = (count.parse::<usize>().unwrap(), 0);
                for _ in 0..count {
                    let line = lines[random.random_range(1..lines.len())];
                    accepted += usize::from(self.run(&choose(line, random), &[0, 1, 2, 3]).status.success());
                }
                assert!(accepted > count / 2, "the cluster accepted only {accepted} changes");
                continue;
            }
            for line in lines {
                if let Some((file, text)) = line.strip_prefix("write ").and_then(|rest| rest.split_once(' '))
                {
                    std::fs::write(self.user.0.path().join(file), text.replace("\\n", "\n")).unwrap();
                } else {
                    self.run(&choose(line, random), &[0]);
                }
            }
        }
    }
}

/// Replaces each `{a|b}` with one of its alternatives.
fn choose(line: &str, random: &mut StdRng) -> String {
    let parts = line.split(['{', '}']).map(|part| part.split('|').collect::<Vec<_>>());
    parts.map(|choices| choices[random.random_range(0..choices.len())]).collect()
}

/// Returns each assignment in a Terraform export, after the header of its block.
fn assignments(hcl: &str) -> BTreeSet<String> {
    let (mut found, mut header) = (BTreeSet::new(), "");
    for line in hcl.lines() {
        if line.starts_with("resource ") || line.starts_with("import ") {
            header = line;
        } else if line.contains(" = ") {
            found.insert(format!("{header} {}", line.split_whitespace().collect::<Vec<_>>().join(" ")));
        }
    }
    found
}

/// Fails unless the exports show every field of the model, so that no format can drop a new field unnoticed.
fn assert_every_field_is_set(hcl: &BTreeSet<String>, yaml: &str) {
    let (mut message, mut kind) = ("", "");
    for line in MODEL.lines() {
        let words: Vec<&str> = line.split_whitespace().take_while(|word| *word != "#").collect();
        if line.starts_with('[') {
            message = words[0].trim_matches(['[', ']']);
            kind = words.get(1).copied().and_then(|kind| kind.split('.').next()).unwrap_or_default();
        } else if let [field, _, in_yaml, in_hcl] = words[..] {
            let [in_yaml, in_hcl] = [in_yaml, in_hcl].map(|name| name.split(['=', '!']).next().unwrap());
            let (header, assignment) = (format!("resource \"meridian_{kind}\""), format!(" {in_hcl} = "));
            let is_set = match in_hcl {
                "." | "*" => true,
                _ if in_hcl.starts_with(['-', '(']) => yaml.contains(&format!(" {in_yaml}:")),
                _ => hcl.iter().any(|line| line.starts_with(&header) && line.contains(&assignment)),
            };
            let name = format!("{message}.{field}");
            assert!(is_set || UNSET_FIELDS.contains(&name.as_str()), "set {name} in changes.txt");
        }
    }
}

#[test]
fn export_and_backup_reproduce_a_random_cluster() {
    let seed: u64 = std::env::var("MERIDIAN_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("MERIDIAN_SEED={seed}");
    let user = TestUser(TempDir::new().unwrap());
    let source = Cluster::start(&user, "source");
    source.make_changes(&mut StdRng::seed_from_u64(seed));
    let export = source.run("export --yaml --region us", &[0]);
    let [yaml, notices] = [export.stdout, export.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    for notice in ["`mode` of schema configs: full/id", "budgets that YAML cannot express: acme/web"] {
        assert!(notices.contains(notice), "{notices}");
    }
    let hcl = assignments(&source.read("export --hcl", &[0]));
    assert_every_field_is_set(&hcl, &yaml);
    std::fs::write(user.0.path().join("all.yaml"), &yaml).unwrap();
    source.read("diff -f all.yaml --prune", &[0]);
    source.read("backup create backups", &[0]);
    // An existing home stream is restored only in its home.
    source.run("stream move b --tenant clinic --to us", &[0]);
    let exports = || ["export --yaml", "export --hcl"].map(|line| source.read(line, &[0]));
    let before = exports();
    source.read("backup restore backups", &[0]);
    assert_eq!(exports(), before);
    source.process.stop();

    let applied = Cluster::start(&user, "applied");
    applied.read("apply -f all.yaml --yes", &[0]);
    assert_eq!(applied.read("export --yaml", &[0]), yaml);
    applied.process.stop();

    // A restore deliberately lifts retention limits, and makes its own region the home of each stream.
    let restored = Cluster::start(&user, "restored");
    restored.read("backup restore backups", &[0]);
    let is_restored =
        |line: &str| !line.to_lowercase().contains("retention") && !line.contains("home_region");
    let restored_hcl = assignments(&restored.read("export --hcl", &[0]));
    let diff = restored.read("diff -f all.yaml", &[0, 1]);
    let differences: Vec<&str> = hcl
        .symmetric_difference(&restored_hcl)
        .map(String::as_str)
        .chain(diff.lines().filter(|line| line.starts_with('+') || line.contains(" -> ")))
        .filter(|line| is_restored(line))
        .collect();
    assert!(differences.is_empty(), "{differences:#?}");
    restored.process.stop();
}
