//! `[[listen.extra]]`: client listeners with their own advertised addresses, for clients on another network.

use std::net::{IpAddr, SocketAddr};

use meridian_wire::{endpoint_host, v1};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::host_port::HostPort;

/// Maximum number of extra listeners. Every heartbeat carries their addresses.
const MAX_EXTRA_LISTENERS: usize = 8;
const MAX_LISTENER_NAME_BYTES: usize = 32;

/// `[[listen.extra]]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExtraListener {
    /// Name of the listener: up to 32 lowercase letters, digits and hyphens. Use the same name on all nodes.
    #[schemars(example = &"external")]
    pub name: String,
    /// Listen address for gRPC and HTTP clients. Requires `advertise_client`.
    #[schemars(example = "0.0.0.0:7402")]
    pub client: Option<SocketAddr>,
    /// Address at which gRPC clients reach this listener, as `http://host:port` or `https://host:port`.
    #[schemars(example = "https://us-1.example.com:7402")]
    pub advertise_client: Option<String>,
    /// Listen address for Kafka clients. Requires `advertise_kafka` and `listen.kafka`.
    #[schemars(example = "0.0.0.0:9094")]
    pub kafka: Option<SocketAddr>,
    /// Address at which Kafka clients reach this listener, as `host:port`.
    #[schemars(with = "Option<String>", example = "us-1.example.com:9094")]
    pub advertise_kafka: Option<HostPort>,
}

impl ExtraListener {
    /// Returns the host names and IP addresses that this listener advertises.
    pub fn advertised_hosts(&self) -> impl Iterator<Item = String> {
        let client_host = self.advertise_client.as_deref().and_then(|url| endpoint_host(url).ok());
        let kafka_host = self.advertise_kafka.as_ref().map(|address| address.host.clone());
        let kafka_host = kafka_host.filter(|host| client_host.as_ref() != Some(host));
        client_host.into_iter().chain(kafka_host)
    }

    pub(crate) fn to_wire(&self) -> v1::ListenerAddresses {
        v1::ListenerAddresses {
            name: self.name.clone(),
            client: self.advertise_client.clone().unwrap_or_default(),
            kafka: self.advertise_kafka.clone().map(String::from).unwrap_or_default(),
        }
    }

    /// Returns the first invalid key of this table, and the reason.
    fn find_invalid_setting(&self) -> Option<(&'static str, String)> {
        let name = &self.name;
        let is_name_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=MAX_LISTENER_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_name_byte) {
            let reason = format!(
                "invalid name {name:?}: expected 1 to {MAX_LISTENER_NAME_BYTES} lowercase letters, digits and hyphens"
            );
            return Some(("name", reason));
        }
        let protocols = [
            ("client", self.client, "advertise_client", self.advertise_client.is_some()),
            ("kafka", self.kafka, "advertise_kafka", self.advertise_kafka.is_some()),
        ];
        for (listen_key, address, advertise_key, is_advertised) in protocols {
            match (address, is_advertised) {
                (Some(_), false) => {
                    let reason =
                        format!("is missing; set it to the address at which clients reach listener {name}");
                    return Some((advertise_key, reason));
                }
                (None, true) => {
                    let reason = format!("is missing; set it to a listen address, or remove {advertise_key}");
                    return Some((listen_key, reason));
                }
                (Some(address), true) if address.port() == 0 => {
                    return Some((listen_key, "port 0 cannot be advertised; choose a fixed port".to_owned()));
                }
                _ => {}
            }
        }
        if self.client.is_none() && self.kafka.is_none() {
            let reason = format!(
                "listener {name} has no address; set client and advertise_client, or kafka and advertise_kafka"
            );
            return Some(("client", reason));
        }
        let client_host = match self.advertise_client.as_deref().map(endpoint_host).transpose() {
            Ok(host) => host,
            Err(reason) => return Some(("advertise_client", reason)),
        };
        let kafka_host = self.advertise_kafka.as_ref().map(|address| address.host.clone());
        [("advertise_client", client_host), ("advertise_kafka", kafka_host)].into_iter().find_map(
            |(key, host)| {
                let ip = host?.parse::<IpAddr>().ok().filter(IpAddr::is_unspecified)?;
                Some((
                    key,
                    format!("clients cannot connect to {ip}; use this node's host name or IP address"),
                ))
            },
        )
    }
}

/// Returns the first invalid key in `listeners`, and the reason. `default_client` and `default_kafka` are the addresses
/// that the node advertises for `listen.client` and `listen.kafka`.
pub(super) fn find_invalid_listener_setting(
    listeners: &[ExtraListener],
    default_client: &str,
    default_kafka: Option<&HostPort>,
) -> Option<(String, String)> {
    if listeners.len() > MAX_EXTRA_LISTENERS {
        let reason =
            format!("{} listeners are too many; the maximum is {MAX_EXTRA_LISTENERS}", listeners.len());
        return Some(("listen.extra".to_owned(), reason));
    }
    let mut advertised = vec![(url_authority(default_client), "listen.client".to_owned())];
    advertised.extend(default_kafka.map(|address| (address.to_string(), "listen.kafka".to_owned())));
    for (index, listener) in listeners.iter().enumerate() {
        let path = |key: &str| format!("listen.extra[{index}].{key}");
        if let Some((key, reason)) = listener.find_invalid_setting() {
            return Some((path(key), reason));
        }
        if let Some(earlier) = listeners[..index].iter().position(|other| other.name == listener.name) {
            let reason = format!("{} is already the name of listen.extra[{earlier}]", listener.name);
            return Some((path("name"), reason));
        }
        if listener.kafka.is_some() && default_kafka.is_none() {
            return Some((path("kafka"), "requires listen.kafka; set that key too".to_owned()));
        }
        let addresses = [
            ("client", listener.advertise_client.as_deref().map(url_authority)),
            ("kafka", listener.advertise_kafka.clone().map(String::from)),
        ];
        for (key, address) in addresses {
            let Some(address) = address else { continue };
            if let Some((_, owner)) =
                advertised.iter().find(|(other, _)| other.eq_ignore_ascii_case(&address))
            {
                let reason = format!(
                    "{address} is already advertised for {owner}; give each listener its own address"
                );
                return Some((path(&format!("advertise_{key}")), reason));
            }
            advertised.push((address, path(key)));
        }
    }
    None
}

/// Returns the `host:port` part of an endpoint URL.
fn url_authority(url: &str) -> String {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/').to_owned()
}
