//! Tests that apply one change at a time to a healthy cluster and compare the findings.

mod cases;

use std::path::Path;

use meridian_connect::names::NodeNames;
use meridian_node::config::{ClientTlsMode, ConfigDuration, NodeConfig, PeerTlsMode};
use meridian_sdk::v1::log_compaction_status::State::{Active, AwaitingOptIn, Off};
use meridian_sdk::v1::stream_region;
use meridian_sdk::v1::world_link::State;
use meridian_sdk::v1::zone_survival::State::{AtRisk, NoZones, Survives};
use meridian_sdk::v1::{
    ApiKey, Backlog, CertificateEnd, DiskSyncs, GetNodeResponse, GetTopologyResponse, GetWorldResponse,
    HomeStatus, Link, ListBucketsResponse, ListShardsResponse, LogCompactionStatus, Node, NodeCondition,
    NodeUsage, Rate, RegionBucket, RegionSample, Shard, Stream, StreamRef, StreamRegion, StreamSettings,
    SurvivalStatus, Tenant, UnreachedAddress, WorldLink, WorldRegion, ZoneSurvival,
};

use self::cases::CASES;
use super::super::facts::{
    ClockReading, ClusterDiagnostics, GroupScopes, NoReportReason, NodeDiagnostics, NodeReport,
    RegionDiagnostics,
};
use super::super::finding::Verdict::{Ok as Fine, Problem, Warning};
use super::super::finding::{Check, Finding, Verdict};
use super::evaluate_checks;

const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const NOW_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 24 * 3_600_000;

/// Returns node settings secured as described in `docs/operate/security.md`.
fn secure_settings(id: u32, region: &str) -> NodeConfig {
    let format_region_entry =
        |(number, name): (usize, &&str)| format!("{{ id = {}, name = \"{name}\" }}", number + 1);
    let regions: Vec<String> = REGIONS.iter().enumerate().map(format_region_entry).collect();
    let config_toml = format!(
        "[node]\nid = {id}\nregion = \"{region}\"\n[cluster]\nuuid = \"6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001\"\n\
         allow_founding = false\n\
         regions = [{}]\nnodes = [{{ id = {id}, region = \"{region}\", peer = \"https://a:7501\", client = \"https://a:7401\" }}, \
         {{ id = 101, region = \"us\", peer = \"https://b:1\", client = \"https://b:2\" }}, \
         {{ id = 102, region = \"eu\", peer = \"https://c:1\", client = \"https://c:2\" }}, \
         {{ id = 103, region = \"ap\", peer = \"https://d:1\", client = \"https://d:2\" }}]\n\
         [listen]\nclient = \"0.0.0.0:7401\"\npeer = \"0.0.0.0:7501\"\n\
         [tls]\nclient_cert = \"a\"\nclient_key = \"b\"\npeer_cert = \"c\"\npeer_key = \"d\"\npeer_ca = \"e\"\n",
        regions.join(", ")
    );
    let mut settings = NodeConfig::parse(Path::new("node.toml"), &config_toml).unwrap();
    settings.auth.required_for_local_metrics = Some(true);
    settings.kafka.gap_resets_per_connection = Some(true);
    settings.storage.overwrite_deleted = Some(true);
    settings
}

fn healthy_node(id: u32, region: &str) -> NodeDiagnostics {
    let endpoint = format!("https://{region}-{id}.example:7401");
    let topology_entry = Node { id, region: region.into(), endpoint, live: Some(true), ..Node::default() };
    let disk_usage = NodeUsage {
        version: "1.2.3".into(),
        started_at_ms: NOW_MS - DAY_MS,
        disk_bytes: 100 << 30,
        disk_free_bytes: 60 << 30,
        stored_bytes: 40 << 30,
        ..NodeUsage::default()
    };
    let new_certificate = |is_ca, days| CertificateEnd {
        listener: "client".into(),
        is_ca,
        expires_at_ms: NOW_MS + days * DAY_MS,
        refusal: String::new(),
    };
    let condition = NodeCondition {
        asked_at_ms: NOW_MS,
        answered_at_ms: NOW_MS,
        disk_syncs: Some(DiskSyncs { count: 99, median_us: 400, p99_us: 2_000, measured: false }),
        open_files: Some(300),
        most_open_files: Some(65_536),
        memory_bound_bytes: Some(5 << 30),
        memory_bytes: Some(16 << 30),
        certificates: vec![new_certificate(false, 90), new_certificate(true, 900)],
        max_feature_level: 5,
        quarantined_frames: 0,
        scrub: None,
        damaged_files: 0,
        bucket_fault: String::new(),
    };
    let response = GetNodeResponse {
        node: Some(topology_entry.clone()),
        usage: Some(disk_usage),
        condition: Some(condition),
        ..GetNodeResponse::default()
    };
    let clock_reading = Some(ClockReading { node_clock_offset_ms: 700, uncertainty_ms: 40 });
    NodeDiagnostics {
        topology_entry,
        report: Ok(NodeReport { response, settings: Some(secure_settings(id, region)), clock_reading }),
    }
}

