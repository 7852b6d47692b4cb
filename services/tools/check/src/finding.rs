//! What a check found, and where.

use serde::Serialize;

/// What is looked at.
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
    /// Whether all nodes run the same version.
    Versions,
    /// Whether settings are consistent and suit the latency between regions.
    Settings,
}

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// As it should be.
    Ok,
    /// Somebody should know of it, and may accept it.
    Warning,
    /// Production cannot rely on this.
    Problem,
}

/// See the module.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    pub check: Check,
    pub verdict: Verdict,
    /// Null: it is of the whole cluster.
    pub region: Option<String>,
    /// Null: it is of the whole region.
    pub node: Option<u32>,
    /// In a sentence without a stop, with the limit where there is one.
    pub found: String,
    /// The figure that was judged, and from where on it is no longer fine. Null: it is none.
    #[serde(flatten)]
    pub figure: Figure,
    /// What to do. Empty: nothing.
    pub advice: String,
    /// Where the manual tells more.
    pub manual: Option<&'static str>,
}

/// A number and its limit, both in `unit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Figure {
    pub value: Option<f64>,
    pub limit: Option<f64>,
    /// seconds, bytes, bytes/second, or what is counted.
    pub unit: Option<&'static str>,
}

impl Finding {
    /// Something of the whole cluster.
    pub fn new(check: Check, verdict: Verdict, found: impl Into<String>) -> Self {
        Self {
            check,
            verdict,
            region: None,
            node: None,
            found: found.into(),
            figure: Figure::default(),
            advice: String::new(),
            manual: None,
        }
    }

    /// In a region.
    #[must_use]
    pub fn in_region(self, region: &str) -> Self {
        Self { region: Some(region.to_owned()), ..self }
    }

    /// At a node of a region.
    #[must_use]
    pub fn at(self, region: &str, node: u32) -> Self {
        Self { node: Some(node), ..self.in_region(region) }
    }

    /// With what was measured.
    #[must_use]
    pub fn measured(self, value: f64, limit: f64, unit: &'static str) -> Self {
        Self { figure: Figure { value: Some(value), limit: Some(limit), unit: Some(unit) }, ..self }
    }

    /// What to do about it, if it is not as it should be, and where that is told in full.
    #[must_use]
    pub fn advise(self, advice: impl Into<String>, manual: &'static str) -> Self {
        if self.verdict == Verdict::Ok {
            return self;
        }
        Self { advice: advice.into(), manual: Some(manual), ..self }
    }
}

/// How bad a number is that should stay below both.
pub fn above<T: PartialOrd>(value: T, warning: T, problem: T) -> Verdict {
    if value >= problem {
        Verdict::Problem
    } else if value >= warning {
        Verdict::Warning
    } else {
        Verdict::Ok
    }
}
