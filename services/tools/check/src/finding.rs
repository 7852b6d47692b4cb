//! Types that describe the result of a check.

use serde::Serialize;

/// The checks that `meridian check` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Check {
    /// Whether this is a local development cluster.
    Development,
    /// Whether regions and nodes are reachable and in service.
    Nodes,
    /// Whether every shard has a leader and all its replicas.
    Shards,
    /// Whether mirroring between regions keeps up.
    Links,
    /// Whether stored data is damaged.
    Data,
    /// How many failures each region and the catalog tolerate.
    Quorum,
    /// Disk sync latency.
    DiskSync,
    /// Disk usage, and the estimated time until a disk is full.
    DiskSpace,
    /// Clock skew between nodes.
    Clocks,
    /// Whether a node is close to its open file limit.
    OpenFiles,
    /// Whether a node's configured limits fit in the machine's memory.
    Memory,
    /// Certificate expiry.
    Certificates,
    /// Whether non-loopback listeners use TLS and authentication.
    Access,
    /// Whether consumer groups or queues can process events in two regions at once.
    GroupScope,
    /// Whether all nodes run the same version.
    Versions,
    /// Whether settings are consistent and suit the latency between regions.
    Settings,
    /// Whether streams await the opt-in to log compaction, or have invalid compaction settings.
    Compaction,
    /// Whether defaults can lose or skip events unnoticed.
    DataLoss,
    /// Whether Kafka consumers can miss events because streams have one topic per region.
    KafkaTopics,
    /// Whether tiered streams have buckets, and uploads, erasure and key rotations keep up.
    Tiering,
    /// Whether each region survives the loss of an availability zone.
    Zones,
}

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The check passed.
    Ok,
    /// An operator should review the finding, but may accept it.
    Warning,
    /// The cluster is not fit for production.
    Problem,
}

/// The result of one check for the cluster, a region or a node.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    pub check: Check,
    pub verdict: Verdict,
    /// The region that the finding is about, or `None` if the finding applies to the whole cluster.
    pub region: Option<String>,
    /// `None` if the finding is not specific to a node.
    pub node: Option<u32>,
    /// One-sentence description of what the check found, without a full stop. Mentions the threshold if the check has
    /// one.
    #[serde(rename = "found")]
    pub description: String,
    /// The measured value and its warning threshold. The fields are `None` if the check is not numeric.
    #[serde(flatten)]
    pub measurement: Measurement,
    /// Recommended action. Empty if none is needed.
    pub advice: String,
    /// Link to the relevant section of the manual.
    #[serde(rename = "manual")]
    pub manual_link: Option<&'static str>,
}

/// A measured value and its limit, both in `unit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Measurement {
    pub value: Option<f64>,
    pub limit: Option<f64>,
    /// `seconds`, `bytes`, `bytes/second`, or the name of the counted item.
    pub unit: Option<&'static str>,
}

impl Finding {
    /// Returns a warning that lists the first of `names`, unless there are none.
    pub fn warning_about(check: Check, fault: &str, names: &[String]) -> Option<Self> {
        const MAX_LISTED_NAMES: usize = 10;
        let (first, others) = names.split_at(names.len().min(MAX_LISTED_NAMES));
        let rest = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        let message = format!("{fault}: {}{rest}", meridian_types::listed(first));
        (!names.is_empty()).then(|| Self::new(check, Verdict::Warning, message))
    }

    /// Creates a finding for the whole cluster.
    pub fn new(check: Check, verdict: Verdict, found: impl Into<String>) -> Self {
        Self {
            check,
            verdict,
            region: None,
            node: None,
            description: found.into(),
            measurement: Measurement::default(),
            advice: String::new(),
            manual_link: None,
        }
    }

    /// Scopes the finding to a region.
    #[must_use]
    pub fn in_region(self, region: &str) -> Self {
        Self { region: Some(region.to_owned()), ..self }
    }

    /// Scopes the finding to a node.
    #[must_use]
    pub fn at_node(self, region: &str, node: u32) -> Self {
        Self { node: Some(node), ..self.in_region(region) }
    }

    /// Attaches the measured value and its limit.
    #[must_use]
    pub fn with_measurement(self, value: f64, limit: f64, unit: &'static str) -> Self {
        Self { measurement: Measurement { value: Some(value), limit: Some(limit), unit: Some(unit) }, ..self }
    }

    /// Attaches advice and a manual link, unless the verdict is `Ok`.
    #[must_use]
    pub fn with_advice(self, advice: impl Into<String>, manual: &'static str) -> Self {
        if self.verdict == Verdict::Ok {
            return self;
        }
        Self { advice: advice.into(), manual_link: Some(manual), ..self }
    }
}

/// Returns the verdict for a measured value that should stay below both thresholds.
pub fn verdict_from_thresholds<T: PartialOrd>(
    value: T,
    warning_threshold: T,
    problem_threshold: T,
) -> Verdict {
    if value >= problem_threshold {
        Verdict::Problem
    } else if value >= warning_threshold {
        Verdict::Warning
    } else {
        Verdict::Ok
    }
}
