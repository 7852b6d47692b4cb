//! Derives namespace names and IP addresses from region and node numbers.

use std::net::Ipv4Addr;

/// Prefix of all namespace names, used to find the leftovers of an interrupted run.
pub const NAMESPACE_PREFIX: &str = "mlive-";
/// The last octet of the clients' IP address in each region's network.
pub const CLIENT_IP_LAST_OCTET: u8 = 200;
const NODE_IP_LAST_OCTET_BASE: u8 = 10;

/// A host in the simulated network, with its own namespace. Regions and nodes are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NetHost {
    /// A region's router, which has the bridge and the WAN endpoint.
    Router(u8),
    /// A node, by region and number within the region.
    Node(u8, u8),
    /// The clients of all regions. They have an interface in each region's network, so they never cross the WAN.
    Clients,
}

impl NetHost {
    /// Returns the name of the host's network namespace.
    pub fn namespace(self) -> String {
        match self {
            Self::Router(region) => format!("{NAMESPACE_PREFIX}r{region}"),
            Self::Node(region, node) => format!("{NAMESPACE_PREFIX}n{region}-{node}"),
            Self::Clients => format!("{NAMESPACE_PREFIX}clients"),
        }
    }

    /// Returns the host's address in the network of `region`.
    pub fn address(self, region: u8) -> Ipv4Addr {
        let host_octet = match self {
            Self::Router(_) => 1,
            Self::Node(_, node) => NODE_IP_LAST_OCTET_BASE + node,
            Self::Clients => CLIENT_IP_LAST_OCTET,
        };
        Ipv4Addr::new(10, 77, region, host_octet)
    }

    pub fn node_address(region: u8, node: u8) -> Ipv4Addr {
        Self::Node(region, node).address(region)
    }
}

/// The address range that covers all regions.
pub const CLUSTER_CIDR: &str = "10.77.0.0/16";

/// Returns the region that `address` belongs to, if any.
pub fn region_of_address(address: Ipv4Addr) -> Option<u8> {
    match address.octets() {
        [10, 77, region, _] => Some(region),
        _ => None,
    }
}
