//! Tests for parsing and validating `[[listen.extra]]`.

use std::path::Path;

use super::NodeConfig;

const CONFIG: &str = r#"
[node]
id = 1
region = "us"

[cluster]
uuid = "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001"
regions = [{ id = 1, name = "us" }]
nodes = [{ id = 1, region = "us", peer = "http://127.0.0.1:7501", client = "http://127.0.0.1:7401" }]

[listen]
kafka = "127.0.0.1:9092"

[[listen.extra]]
name = "external"
client = "127.0.0.1:7402"
advertise_client = "http://us-1.example:17402"
kafka = "127.0.0.1:9094"
advertise_kafka = "us-1.example:19094"

[[listen.extra]]
name = "vpn"
client = "127.0.0.1:7403"
advertise_client = "http://10.8.0.1:7403"
"#;

fn parse(text: &str) -> Result<NodeConfig, String> {
    NodeConfig::parse(Path::new("node.toml"), text).map_err(|error| error.to_string())
}

#[test]
fn extra_listeners_round_trip() {
    let config = parse(CONFIG).unwrap();
    let hosts: Vec<String> = config.listen.extra.iter().flat_map(|extra| extra.advertised_hosts()).collect();
    assert_eq!(hosts, ["us-1.example", "10.8.0.1"]);
    assert_eq!(parse(&config.to_toml().unwrap()).unwrap(), config);
}

#[test]
fn exposed_extra_listener_turns_on_authentication() {
    assert!(!parse(CONFIG).unwrap().auth.required);
    let exposed = CONFIG.replace("127.0.0.1:7402", "0.0.0.0:7402");
    let config = parse(&format!("{exposed}[tls]\nclient_cert = 'a.crt'\nclient_key = 'a.key'")).unwrap();
    assert!(config.auth.required);
}

#[test]
fn rejects_invalid_extra_listeners() {
    let vpn_addresses = "client = \"127.0.0.1:7403\"\nadvertise_client = \"http://10.8.0.1:7403\"";
    let too_many =
        format!("{}[[listen.extra]]\nname = \"vpn\"", "[[listen.extra]]\nname = \"a\"\n".repeat(7));
    for (from, to, expected) in [
        ("\"vpn\"", "\"external\"", "extra[1].name: external is already the name of listen.extra[0]"),
        ("\"vpn\"", "\"VPN\"", "extra[1].name: invalid name \"VPN\""),
        ("\"vpn\"", "\"\"", "extra[1].name: invalid name"),
        (vpn_addresses, "", "extra[1].client: listener vpn has no address"),
        ("advertise_kafka = \"us-1.example:19094\"", "", "extra[0].advertise_kafka: is missing"),
        ("client = \"127.0.0.1:7403\"", "", "extra[1].client: is missing"),
        ("kafka = \"127.0.0.1:9092\"", "", "extra[0].kafka: requires listen.kafka"),
        ("127.0.0.1:7403", "127.0.0.1:0", "extra[1].client: port 0"),
        ("127.0.0.1:7403", "127.0.0.1:7401", "extra.client: 127.0.0.1:7401 is already used by listen.client"),
        (
            "127.0.0.1:7403",
            "0.0.0.0:9094",
            "extra.client: 0.0.0.0:9094 is already used by listen.extra.kafka",
        ),
        ("127.0.0.1:9094", "0.0.0.0:9094", "Set tls.client_cert and tls.client_key"),
        ("http://10.8.0.1:7403", "10.8.0.1:7403", "extra[1].advertise_client: \"10.8.0.1:7403\""),
        ("10.8.0.1", "0.0.0.0", "extra[1].advertise_client: clients cannot connect to 0.0.0.0"),
        ("10.8.0.1:7403", "127.0.0.1:7401/", "is already advertised for listen.client"),
        ("10.8.0.1:7403", "us-1.example:19094", "is already advertised for listen.extra[0].kafka"),
        ("[[listen.extra]]\nname = \"vpn\"", too_many.as_str(), "listen.extra: 9 listeners are too many"),
    ] {
        let error = parse(&CONFIG.replace(from, to)).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}
