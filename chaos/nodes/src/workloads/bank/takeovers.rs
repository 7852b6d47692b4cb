//! Reads the takeovers of the processor's group from the nodes' logs. Only a reported takeover may repeat input.

use tokio::time::sleep;

use super::Bank;
use crate::cluster::INEXACT_TAKEOVER_WARNING;
use crate::kafka::RETRY_BACKOFF;

const HANDOVER_MESSAGE: &str = "was handed over to this region";

/// The processor's group became active in `region`.
#[derive(Debug, PartialEq, Eq)]
pub struct Takeover {
    pub region: &'static str,
    /// Whether the region had all earlier offset commits.
    pub is_exact: bool,
    /// The index of the request at which the group resumed.
    pub first_request: usize,
}

impl Takeover {
    fn parse(region: &'static str, input_id: u64, line: &str) -> Option<Self> {
        let is_exact = line.contains(HANDOVER_MESSAGE);
        if !is_exact && !line.contains(INEXACT_TAKEOVER_WARNING) {
            return None;
        }
        let field =
            |prefix: &str| line.split(' ').find_map(|word| word.strip_prefix(prefix)?.parse::<u64>().ok());
        // The requests are the first events of a single lane, so the sum of the offsets is an index.
        let first_request = usize::try_from(field("offset_sum=")?).ok()?;
        (field("stream_id=")? == input_id).then_some(Self { region, is_exact, first_request })
    }
}

impl Bank<'_> {
    /// Lists the creation of the processor's group, and its takeovers so far.
    pub(super) async fn reported_takeovers(&self) -> Vec<Takeover> {
        let context = self.context;
        // Another tenant can have a stream and a group of the same names.
        let input_id = loop {
            let client = context.client(context.random_region());
            if let Ok(stream) = Box::pin(client.admin().get_stream(&self.input.topic)).await {
                break stream.id;
            }
            sleep(RETRY_BACKOFF).await;
        };
        let mut takeovers = vec![Takeover { region: context.regions()[0], is_exact: true, first_request: 0 }];
        for node in &context.cluster.nodes {
            let log = std::fs::read_to_string(node.log_path()).unwrap_or_default();
            takeovers.extend(log.lines().filter_map(|line| Takeover::parse(node.region, input_id, line)));
        }
        context.log(format!("the processor's takeovers: {takeovers:?}"));
        takeovers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_takeover_counts_only_with_its_stream_and_position() {
        let takeover = |is_exact| Some(Takeover { region: "eu", is_exact, first_request: 12 });
        for (message, fields, expected) in [
            (INEXACT_TAKEOVER_WARNING, "stream_id=3 offset_sum=12 last_commit_ms=5", takeover(false)),
            (HANDOVER_MESSAGE, "stream_id=3 offset_sum=12", takeover(true)),
            (INEXACT_TAKEOVER_WARNING, "stream_id=31 offset_sum=12", None),
            (INEXACT_TAKEOVER_WARNING, "stream_id=3", None),
            ("another message", "stream_id=3 offset_sum=12", None),
        ] {
            let line = format!("{message} group=processor {fields}");
            assert_eq!(Takeover::parse("eu", 3, &line), expected, "{line}");
        }
    }
}
