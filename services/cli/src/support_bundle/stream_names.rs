//! Replaces stream names with IDs for `--hide-names`. An ID is never reused and means nothing outside its cluster.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_check::Facts;
use meridian_connect::target::Target;
use meridian_sdk::v1::{Link, Stream};
use meridian_sdk::{Reason, SdkError};
use meridian_terminal::exit::Failure;
use meridian_types::TenantName;

/// The text that precedes a stream's name in a metric's labels.
const LABEL: &str = "stream=\"";
/// The label value shared by all streams that have no metrics of their own.
const OTHERS: &str = "(others)";

/// Maps stream names, with and without the tenant prefix, to stream IDs.
#[derive(Default)]
pub struct StreamNames(HashMap<String, u64>);

impl StreamNames {
    /// Fetches the names of all streams, including deleted ones that the caller can list.
    ///
    /// # Errors
    /// Fails if the caller cannot list all streams.
    pub async fn learn(target: &Target, timeout: Duration) -> Result<Self, Failure> {
        let tenants = target.any(timeout)?.admin().list_tenants().await?;
        let names = tenants.into_iter().filter_map(|tenant| TenantName::new(&tenant.name).ok());
        let streams = try_join_all(names.map(|tenant| async {
            let admin = target.in_tenant(tenant).any(timeout)?.admin();
            let mut streams = admin.list_streams().await?;
            let deletions = match admin.list_deletions().await {
                // Read-only callers cannot list deletions, and nobody can for the system tenant.
                Err(SdkError::Refused(refused)) if refused.reason == Reason::PermissionDenied => Vec::new(),
                deletions => deletions?,
            };
            streams.extend(deletions.into_iter().filter_map(|deletion| deletion.stream));
            Ok::<_, Failure>(streams)
        }));
        Ok(Self::of(streams.await?.iter().flatten()))
    }

    fn of<'a>(streams: impl IntoIterator<Item = &'a Stream>) -> Self {
        let names = streams.into_iter().filter_map(|stream| {
            let name = stream.name.as_ref()?;
            Some([(format!("{}/{}", name.tenant, name.stream), stream.id), (name.stream.clone(), stream.id)])
        });
        Self(names.flatten().collect())
    }

    /// Replaces the names in link faults, metrics and logs.
    pub fn hide(&self, facts: &mut Facts) {
        let links = facts.world.links.iter_mut().filter_map(|link| link.link.as_mut());
        links.for_each(|link| self.redact_link(link));
        for told in facts.nodes.iter_mut().filter_map(|node| node.told.as_mut().ok()) {
            told.answer.metrics = self.in_metrics(&told.answer.metrics);
            told.answer.log.iter_mut().for_each(|line| line.message = self.in_text(&line.message));
        }
    }

    fn redact_link(&self, link: &mut Link) {
        link.faults.iter_mut().for_each(|fault| fault.message = self.in_text(&fault.message));
        for transaction in &mut link.transactions {
            transaction.message = self.in_text(&transaction.message);
            if let Some(name) = &mut transaction.stream {
                name.stream = format!("stream-{}", transaction.lane.map_or(0, |lane| lane.stream_id));
            }
        }
    }

    /// Replaces the value of every `stream` label, including unknown names.
    fn in_metrics(&self, text: &str) -> String {
        let mut parts = text.split(LABEL);
        let mut hidden = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, rest) = part.split_once('"').unwrap_or((part, ""));
            let shown = match self.0.get(name) {
                _ if name == OTHERS => OTHERS.to_owned(),
                Some(id) => format!("stream-{id}"),
                None => "stream-unknown".to_owned(),
            };
            hidden += &format!("{LABEL}{shown}\"{rest}");
        }
        hidden
    }

    /// Replaces every whole word that is a stream's name.
    fn in_text(&self, text: &str) -> String {
        let is_of_name = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
        let mut hidden = String::with_capacity(text.len());
        let mut rest = text;
        while !rest.is_empty() {
            let (word, behind) = rest.split_at(rest.find(|c| !is_of_name(c)).unwrap_or(rest.len()));
            // The name may be followed by a full stop.
            let name = word.trim_end_matches('.');
            match self.0.get(word).map(|id| (id, word)).or_else(|| Some((self.0.get(name)?, name))) {
                Some((id, name)) => hidden += &format!("stream-{id}{}", &word[name.len()..]),
                None => hidden += word,
            }
            let after = behind.find(is_of_name).unwrap_or(behind.len());
            hidden += &behind[..after];
            rest = &behind[after..];
        }
        hidden
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{Lane, StalledTransaction, StreamRef};

    use super::*;

    fn names() -> StreamNames {
        let stream = |id, tenant: &str, stream: &str| Stream {
            id,
            name: Some(StreamRef { tenant: tenant.into(), stream: stream.into() }),
            ..Stream::default()
        };
        StreamNames::of(&[stream(17, "default", "orders"), stream(18, "shop", "orders.eu")])
    }

    #[test]
    fn redacts_stalled_transactions() {
        let link = |name: &str| Link {
            transactions: vec![StalledTransaction {
                lane: Some(Lane { stream_id: 17, ..Lane::default() }),
                stream: Some(StreamRef { tenant: "default".into(), stream: name.into() }),
                message: format!("the transaction at offset 3 of stream {name}, partition 0"),
                ..StalledTransaction::default()
            }],
            ..Link::default()
        };
        let mut redacted = link("orders");
        names().redact_link(&mut redacted);
        assert_eq!(redacted, link("stream-17"));
    }

    #[test]
    fn metrics_tell_no_name() {
        let text = "a_total{stream=\"orders\"} 1\na_total{stream=\"shop/orders.eu\"} 2\n\
                    a_total{stream=\"gone\"} 3\na_total{stream=\"(others)\"} 4\nb{region=\"orders\"} 5\n";
        assert_eq!(
            names().in_metrics(text),
            "a_total{stream=\"stream-17\"} 1\na_total{stream=\"stream-18\"} 2\n\
             a_total{stream=\"stream-unknown\"} 3\na_total{stream=\"(others)\"} 4\nb{region=\"orders\"} 5\n"
        );
    }

    #[test]
    fn words_that_are_names_are_found_in_logs() {
        let hidden =
            names().in_text("é orders: default/orders, \"orders.eu\". Not reorders or orders-2, but orders.");
        assert_eq!(hidden, "é stream-17: stream-17, \"stream-18\". Not reorders or orders-2, but stream-17.");
        assert_eq!(names().in_text(""), "");
        assert_eq!(names().in_text(" orders "), " stream-17 ");
    }
}
