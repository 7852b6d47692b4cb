//! Builds the configuration of Kafka's processes and clients.

use std::net::SocketAddr;
use std::path::Path;

use rdkafka::ClientConfig;
use serde_json::{Map, Value};

use super::{BatchingMode, KafkaFlushPolicy, KafkaTuning};
use crate::plan::PARTITIONS_PER_STREAM;

const BROKER_PROPERTIES_TEMPLATE: &str = include_str!("../../peers/kafka/broker.properties");
const REPLICATED_BROKER_PROPERTIES_TEMPLATE: &str = include_str!("../../peers/kafka/replicated.properties");
const STRETCHED_BROKER_PROPERTIES_TEMPLATE: &str = include_str!("../../peers/kafka/stretched.properties");
const TLS_BROKER_PROPERTIES_TEMPLATE: &str = include_str!("../../peers/kafka/tls.properties");
const CONNECT_PROPERTIES_TEMPLATE: &str = include_str!("../../peers/kafka/connect.properties");
const MIRROR_MAKER_PROPERTIES_TEMPLATE: &str = include_str!("../../peers/kafka/mm2-common.properties");
const MIRROR_MAKER_LATENCY_OVERRIDES: &str = include_str!("../../peers/kafka/mm2-latency.properties");
const MIRROR_MAKER_THROUGHPUT_OVERRIDES: &str = include_str!("../../peers/kafka/mm2-throughput.properties");

/// Segment size of a topic with retention, equal to the size of Meridian's volume files. Kafka deletes whole segments,
/// and its default of 1 GiB exceeds a partition's limit.
const SEGMENT_BYTES_WITH_RETENTION: u64 = 64 << 20;

/// The options that `kafka-run-class.sh` passes to every JVM.
const JVM_OPTIONS: [&str; 6] = [
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-Djava.awt.headless=true",
];

/// The heap of a broker, as `kafka-server-start.sh` sets it.
pub const BROKER_HEAP_ARGS: [&str; 2] = ["-Xmx1g", "-Xms1g"];
/// The heap of MirrorMaker 2, as `connect-mirror-maker.sh` sets it.
pub const MIRROR_MAKER_HEAP_ARGS: [&str; 2] = ["-Xms256m", "-Xmx2g"];
/// The JVM heap size option for a share group's workers.
pub const WORKER_JVM_HEAP_ARGS: [&str; 1] = ["-Xmx512m"];
/// JVM options for Kafka's performance tools: the heap size that their own scripts set, and a fixed locale so that
/// their output can be parsed.
pub const PERF_TOOL_JVM_OPTIONS: [&str; 3] = ["-Xmx512m", "-Duser.language=en", "-Duser.country=US"];
/// The JVM heap size argument for short-lived Kafka tools.
pub const TOOL_JVM_HEAP_ARGS: [&str; 1] = ["-Xmx256m"];

/// File name and content of the logging config, which is written to the JVMs' directory.
pub const LOG4J_CONFIG_FILE: (&str, &str) =
    ("log4j2.properties", include_str!("../../peers/kafka/log4j2.properties"));

/// Returns the JVM arguments up to and including the main class. `dir` must contain the [`LOG4J_CONFIG_FILE`] file.
pub fn jvm_args(heap: &[&str], dir: &Path, jars: &Path, main_class: &str) -> Vec<String> {
    let mut arguments: Vec<String> =
        heap.iter().chain(&JVM_OPTIONS).map(|argument| (*argument).to_owned()).collect();
    arguments.push(format!("-Dlog4j2.configurationFile={}", dir.join(LOG4J_CONFIG_FILE.0).display()));
    arguments.extend(["-cp".to_owned(), format!("{}/*", jars.display()), main_class.to_owned()]);
    arguments
}

/// Returns the content of a broker's properties file.
pub fn broker_properties(
    flush: KafkaFlushPolicy,
    broker: SocketAddr,
    controller: SocketAddr,
    data: &Path,
) -> String {
    let flush_property = match flush {
        KafkaFlushPolicy::Default => "",
        KafkaFlushPolicy::EachMessage => "log.flush.interval.messages=1",
    };
    fill_template(
        BROKER_PROPERTIES_TEMPLATE,
        &[
            ("BROKER", &broker.to_string()),
            ("CONTROLLER", &controller.to_string()),
            ("DATA", &data.display().to_string()),
            ("FLUSH", flush_property),
        ],
    )
}

