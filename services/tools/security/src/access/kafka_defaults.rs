//! The options of `meridian tenant update` that set a tenant's defaults for Kafka clients.

use clap::{Args, ValueEnum};
use meridian_sdk::Admin;
use meridian_sdk::v1::KafkaDefaults;
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::{announce, regions};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DefaultTopicKind {
    Regional,
    Home,
    #[value(alias = "global")]
    Ordered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DefaultConsumerGroupScope {
    Regional,
    Global,
}

/// The Kafka options of `tenant update`.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct KafkaDefaultsArgs {
    /// The kind of topic that Kafka clients create from now on. Every region writes a `regional` topic. A `home` topic
    /// is a home stream, whose first home is the region in which it is created. An `ordered` topic is an ordered stream,
    /// unless it is compacted or its name ends in `-repartition`; such a topic is a home stream.
    #[arg(long, value_name = "KIND", group = "change")]
    kafka_topics: Option<DefaultTopicKind>,
    /// Create those home streams with automatic failover. Pass `=false` to turn this off; `--kafka-topics regional`
    /// also does.
    #[arg(long, value_name = "BOOL", group = "change")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    kafka_automatic_failover: Option<bool>,
    /// The scope of the consumer groups that Kafka clients create from now on. A `global` group continues from its
    /// committed offsets in another region.
    #[arg(long, value_name = "SCOPE", group = "change")]
    kafka_groups: Option<DefaultConsumerGroupScope>,
}

impl KafkaDefaultsArgs {
    fn apply_to(&self, current: KafkaDefaults) -> KafkaDefaults {
        let home_topics =
            self.kafka_topics.map_or(current.home_topics, |kind| kind != DefaultTopicKind::Regional);
        KafkaDefaults {
            home_topics,
            ordered_topics: self
                .kafka_topics
                .map_or(current.ordered_topics, |kind| kind == DefaultTopicKind::Ordered),
            automatic_failover: self
                .kafka_automatic_failover
                .unwrap_or(home_topics && current.automatic_failover),
            global_groups: self
                .kafka_groups
                .map_or(current.global_groups, |scope| scope == DefaultConsumerGroupScope::Global),
        }
    }

    /// Updates the tenant's Kafka defaults from the given command-line options. Does nothing if none was given.
    pub async fn update(&self, admin: &Admin, name: &str) -> Result<(), CommandFailure> {
        if *self == Self::default() {
            return Ok(());
        }
        let tenant = admin.list_tenants().await?.into_iter().find(|tenant| tenant.name == name);
        let defaults = self.apply_to(tenant.and_then(|tenant| tenant.kafka_defaults).unwrap_or_default());
        admin.set_kafka_defaults(name, defaults).await?;
        announce!(
            "Kafka clients of tenant {name} now create {}; existing ones do not change",
            describe_kafka_defaults(defaults)
        );
        if self.kafka_topics == Some(DefaultTopicKind::Home) {
            regions::warn_if_no_witness(admin).await;
        }
        Ok(())
    }
}

/// Formats defaults such as `home topics and global groups`.
pub fn describe_kafka_defaults(defaults: KafkaDefaults) -> String {
    let topics = match (defaults.ordered_topics, defaults.home_topics, defaults.automatic_failover) {
        (true, _, true) => {
            "ordered topics (home streams with automatic failover if compacted or *-repartition)"
        }
        (true, _, false) => "ordered topics (home streams if compacted or *-repartition)",
        (false, true, true) => "home topics (automatic failover)",
        (false, true, false) => "home topics",
        (false, false, _) => "regional topics",
    };
    format!("{topics} and {} groups", if defaults.global_groups { "global" } else { "regional" })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn omitted_options_keep_their_values() {
        let current = KafkaDefaults {
            home_topics: true,
            automatic_failover: true,
            global_groups: true,
            ordered_topics: false,
        };
        for (options, expected) in [
            ("--kafka-topics home", "home topics (automatic failover) and global groups"),
            ("--kafka-groups regional", "home topics (automatic failover) and regional groups"),
            ("--kafka-automatic-failover=false", "home topics and global groups"),
            (
                "--kafka-topics ordered",
                "ordered topics (home streams with automatic failover if compacted or *-repartition) and global groups",
            ),
            ("--kafka-topics regional", "regional topics and global groups"),
        ] {
            let command = KafkaDefaultsArgs::augment_args(clap::Command::new("update").no_binary_name(true));
            let matches = command.try_get_matches_from(options.split(' ')).unwrap();
            let args = KafkaDefaultsArgs::from_arg_matches(&matches).unwrap();
            assert_eq!(describe_kafka_defaults(args.apply_to(current)), expected);
        }
    }
}