/// Returns the facts of three regions with three nodes each, which pass all checks.
fn healthy_cluster() -> ClusterDiagnostics {
    let nodes: Vec<NodeDiagnostics> =
        (1..=9).zip(REGIONS.iter().cycle()).map(|(id, region)| healthy_node(id, region)).collect();
    let node_infos: Vec<Node> = nodes.iter().map(|node| node.topology_entry.clone()).collect();
    let publish_rate = Some(Rate { events: 1_000.0, bytes: 1e6 });
    let new_region = |name: &&str| WorldRegion {
        name: (*name).into(),
        age_ms: Some(0),
        published: publish_rate,
        history: vec![RegionSample { at_ms: NOW_MS, published: publish_rate, at_risk_events: None }],
        ..WorldRegion::default()
    };
    let new_live_link = |origin: &str, region: &str| WorldLink {
        origin: origin.into(),
        region: region.into(),
        state: State::Live.into(),
        link: Some(Link { round_trip_us: Some(80_000), ..Link::default() }),
        ..WorldLink::default()
    };
    let region_pairs = REGIONS.iter().flat_map(|origin| REGIONS.iter().map(move |region| (origin, region)));
    let links = region_pairs
        .filter(|(origin, region)| origin != region)
        .map(|(origin, region)| new_live_link(origin, region));
    let region_facts = |name: &&str| {
        let members: Vec<u32> =
            node_infos.iter().filter(|row| row.region == **name).map(|row| row.id).collect();
        let shard = Shard { leader: members.first().copied(), members, ..Shard::default() };
        RegionDiagnostics {
            name: (*name).into(),
            topology: GetTopologyResponse { replication: 3, ..GetTopologyResponse::default() },
            shards: ListShardsResponse { shards: vec![shard; 48], ..ListShardsResponse::default() },
        }
    };
    ClusterDiagnostics {
        group_scopes: GroupScopes::default(),
        owner_keys: Vec::new(),
        tenants: Vec::new(),
        overview: GetWorldResponse {
            regions: REGIONS.iter().map(new_region).collect(),
            links: links.collect(),
            feature_level: 5,
            catalog_voters: (1..=9).collect(),
            ..GetWorldResponse::default()
        },
        regions: REGIONS.iter().map(region_facts).collect(),
        streams: Vec::new(),
        buckets: ListBucketsResponse::default(),
        node_names: NodeNames::new(None, &node_infos),
        nodes,
    }
}

/// A finding as (check, verdict, node or region, message).
type ActualFinding = (Check, Verdict, String, String);
/// An expected finding as (check, verdict, node or region, substring of the message).
type ExpectedFinding = (Check, Verdict, &'static str, &'static str);
/// A change to a healthy cluster, and all findings that it must produce.
type TestCase = (fn(&mut ClusterDiagnostics), &'static [ExpectedFinding]);

/// Returns the warnings and problems for `facts`.
fn failed_findings(facts: &ClusterDiagnostics) -> Vec<ActualFinding> {
    let format_location = |finding: &Finding| match (finding.node, &finding.region) {
        (Some(node), _) => node.to_string(),
        (None, region) => region.clone().unwrap_or_default(),
    };
    let failed_findings = evaluate_checks(facts, &[]).into_iter().filter(|finding| finding.verdict != Fine);
    failed_findings
        .map(|finding| (finding.check, finding.verdict, format_location(&finding), finding.description))
        .collect()
}

fn report_mut(facts: &mut ClusterDiagnostics, node: usize) -> &mut NodeReport {
    facts.nodes[node].report.as_mut().unwrap_or_else(|reason| panic!("{reason}"))
}

fn condition_mut(facts: &mut ClusterDiagnostics, node: usize) -> &mut NodeCondition {
    report_mut(facts, node).response.condition.as_mut().unwrap()
}

fn node_usage_mut(facts: &mut ClusterDiagnostics, node: usize) -> &mut NodeUsage {
    report_mut(facts, node).response.usage.as_mut().unwrap()
}

fn settings_mut(facts: &mut ClusterDiagnostics, node: usize) -> &mut NodeConfig {
    report_mut(facts, node).settings.as_mut().unwrap()
}

/// Reduces a region to `size` nodes.
fn shrink_region(facts: &mut ClusterDiagnostics, region: &str, size: usize) {
    let mut nodes_to_keep = size;
    facts.nodes.retain(|node| {
        let should_keep_node = node.topology_entry.region != region || nodes_to_keep > 0;
        nodes_to_keep -= usize::from(node.topology_entry.region == region && nodes_to_keep > 0);
        should_keep_node
    });
    let members: Vec<u32> = facts.nodes_in_service(region).map(|node| node.topology_entry.id).collect();
    let region_facts = facts.regions.iter_mut().filter(|region_facts| region_facts.name == region);
    region_facts
        .flat_map(|region_facts| &mut region_facts.shards.shards)
        .for_each(|shard| shard.members.clone_from(&members));
    facts.overview.catalog_voters = facts.nodes.iter().map(|node| node.topology_entry.id).collect();
}

fn zone_survival_mut(facts: &mut ClusterDiagnostics) -> &mut ZoneSurvival {
    facts.overview.regions[0].zone_survival.get_or_insert_default()
}

/// Adds an ordinary stream that has deletion protection. `name` is `TENANT/STREAM`.
fn add_stream<'a>(facts: &'a mut ClusterDiagnostics, name: &str) -> &'a mut Stream {
    let (tenant, stream) = name.split_once('/').unwrap();
    facts.streams.push(Stream {
        name: Some(StreamRef { tenant: tenant.into(), stream: stream.into() }),
        settings: Some(StreamSettings { deletion_protection: Some(true), ..StreamSettings::default() }),
        ..Stream::default()
    });
    facts.streams.last_mut().unwrap()
}

