//! The network of a live cluster: one namespace per node, one per region for its bridge and WAN endpoint, and one for
//! clients.
//!
//! Traffic between any two of them can be blocked in one direction. No route leads from these namespaces to the host's
//! network.

mod address;
mod enter;
mod firewall;
mod namespaces;

pub(crate) use address::region_of_address;
pub use address::{CLIENT_IP_LAST_OCTET, NAMESPACE_PREFIX, NetHost};
pub use enter::{enter_namespace, in_namespace};
pub use firewall::{BlockMode, Firewall};
pub use namespaces::NetworkNamespaces;
pub(crate) use namespaces::add_wan_route;