/// Returns the properties to append for node `node_id` of a cluster. `controllers` are in the order of their node IDs,
/// which start at 1.
pub fn replicated_broker_properties(node_id: usize, controllers: &[SocketAddr]) -> String {
    let voters: Vec<String> = (1..).zip(controllers).map(|(id, address)| format!("{id}@{address}")).collect();
    fill_template(
        REPLICATED_BROKER_PROPERTIES_TEMPLATE,
        &[("NODE_ID", &*node_id.to_string()), ("VOTERS", &*voters.join(","))],
    )
}

/// Returns the properties to append for TLS between the nodes of a cluster.
///
/// # Errors
/// Fails if `certificate_dir` lacks `client.key`, `client.crt` or `ca.crt`.
pub fn tls_broker_properties(
    broker: SocketAddr,
    replication: SocketAddr,
    controller: SocketAddr,
    certificate_dir: &Path,
) -> std::io::Result<String> {
    // A property's value must be on one line.
    let read_pem =
        |name: &str| std::fs::read_to_string(certificate_dir.join(name)).map(|pem| pem.replace('\n', "\\n"));
    let (key, certificate, ca) = (read_pem("client.key")?, read_pem("client.crt")?, read_pem("ca.crt")?);
    Ok(fill_template(
        TLS_BROKER_PROPERTIES_TEMPLATE,
        &[
            ("BROKER", &*broker.to_string()),
            ("REPLICATION", &*replication.to_string()),
            ("CONTROLLER", &*controller.to_string()),
            ("KEY", &*key),
            ("CERTIFICATE", &*certificate),
            ("CA", &*ca),
        ],
    ))
}

/// A listener that the nodes of other regions reach through a proxy.
#[derive(Clone, Copy)]
pub struct ProxiedListener {
    pub address: SocketAddr,
    pub proxy: SocketAddr,
}

/// Returns the content of the properties file of a stretched cluster's node. `index` is its position in `controllers`.
pub fn stretched_broker_properties(
    index: usize,
    broker: SocketAddr,
    replication: ProxiedListener,
    controllers: &[ProxiedListener],
    data: &Path,
) -> String {
    let controller = controllers[index];
    let mut voters: Vec<SocketAddr> = controllers.iter().map(|listener| listener.proxy).collect();
    // A broker reaches the controller of its own region without a delay.
    voters[index] = controller.address;
    [
        broker_properties(KafkaFlushPolicy::Default, broker, controller.address, data),
        replicated_broker_properties(index + 1, &voters),
        fill_template(
            STRETCHED_BROKER_PROPERTIES_TEMPLATE,
            &[
                ("BROKER", &*broker.to_string()),
                ("REPLICATION", &*replication.address.to_string()),
                ("REPLICATION_PROXY", &*replication.proxy.to_string()),
                ("CONTROLLER", &*controller.address.to_string()),
                ("CONTROLLER_PROXY", &*controller.proxy.to_string()),
            ],
        ),
    ]
    .concat()
}

/// Returns the configs of a new topic. `retention_bytes` is the limit for all partitions together.
pub fn topic_configs(flush: KafkaFlushPolicy, retention_bytes: Option<u64>) -> Vec<(&'static str, String)> {
    let mut configs = Vec::new();
    if flush == KafkaFlushPolicy::EachMessage {
        configs.push(("flush.messages", "1".to_owned()));
    }
    if let Some(bytes) = retention_bytes {
        configs.push(("retention.bytes", (bytes / u64::from(PARTITIONS_PER_STREAM)).to_string()));
        configs.push(("segment.bytes", SEGMENT_BYTES_WITH_RETENTION.to_string()));
    }
    configs
}

/// Returns the content of the Connect worker's properties file.
pub fn connect_properties(target: SocketAddr, rest_address: SocketAddr) -> String {
    fill_template(
        CONNECT_PROPERTIES_TEMPLATE,
        &[("TARGET", &target.to_string()), ("REST", &rest_address.to_string())],
    )
}

/// Returns the config of the connector that mirrors `topic`.
pub fn connector_config(tuning: KafkaTuning, source: SocketAddr, target: SocketAddr, topic: &str) -> Value {
    let tuning_overrides = match tuning {
        KafkaTuning::Latency => MIRROR_MAKER_LATENCY_OVERRIDES,
        KafkaTuning::Throughput | KafkaTuning::Compression => MIRROR_MAKER_THROUGHPUT_OVERRIDES,
    };
    let substitutions =
        [("SOURCE", &*source.to_string()), ("TARGET", &*target.to_string()), ("TOPIC", topic)];
    let compression = format!("producer.override.compression.type={}", compression_type(tuning));
    parse_properties(
        &[
            fill_template(MIRROR_MAKER_PROPERTIES_TEMPLATE, &substitutions),
            tuning_overrides.to_owned(),
            compression,
        ]
        .join("\n"),
    )
}