/// Like [`add_stream`], but returns the stream's settings.
fn add_stream_settings<'a>(facts: &'a mut ClusterDiagnostics, name: &str) -> &'a mut StreamSettings {
    add_stream(facts, name).settings.as_mut().unwrap()
}

fn enable_kafka(facts: &mut ClusterDiagnostics) {
    settings_mut(facts, 0).listen.kafka = "127.0.0.1:9092".parse().ok();
}

#[test]
fn skipping_development_check_runs_readiness_checks() {
    let mut facts = healthy_cluster();
    facts.nodes.iter_mut().for_each(|node| node.topology_entry.endpoint = "http://127.0.0.1:7401".into());
    let run_checks_except = |skip: &[Check]| {
        evaluate_checks(&facts, skip).iter().map(|finding| finding.check).collect::<Vec<_>>()
    };
    assert!(!run_checks_except(&[]).contains(&Check::Clocks), "it follows from the first");
    let checks_run = run_checks_except(&[Check::Development]);
    assert!(
        checks_run.contains(&Check::Clocks) && !checks_run.contains(&Check::Development),
        "{checks_run:?}"
    );
}

#[test]
fn each_change_produces_exactly_its_findings() {
    for (number, (change, expected)) in CASES.iter().enumerate() {
        let mut facts = healthy_cluster();
        change(&mut facts);
        let actual = failed_findings(&facts);
        let is_match = |(actual, expected): (&ActualFinding, &ExpectedFinding)| {
            (actual.0, actual.1, actual.2.as_str()) == (expected.0, expected.1, expected.2)
                && actual.3.contains(expected.3)
        };
        let all_match = actual.len() == expected.len() && actual.iter().zip(*expected).all(is_match);
        assert!(all_match, "case {number}: found {actual:#?}\nand not {expected:#?}");
    }
}

#[test]
fn manual_links_resolve() {
    let repo_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let mut link_count = 0;
    for (change, _) in CASES {
        let mut facts = healthy_cluster();
        change(&mut facts);
        for finding in evaluate_checks(&facts, &[]).into_iter().filter(|finding| finding.verdict != Fine) {
            assert!(!finding.advice.is_empty() && !finding.advice.ends_with('.'), "{finding:?}");
            let manual_link = finding.manual_link.unwrap();
            let (file, heading) = manual_link.split_once('#').unwrap_or((manual_link, ""));
            let manual_text = std::fs::read_to_string(repo_root.join(file))
                .unwrap_or_else(|error| panic!("{file}: {error}"));
            let heading_to_anchor = |line: &str| {
                let heading_text = line.trim_start_matches('#').trim().to_lowercase();
                let heading_text: String =
                    heading_text.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c)).collect();
                heading_text.replace(' ', "-")
            };
            let headings = manual_text.lines().filter(|line| line.starts_with('#'));
            assert!(
                heading.is_empty() || headings.map(heading_to_anchor).any(|candidate| candidate == heading),
                "{manual_link}"
            );
            link_count += 1;
        }
    }
    assert!(link_count > CASES.len());
}

#[test]
fn reports_missing_buckets_and_tiering_faults() {
    let mut facts = healthy_cluster();
    let region = facts.nodes[0].topology_entry.region.clone();
    facts.buckets.regions.push(RegionBucket { region, ..RegionBucket::default() });
    assert_eq!(super::tiering::check_tiering(&facts), []);
    facts.buckets.regions[0].tiered_streams = 2;
    condition_mut(&mut facts, 0).bucket_fault = "a key is missing".into();
    facts.nodes[0].report.as_mut().unwrap().response.metrics = [
        "meridian_tier_failing_streams{stream=\"a\",reason=\"upload\"} 1",
        "meridian_tier_failing_streams{stream=\"a\",reason=\"repair\"} 1",
        "meridian_tier_damaged_objects{stream=\"a\"} 3",
        "meridian_tier_upload_lag_seconds{stream=\"a\"} 3",
    ]
    .join("\n");
    let findings = super::tiering::check_tiering(&facts);
    let found: Vec<_> =
        findings.iter().map(|finding| (finding.verdict, finding.description.as_str())).collect();
    assert_eq!(
        found,
        [
            (Warning, "no bucket is in use, so the disks hold all events of 2 tiered streams"),
            (Problem, "the bucket is unusable: a key is missing"),
            (Problem, "objects are lost or damaged for 1 stream"),
            (Warning, "tiering fails for 1 stream")
        ]
    );
}
