//! Creates and removes the network namespaces of a cluster.

use crate::alone::Alone;
use crate::net::address::{ALL, PREFIX};
use crate::net::{Place, enter};
use crate::shell::run;
use crate::trouble::{Context as _, Trouble};

const BRIDGE: &str = "br0";

/// The namespaces of one cluster, connected within each region. Regions are connected only once a
/// [`Relay`](crate::wan::Relay) runs. The namespaces are removed on drop.
#[derive(Debug)]
pub struct Namespaces {
    nodes: Vec<u8>,
}

impl Namespaces {
    /// Creates the namespaces, with `nodes[i]` nodes in region `i + 1`.
    ///
    /// # Errors
    /// Returns [`ChaosError::Skip`] without root or kernel support.
    pub fn make(_: &Alone, nodes: &[u8]) -> Result<Self, Trouble> {
        if !rustix::process::geteuid().is_root() {
            return Err(Trouble::Skip("network namespaces need root".to_owned()));
        }
        let this = Self { nodes: nodes.to_vec() };
        add(Place::Clients)?;
        for region in this.regions() {
            this.make_region(region)?;
        }
        Ok(this)
    }

    /// Removes the namespaces of an interrupted run, whose processes exited with it.
    ///
    /// # Errors
    /// Fails if a namespace cannot be removed.
    pub fn remove_leftovers() -> Result<(), Trouble> {
        for line in run("ip", &["netns", "list"])?.lines() {
            // Lines have the form `NAME (id: 0)`.
            if let Some(name) = line.split_whitespace().next().filter(|name| name.starts_with(PREFIX)) {
                run("ip", &["netns", "delete", name])?;
            }
        }
        Ok(())
    }

    /// Returns the region numbers.
    pub fn regions(&self) -> impl Iterator<Item = u8> + use<> {
        (1..).take(self.nodes.len())
    }

    fn make_region(&self, region: u8) -> Result<(), Trouble> {
        let router = Place::Router(region);
        add(router)?;
        let space = router.namespace();
        let router_address = format!("{}/24", router.address(region));
        run("ip", &["-n", &space, "link", "add", BRIDGE, "type", "bridge"])?;
        run("ip", &["-n", &space, "addr", "add", &router_address, "dev", BRIDGE])?;
        run("ip", &["-n", &space, "link", "set", BRIDGE, "up"])?;
        enter(router, || {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("forwarding in a router")
        })?;
        let gateway = router.address(region).to_string();
        for node in 1..=self.nodes[usize::from(region) - 1] {
            let place = Place::Node(region, node);
            add(place)?;
            connect(region, place, "eth0", &format!("n{node}"))?;
            run("ip", &["-n", &place.namespace(), "route", "add", "default", "via", &gateway])?;
        }
        // This client interface reaches only this region.
        connect(region, Place::Clients, &format!("eth{region}"), "clients")
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // The next run removes what cannot be removed now.
        let _ = Self::remove_leftovers();
    }
}

fn add(place: Place) -> Result<(), Trouble> {
    let name = place.namespace();
    run("ip", &["netns", "add", &name])
        .map_err(|trouble| Trouble::Skip(format!("no namespaces: {trouble}")))?;
    run("ip", &["-n", &name, "link", "set", "lo", "up"])?;
    Ok(())
}

/// Connects a host to its region's bridge with a veth pair.
fn connect(region: u8, place: Place, inner: &str, outer: &str) -> Result<(), Trouble> {
    let (space, router) = (place.namespace(), Place::Router(region).namespace());
    run(
        "ip",
        &["link", "add", inner, "netns", &space, "type", "veth", "peer", "name", outer, "netns", &router],
    )?;
    run("ip", &["-n", &router, "link", "set", outer, "master", BRIDGE, "up"])?;
    let address = format!("{}/24", place.address(region));
    run("ip", &["-n", &space, "addr", "add", &address, "dev", inner])?;
    run("ip", &["-n", &space, "link", "set", inner, "up"])?;
    Ok(())
}

/// Routes the router's traffic for other regions through `device`.
pub(crate) fn route_wan(region: u8, device: &str) -> Result<(), Trouble> {
    let space = Place::Router(region).namespace();
    run("ip", &["-n", &space, "link", "set", device, "up"])?;
    run("ip", &["-n", &space, "route", "add", ALL, "dev", device])?;
    Ok(())
}