fn compression_type(tuning: KafkaTuning) -> &'static str {
    if tuning == KafkaTuning::Compression { "lz4" } else { "none" }
}

/// Returns the producer config.
pub fn producer_config(tuning: KafkaTuning, mode: BatchingMode, broker: SocketAddr) -> ClientConfig {
    let (linger_ms, max_batch_events, max_queued_events) = match (mode, tuning) {
        // Use a queue of 1,000 events, which is 200 times the number of requests in flight. A longer queue would only
        // add queueing delay.
        (BatchingMode::OneEventPerRequest, _) => ("0", "1", "1000"),
        // Events that arrive while a request is in flight form the next request.
        (BatchingMode::Batched | BatchingMode::MaxBatchBytes(_), KafkaTuning::Latency) => {
            ("0", "10000", "100000")
        }
        // These are librdkafka's defaults. The Java client has used the same linger since Kafka 4.0.
        (BatchingMode::Batched | BatchingMode::MaxBatchBytes(_), _) => ("5", "10000", "100000"),
    };
    let batch_bytes = match mode {
        BatchingMode::MaxBatchBytes(bytes) => bytes,
        BatchingMode::OneEventPerRequest | BatchingMode::Batched => 1_000_000,
    };
    let mut config = client_config(broker);
    config
        .set("acks", "all")
        .set("enable.idempotence", "true")
        .set("compression.type", compression_type(tuning))
        .set("linger.ms", linger_ms)
        .set("batch.num.messages", max_batch_events)
        .set("batch.size", batch_bytes.to_string())
        // Map keys to partitions as the Java client does.
        .set("partitioner", "murmur2_random")
        // Matches the Java client's buffer size.
        .set("queue.buffering.max.kbytes", "32768")
        .set("queue.buffering.max.messages", max_queued_events)
        // Disable the timeout, so that a delayed event counts as latency instead of an error.
        .set("message.timeout.ms", "0");
    config
}

/// Returns the consumer config.
pub fn consumer_config(tuning: KafkaTuning, broker: SocketAddr) -> ClientConfig {
    let mut config = client_config(broker);
    config
        // The client requires a group ID but never uses it: partitions are assigned manually and nothing is committed.
        .set("group.id", "benches")
        .set("enable.auto.commit", "false")
        .set("enable.auto.offset.store", "false")
        .set("auto.offset.reset", "earliest")
        .set("fetch.min.bytes", "1")
        // By default the client backs off for a whole second when its queue is full.
        .set("fetch.queue.backoff.ms", "1")
        .set("queued.max.messages.kbytes", "131072");
    if tuning != KafkaTuning::Latency {
        config.set("max.partition.fetch.bytes", "8388608");
    }
    config
}

/// Returns the config shared by all clients.
pub fn client_config(broker: SocketAddr) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", broker.to_string()).set("socket.nagle.disable", "true");
    config
}

fn fill_template(template: &str, substitutions: &[(&str, &str)]) -> String {
    let substitute_placeholder =
        |text: String, (name, value): &(&str, &str)| text.replace(&format!("@{name}@"), value);
    substitutions.iter().fold(template.to_owned(), substitute_placeholder)
}

