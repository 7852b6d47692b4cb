//! Generates each node's `node.toml` from the documented file format, without using Meridian's own config types.

use std::net::{SocketAddr, SocketAddrV4};

use toml::{Table, Value};

use crate::cluster::ClusterSpec;
use crate::error::{ChaosError, Context as _};
use crate::net::NetHost;

const CLIENT_PORT: u16 = 7401;
const PEER_PORT: u16 = 7501;
const ADMIN_PORT: u16 = 7601;

fn node_address(location: (u8, u8), port: u16) -> SocketAddr {
    SocketAddrV4::new(NetHost::node_address(location.0, location.1), port).into()
}

pub fn client_url(location: (u8, u8)) -> String {
    format!("http://{}", node_address(location, CLIENT_PORT))
}

pub fn admin_address(location: (u8, u8)) -> SocketAddr {
    node_address(location, ADMIN_PORT)
}

fn toml_table<const N: usize>(rows: [(&str, Value); N]) -> Table {
    rows.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Returns the config of every node, in the order of [`ClusterSpec::region_and_node_numbers`].
pub fn node_configs(spec: &ClusterSpec) -> Result<Vec<String>, ChaosError> {
    let region_name_of = |region: u8| spec.regions[usize::from(region) - 1].clone();
    let format_peer_url = |location| format!("http://{}", node_address(location, PEER_PORT));
    let region_rows = (1u8..).zip(&spec.regions).map(|(id, region_name)| {
        Value::Table(toml_table([("id", i64::from(id).into()), ("name", region_name.clone().into())]))
    });
    let founder_count = spec.founders_per_region().into_iter().map(usize::from).sum();
    let node_rows =
        spec.region_and_node_numbers().into_iter().zip(1i64..).take(founder_count).map(|(location, id)| {
            Value::Table(toml_table([
                ("id", id.into()),
                ("region", region_name_of(location.0).into()),
                ("peer", format_peer_url(location).into()),
                ("client", client_url(location).into()),
            ]))
        });
    let cluster = toml_table([
        ("uuid", uuid::Uuid::new_v4().to_string().into()),
        ("regions", region_rows.collect::<Vec<_>>().into()),
        ("nodes", node_rows.collect::<Vec<_>>().into()),
    ]);
    let configs =
        spec.region_and_node_numbers().into_iter().zip(1i64..).enumerate().map(|(index, (location, id))| {
            let listen_address = |port| Value::from(node_address(location, port).to_string());
            let mut node = toml_table([
                ("id", id.into()),
                ("region", region_name_of(location.0).into()),
                ("data", "data".into()),
            ]);
            if index >= founder_count {
                node.insert("advertise_peer".to_owned(), format_peer_url(location).into());
                node.insert("advertise_client".to_owned(), client_url(location).into());
            }
            // Use small files, so that a volume spans many of them.
            let mut storage_table = toml_table([
                ("file_bytes", "16MiB".into()),
                ("max_round_bytes", "1MiB".into()),
                ("stock", 1.into()),
            ]);
            storage_table.extend(
                spec.storage_settings.iter().map(|(key, value)| ((*key).to_owned(), Value::from(*value))),
            );
            let config = toml_table([
                ("node", node.into()),
                ("cluster", cluster.clone().into()),
                (
                    "listen",
                    toml_table([
                        ("client", listen_address(CLIENT_PORT)),
                        ("peer", listen_address(PEER_PORT)),
                        ("admin", listen_address(ADMIN_PORT)),
                        // Allowing insecure listeners is safe, because the network namespaces have no route to the
                        // outside.
                        ("insecure_non_loopback", true.into()),
                    ])
                    .into(),
                ),
                ("storage", storage_table.into()),
            ]);
            toml::to_string(&config).context("a node.toml")
        });
    configs.collect()
}
