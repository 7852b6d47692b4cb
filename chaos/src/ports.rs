//! Allocates free ports for test nodes.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};

/// The first port of the range that tests use. The range is below the ephemeral ports, so that an outgoing connection
/// cannot take the port of a stopped node.
const FIRST_TEST_PORT: u16 = 16_000;
const TEST_PORT_COUNT: u16 = 14_000;

/// Returns free TCP ports, reserved until this process exits.
///
/// # Panics
/// Too few ports are free.
#[must_use]
pub fn reserve_free_ports(count: usize) -> Vec<u16> {
    let random_start = rand::random_range(0..TEST_PORT_COUNT);
    let candidates =
        (0..TEST_PORT_COUNT).map(|step| FIRST_TEST_PORT + (random_start + step) % TEST_PORT_COUNT);
    let ports: Vec<u16> = candidates.filter(|port| reserve_port(*port)).take(count).collect();
    assert_eq!(ports.len(), count, "too few free ports");
    ports
}

/// Reserves a free TCP port by binding the UDP port of the same number, which acts as a lock between test processes.
fn reserve_port(port: u16) -> bool {
    let address = (Ipv4Addr::LOCALHOST, port);
    let udp_port_lock =
        UdpSocket::bind(address).and_then(|socket| TcpListener::bind(address).map(|_| socket));
    udp_port_lock.map(std::mem::forget).is_ok()
}