fn parse_properties(properties: &str) -> Value {
    let lines = properties.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let to_json_entry = |(name, value): (&str, &str)| (name.trim().to_owned(), Value::from(value.trim()));
    Value::Object(lines.filter_map(|line| line.split_once('=')).map(to_json_entry).collect::<Map<_, _>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(address: &str) -> SocketAddr {
        address.parse().unwrap()
    }

    #[test]
    fn broker_config_has_listeners_and_flush_policy() {
        let render_settings =
            |flush| broker_properties(flush, addr("10.0.0.1:9092"), addr("10.0.0.1:9093"), Path::new("/d"));
        let (default_flush, each_message) =
            (render_settings(KafkaFlushPolicy::Default), render_settings(KafkaFlushPolicy::EachMessage));
        for line in [
            "listeners=PLAINTEXT://10.0.0.1:9092,CONTROLLER://10.0.0.1:9093",
            "advertised.listeners=PLAINTEXT://10.0.0.1:9092",
            "controller.quorum.bootstrap.servers=10.0.0.1:9093",
            "log.dirs=/d",
        ] {
            assert!(default_flush.lines().any(|actual| actual == line), "{line}");
        }
        assert!(
            !default_flush.contains("log.flush") && each_message.ends_with("log.flush.interval.messages=1\n")
        );
        let has_no_placeholders =
            |text: &str| !text.lines().any(|line| !line.starts_with('#') && line.contains('@'));
        assert!(
            has_no_placeholders(&default_flush)
                && has_no_placeholders(&connect_properties(addr("[::1]:1"), addr("[::1]:2")))
        );
    }

    #[test]
    fn topic_retention_is_divided_among_partitions() {
        assert!(topic_configs(KafkaFlushPolicy::Default, None).is_empty());
        let expected =
            [("flush.messages", "1"), ("retention.bytes", "268435456"), ("segment.bytes", "67108864")];
        assert_eq!(
            topic_configs(KafkaFlushPolicy::EachMessage, Some(1 << 30)),
            expected.map(|(name, value)| (name, value.to_owned()))
        );
    }

    #[test]
    fn replicated_config_names_all_voters() {
        let text = replicated_broker_properties(2, &[addr("127.0.0.1:1"), addr("127.0.0.1:2")]);
        assert!(text.contains("node.id=2\ncontroller.quorum.voters=1@127.0.0.1:1,2@127.0.0.1:2\n"), "{text}");
    }

    #[test]
    fn tls_config_has_each_certificate_on_one_line() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["client.key", "client.crt", "ca.crt"] {
            std::fs::write(dir.path().join(name), format!("{name}\nend")).unwrap();
        }
        let (broker, replication, controller) =
            (addr("127.0.0.1:1"), addr("127.0.0.1:2"), addr("127.0.0.1:3"));
        let text = tls_broker_properties(broker, replication, controller, dir.path()).unwrap();
        let properties = parse_properties(&text);
        assert_eq!(properties["advertised.listeners"], "PLAINTEXT://127.0.0.1:1,REPLICATION://127.0.0.1:2");
        assert_eq!(properties["ssl.keystore.key"], "client.key\\nend");
        assert!(!text.contains('@'), "{text}");
    }

    #[test]
    fn connector_config_mirrors_one_topic() {
        let config_for = |tuning| connector_config(tuning, addr("10.0.0.1:1"), addr("10.0.0.2:2"), "row-1");
        let (latency, throughput) = (config_for(KafkaTuning::Latency), config_for(KafkaTuning::Throughput));
        assert_eq!(latency["topics"], "row-1");
        assert_eq!(latency["source.cluster.bootstrap.servers"], "10.0.0.1:1");
        assert_eq!(latency["target.cluster.bootstrap.servers"], "10.0.0.2:2");
        assert_eq!(latency["producer.override.linger.ms"], "0");
        assert_ne!(latency["producer.override.linger.ms"], throughput["producer.override.linger.ms"]);
        assert_eq!(throughput["producer.override.compression.type"], "none");
        assert_eq!(config_for(KafkaTuning::Compression)["producer.override.compression.type"], "lz4");
        assert!(!latency.to_string().contains('@'));
    }

    #[test]
    fn single_mode_sends_one_event_per_request() {
        let config =
            producer_config(KafkaTuning::Throughput, BatchingMode::OneEventPerRequest, addr("127.0.0.1:1"));
        assert_eq!((config.get("batch.num.messages"), config.get("linger.ms")), (Some("1"), Some("0")));
        assert_eq!((config.get("acks"), config.get("enable.idempotence")), (Some("all"), Some("true")));
    }

    #[test]
    fn jvm_args_limit_heap() {
        let arguments = jvm_args(&BROKER_HEAP_ARGS, Path::new("/dir"), Path::new("/jars"), "kafka.Kafka");
        assert!(arguments.starts_with(&["-Xmx1g".to_owned(), "-Xms1g".to_owned()]));
        assert_eq!(arguments[arguments.len() - 3..], ["-cp", "/jars/*", "kafka.Kafka"]);
    }

    #[test]
    fn stretched_cluster_uses_proxies_only_between_regions() {
        let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let listener = |port: u16| ProxiedListener { address: address(port), proxy: address(port + 10) };
        let text = stretched_broker_properties(
            1,
            address(5),
            listener(4),
            &[1, 2, 3].map(listener),
            Path::new("data"),
        );
        let properties = parse_properties(&text);
        assert_eq!(properties["node.id"], "2");
        assert_eq!(properties["min.insync.replicas"], "2");
        assert_eq!(properties["controller.quorum.voters"], "1@127.0.0.1:11,2@127.0.0.1:2,3@127.0.0.1:13");
        assert_eq!(
            properties["advertised.listeners"],
            "PLAINTEXT://127.0.0.1:5,REPLICATION://127.0.0.1:14,CONTROLLER://127.0.0.1:12"
        );
    }
}
