//! Creates and removes the network namespaces of a cluster.

use crate::error::{ChaosError, Context as _};
use crate::host_lock::HostLock;
use crate::net::address::{CLUSTER_CIDR, NAMESPACE_PREFIX};
use crate::net::{NetHost, in_namespace};
use crate::shell::run_program;

const BRIDGE_DEVICE: &str = "br0";

/// The namespaces of one cluster, connected within each region. Regions are connected only once a
/// [`WanSimulator`](crate::wan::WanSimulator) runs. The namespaces are removed on drop.
#[derive(Debug)]
pub struct NetworkNamespaces {
    nodes_per_region: Vec<u8>,
}

impl NetworkNamespaces {
    /// Creates the namespaces, with `nodes[i]` nodes in region `i + 1`.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] without root or kernel support.
    pub fn create(_: &HostLock, nodes: &[u8]) -> Result<Self, ChaosError> {
        if !rustix::process::geteuid().is_root() {
            return Err(ChaosError::ScenarioSkipped("network namespaces need root".to_owned()));
        }
        let namespaces = Self { nodes_per_region: nodes.to_vec() };
        add_namespace(NetHost::Clients)?;
        for region in namespaces.regions() {
            namespaces.create_region(region)?;
        }
        Ok(namespaces)
    }

    /// Removes the namespaces of an interrupted run, whose processes exited with it.
    ///
    /// # Errors
    /// Fails if a namespace cannot be removed.
    pub fn clean_up_interrupted_runs() -> Result<(), ChaosError> {
        for line in run_program("ip", &["netns", "list"])?.lines() {
            // Lines have the form `NAME (id: 0)`.
            if let Some(name) =
                line.split_whitespace().next().filter(|name| name.starts_with(NAMESPACE_PREFIX))
            {
                run_program("ip", &["netns", "delete", name])?;
            }
        }
        Ok(())
    }

    /// Returns the region numbers.
    pub fn regions(&self) -> impl Iterator<Item = u8> + use<> {
        (1..).take(self.nodes_per_region.len())
    }

    fn create_region(&self, region: u8) -> Result<(), ChaosError> {
        let router = NetHost::Router(region);
        add_namespace(router)?;
        let namespace = router.namespace();
        let router_address = format!("{}/24", router.address(region));
        run_program("ip", &["-n", &namespace, "link", "add", BRIDGE_DEVICE, "type", "bridge"])?;
        run_program("ip", &["-n", &namespace, "addr", "add", &router_address, "dev", BRIDGE_DEVICE])?;
        run_program("ip", &["-n", &namespace, "link", "set", BRIDGE_DEVICE, "up"])?;
        in_namespace(router, || {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("forwarding in a router")
        })?;
        let gateway = router.address(region).to_string();
        for node in 1..=self.nodes_per_region[usize::from(region) - 1] {
            let host = NetHost::Node(region, node);
            add_namespace(host)?;
            connect_to_bridge(region, host, "eth0", &format!("n{node}"))?;
            run_program("ip", &["-n", &host.namespace(), "route", "add", "default", "via", &gateway])?;
        }
        // Give the clients a network interface for this region. That interface reaches no other region.
        connect_to_bridge(region, NetHost::Clients, &format!("eth{region}"), "clients")
    }
}

impl Drop for NetworkNamespaces {
    fn drop(&mut self) {
        // Ignore errors, because the next run removes any namespaces that remain.
        let _ = Self::clean_up_interrupted_runs();
    }
}

fn add_namespace(host: NetHost) -> Result<(), ChaosError> {
    let name = host.namespace();
    run_program("ip", &["netns", "add", &name])
        .map_err(|error| ChaosError::ScenarioSkipped(format!("no namespaces: {error}")))?;
    run_program("ip", &["-n", &name, "link", "set", "lo", "up"])?;
    Ok(())
}

/// Connects a host to its region's bridge with a veth pair.
fn connect_to_bridge(
    region: u8,
    host: NetHost,
    host_device: &str,
    bridge_device: &str,
) -> Result<(), ChaosError> {
    let (namespace, router) = (host.namespace(), NetHost::Router(region).namespace());
    run_program(
        "ip",
        &[
            "link",
            "add",
            host_device,
            "netns",
            &namespace,
            "type",
            "veth",
            "peer",
            "name",
            bridge_device,
            "netns",
            &router,
        ],
    )?;
    run_program("ip", &["-n", &router, "link", "set", bridge_device, "master", BRIDGE_DEVICE, "up"])?;
    let address = format!("{}/24", host.address(region));
    run_program("ip", &["-n", &namespace, "addr", "add", &address, "dev", host_device])?;
    run_program("ip", &["-n", &namespace, "link", "set", host_device, "up"])?;
    Ok(())
}

/// Routes the router's traffic for other regions through `device`.
pub(crate) fn add_wan_route(region: u8, device: &str) -> Result<(), ChaosError> {
    let namespace = NetHost::Router(region).namespace();
    run_program("ip", &["-n", &namespace, "link", "set", device, "up"])?;
    run_program("ip", &["-n", &namespace, "route", "add", CLUSTER_CIDR, "dev", device])?;
    Ok(())
}
