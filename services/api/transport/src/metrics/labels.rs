//! The label sets of the metrics.

use prometheus_client::encoding::EncodeLabelSet;

/// A label set whose names are known statically.
pub(super) trait Labels {
    const NAMES: &'static [&'static str];
}

macro_rules! labels {
    ($($(#[$about:meta])* $name:ident { $($(#[$says:meta])* $label:ident: $type:ty,)* })*) => {$(
        $(#[$about])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
        pub struct $name {
            $($(#[$says])* pub $label: $type,)*
        }

        impl Labels for $name {
            const NAMES: &'static [&'static str] = &[$(stringify!($label)),*];
        }
    )*};
}

labels! {
    /// Identifies the running build.
    BuildLabel {
        /// The release version.
        version: &'static str,
    }

    /// Identifies a node.
    NodeLabel {
        /// The name of the node's region.
        region: String,
        /// The node's id.
        node: u32,
    }

    /// The reason for a rejection.
    ReasonLabel {
        /// The reason as it appears in `ErrorInfo`.
        reason: String,
    }

    /// The labels that identify one advertised address of a node.
    AddressLabel {
        /// The node's id.
        node: u32,
        /// The listener's name: `peer` or `client`.
        listener: &'static str,
    }

    /// A listener that uses TLS.
    ListenerLabel {
        /// The listener's name: `client`, `peer` or `admin`.
        listener: &'static str,
    }

    /// Identifies one of a listener's certificates.
    CertificateLabel {
        /// The listener's name: `client`, `peer` or `admin`.
        listener: &'static str,
        /// `own` for the listener's certificate, or `ca` for the CA certificate that expires last.
        certificate: &'static str,
    }

    /// The region whose data is at risk.
    RegionLabel {
        /// The region's name.
        region: String,
    }

    /// The region from which a replication link receives data.
    SourceLabel {
        /// The region's name.
        source: String,
    }

    /// Identifies a stream, or a set of streams that share one metric series.
    StreamLabel {
        /// The stream's name, prefixed with `TENANT/` outside the default tenant.
        stream: String,
    }

    /// Identifies a stream whose log compaction is paused, or whose tiering fails.
    StreamReasonLabel {
        /// The stream, formatted as in `StreamLabel`.
        stream: String,
        /// The cause of a compaction pause or of a failure.
        reason: &'static str,
    }

    /// Identifies a consumer group or work queue. Different regions may have separate groups with the same name.
    StreamGroupLabel {
        /// The stream that the group reads, formatted as in `StreamLabel`.
        stream: String,
        /// The group's name.
        group: String,
    }

    /// A kind of request to the bucket.
    OperationLabel {
        operation: &'static str,
    }

    /// A kind of request to the bucket, and why it failed.
    OperationReasonLabel {
        operation: &'static str,
        reason: &'static str,
    }

    /// Identifies a tenant.
    TenantLabel {
        /// The tenant's name.
        tenant: String,
    }

    /// One limit of a quota.
    QuotaLabel {
        /// The quota's subject: `tenant:NAME` or a principal.
        subject: String,
        /// The limit's name, such as `ingress_bytes_per_second`.
        quota: &'static str,
    }

    /// Identifies one of the checks that reconcile usage totals.
    CheckLabel {
        /// The name of the check: `gateways`, `regions`, `reports` or `invoices`.
        check: String,
    }

    /// Identifies an organisation's spending budget.
    BudgetLabel {
        /// The organisation that owns the budget.
        organisation: String,
        /// The budget's name.
        budget: String,
    }

    /// The label of an OpenMetrics exemplar, which links a sample to an event's trace.
    TraceLabel {
        /// The trace id in hexadecimal.
        trace_id: String,
    }

    /// A Raft group.
    GroupLabel {
        /// The Raft group's name: `catalog` or `placement`.
        group: &'static str,
    }
}
