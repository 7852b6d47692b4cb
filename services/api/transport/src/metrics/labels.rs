//! What tells the series of a metric apart.

use prometheus_client::encoding::EncodeLabelSet;

/// Labels with names that are known before there is a series.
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
    /// What runs.
    BuildLabel {
        /// Its version.
        version: &'static str,
    }

    /// Which node it is.
    NodeLabel {
        /// Its region's name.
        region: String,
        /// Its id.
        node: u32,
    }

    /// The reason of a refusal.
    ReasonLabel {
        /// As in ErrorInfo.
        reason: String,
    }

    /// An address that a node advertises.
    AddressLabel {
        /// The node's id.
        node: u32,
        /// Whom it is for: peer or client.
        listener: &'static str,
    }

    /// A listener that speaks TLS.
    ListenerLabel {
        /// client, peer or admin.
        listener: &'static str,
    }

    /// A certificate of a listener.
    CertificateLabel {
        /// client, peer or admin.
        listener: &'static str,
        /// own, or ca for that of the last CA to expire.
        certificate: &'static str,
    }

    /// The region that would be lost.
    RegionLabel {
        /// Its name.
        region: String,
    }

    /// The region that a link comes from.
    SourceLabel {
        /// Its name.
        source: String,
    }

    /// A stream, or many together.
    StreamLabel {
        /// Its name, after its tenant's and a slash unless that is the default one.
        stream: String,
    }

    /// A consumer group or a work queue, of which each region may have its own.
    StreamGroupLabel {
        /// The stream that it reads, as in StreamLabel.
        stream: String,
        /// Its name.
        group: String,
    }

    /// One limit of a quota.
    QuotaLabel {
        /// Whose: `tenant:NAME`, or a principal.
        subject: String,
        /// Which, as in `ingress_bytes_per_second`.
        quota: &'static str,
    }

    /// What reconciliation compares.
    CheckLabel {
        /// gateways, regions, reports or invoices.
        check: String,
    }

    /// A budget.
    BudgetLabel {
        /// Whose.
        organisation: String,
        /// Its name.
        budget: String,
    }

    /// The trace of an event that took so long. Exemplars have it.
    TraceLabel {
        /// Its id, in hex.
        trace_id: String,
    }

    /// A Raft group.
    GroupLabel {
        /// catalog or placement.
        group: &'static str,
    }
}
