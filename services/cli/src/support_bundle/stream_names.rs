//! Replaces stream names with IDs for `--hide-names`. An ID is never reused and means nothing outside its cluster.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_check::ClusterDiagnostics;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::{Link, Stream};
use meridian_sdk::{Reason, SdkError};
use meridian_terminal::exit::CommandFailure;
use meridian_types::TenantName;

/// The text that precedes a stream's name in a metric's labels.
const STREAM_METRIC_LABEL_PREFIX: &str = "stream=\"";
/// The text that precedes a stream's name in a log line's fields.
const STREAM_LOG_FIELD_PREFIX: &str = " stream=";
const UNKNOWN_STREAM_NAME: &str = "stream-unknown";
/// The `stream` label value of the metric series that aggregates all streams without a series of their own.
const OTHER_STREAMS_METRIC_LABEL: &str = "(others)";

/// Maps stream names, with and without the tenant prefix, to stream IDs.
#[derive(Default)]
pub struct StreamNameRedactor(HashMap<String, u64>);

impl StreamNameRedactor {
    /// Fetches the names of all streams, including deleted ones that the caller can list.
    ///
    /// # Errors
    /// Fails if the caller cannot list all streams.
    pub async fn fetch(target: &ConnectionFlags, timeout: Duration) -> Result<Self, CommandFailure> {
        let tenants = target.any_region_client(timeout)?.admin().list_tenants().await?;
        let names = tenants.into_iter().filter_map(|tenant| TenantName::new(&tenant.name).ok());
        let streams = try_join_all(names.map(|tenant| async {
            let admin = target.with_tenant(tenant).any_region_client(timeout)?.admin();
            let mut streams = admin.list_streams().await?;
            let deletions = match admin.list_deletions().await {
                // Skip deleted streams if listing them is denied, as it is for read-only callers and in the system
                // tenant.
                Err(SdkError::Refused(error)) if error.reason == Reason::PermissionDenied => Vec::new(),
                deletions => deletions?,
            };
            streams.extend(deletions.into_iter().filter_map(|deletion| deletion.stream));
            Ok::<_, CommandFailure>(streams)
        }));
        Ok(Self::from_streams(streams.await?.iter().flatten()))
    }

    fn from_streams<'a>(streams: impl IntoIterator<Item = &'a Stream>) -> Self {
        let name_id_pairs = streams.into_iter().filter_map(|stream| {
            let name = stream.name.as_ref()?;
            Some([(format!("{}/{}", name.tenant, name.stream), stream.id), (name.stream.clone(), stream.id)])
        });
        Self(name_id_pairs.flatten().collect())
    }

    /// Replaces stream names with IDs in link faults, metrics and logs.
    pub fn redact(&self, facts: &mut ClusterDiagnostics) {
        let links = facts.overview.links.iter_mut().filter_map(|link| link.link.as_mut());
        links.for_each(|link| self.redact_link(link));
        for report in facts.nodes.iter_mut().filter_map(|node| node.report.as_mut().ok()) {
            report.response.metrics = self.redact_metrics(&report.response.metrics);
            report.response.log.iter_mut().for_each(|line| line.message = self.redact_text(&line.message));
        }
    }

    fn redact_link(&self, link: &mut Link) {
        link.faults.iter_mut().for_each(|fault| fault.message = self.redact_text(&fault.message));
        for transaction in &mut link.transactions {
            transaction.message = self.redact_text(&transaction.message);
            if let Some(name) = &mut transaction.stream {
                name.stream = format!("stream-{}", transaction.lane.map_or(0, |lane| lane.stream_id));
            }
        }
    }

    /// Replaces the value of every `stream` label, including unknown names.
    fn redact_metrics(&self, text: &str) -> String {
        let mut parts = text.split(STREAM_METRIC_LABEL_PREFIX);
        let mut redacted = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, remaining_text) = part.split_once('"').unwrap_or((part, ""));
            let replacement = match self.0.get(name) {
                _ if name == OTHER_STREAMS_METRIC_LABEL => OTHER_STREAMS_METRIC_LABEL.to_owned(),
                Some(id) => format!("stream-{id}"),
                None => UNKNOWN_STREAM_NAME.to_owned(),
            };
            redacted += &format!("{STREAM_METRIC_LABEL_PREFIX}{replacement}\"{remaining_text}");
        }
        redacted
    }

    /// Replaces every whole word that is a stream's name, and every unknown name in a log line's `stream` field.
    fn redact_text(&self, text: &str) -> String {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
        let mut redacted = String::with_capacity(text.len());
        let mut remaining_text = text;
        while !remaining_text.is_empty() {
            let (word, tail) = remaining_text
                .split_at(remaining_text.find(|c| !is_name_char(c)).unwrap_or(remaining_text.len()));
            // The name may be followed by a full stop.
            let name = word.trim_end_matches('.');
            match self.0.get(word).map(|id| (id, word)).or_else(|| Some((self.0.get(name)?, name))) {
                Some((id, name)) => redacted += &format!("stream-{id}{}", &word[name.len()..]),
                // A stream that was deleted long ago is no longer listed. The field can also hold a stream's ID.
                None if redacted.ends_with(STREAM_LOG_FIELD_PREFIX)
                    && !word.bytes().all(|byte| byte.is_ascii_digit()) =>
                {
                    redacted += UNKNOWN_STREAM_NAME;
                }
                None => redacted += word,
            }
            let next_word_start = tail.find(is_name_char).unwrap_or(tail.len());
            redacted += &tail[..next_word_start];
            remaining_text = &tail[next_word_start..];
        }
        redacted
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{Lane, StalledTransaction, StreamRef};

    use super::*;

    fn redactor() -> StreamNameRedactor {
        let new_stream = |id, tenant: &str, stream: &str| Stream {
            id,
            name: Some(StreamRef { tenant: tenant.into(), stream: stream.into() }),
            ..Stream::default()
        };
        StreamNameRedactor::from_streams(&[
            new_stream(17, "default", "orders"),
            new_stream(18, "shop", "orders.eu"),
        ])
    }

    #[test]
    fn redacts_stalled_transactions() {
        let link_for_stream = |name: &str| Link {
            transactions: vec![StalledTransaction {
                lane: Some(Lane { stream_id: 17, ..Lane::default() }),
                stream: Some(StreamRef { tenant: "default".into(), stream: name.into() }),
                message: format!("the transaction at offset 3 of stream {name}, partition 0"),
                ..StalledTransaction::default()
            }],
            ..Link::default()
        };
        let mut redacted = link_for_stream("orders");
        redactor().redact_link(&mut redacted);
        assert_eq!(redacted, link_for_stream("stream-17"));
    }

    #[test]
    fn redacts_stream_labels_in_metrics() {
        let metrics_text = "a_total{stream=\"orders\"} 1\na_total{stream=\"shop/orders.eu\"} 2\n\
                    a_total{stream=\"gone\"} 3\na_total{stream=\"(others)\"} 4\nb{region=\"orders\"} 5\n";
        assert_eq!(
            redactor().redact_metrics(metrics_text),
            "a_total{stream=\"stream-17\"} 1\na_total{stream=\"stream-18\"} 2\n\
             a_total{stream=\"stream-unknown\"} 3\na_total{stream=\"(others)\"} 4\nb{region=\"orders\"} 5\n"
        );
    }

    #[test]
    fn redacts_unlisted_streams_in_log_fields() {
        assert_eq!(
            redactor().redact_text("a stream stalled stream=gone home=eu stream=orders stream=19"),
            "a stream stalled stream=stream-unknown home=eu stream=stream-17 stream=19"
        );
    }

    #[test]
    fn redacts_whole_names_in_logs() {
        let redacted = redactor()
            .redact_text("é orders: default/orders, \"orders.eu\". Not reorders or orders-2, but orders.");
        assert_eq!(
            redacted,
            "é stream-17: stream-17, \"stream-18\". Not reorders or orders-2, but stream-17."
        );
        assert_eq!(redactor().redact_text(""), "");
        assert_eq!(redactor().redact_text(" orders "), " stream-17 ");
    }
}
