//! Finds free ports for a local cluster's listeners.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};

/// The range to search for free ports. It is shortened if it overlaps the ephemeral port range.
const FIRST_PORT: u16 = 15_000;
const LAST_PORT: u16 = 32_000;

/// Checks that `port` can be bound now.
pub fn check_free(port: u16) -> io::Result<()> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map(drop)
}

/// Reserves `count` free ports. No other call returns them until this process exits.
///
/// The ports are below the ephemeral range, so that an outgoing connection cannot take the port of a killed node before
/// that node restarts.
pub fn reserve_free(count: usize) -> Option<Vec<u16>> {
    let last = ephemeral_range_start().map_or(LAST_PORT, |start| start.saturating_sub(1).min(LAST_PORT));
    let (first, last) = if last > FIRST_PORT + 1000 { (FIRST_PORT, last) } else { (1025, u16::MAX) };
    let span = u32::from(last - first) + 1;
    // Start at a random port, so that clusters that start concurrently rarely collide.
    let start = u32::from_le_bytes(first_bytes(uuid::Uuid::new_v4())) % span;
    let mut reserved = Vec::with_capacity(count);
    for step in 0..span {
        if reserved.len() == count {
            break;
        }
        let port = first + ((start + step) % span) as u16;
        // Bind the UDP port with the same number as a cross-process lock, so that the TCP port stays free for a node.
        if let Ok(lock) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
            && check_free(port).is_ok()
        {
            reserved.push((port, lock));
        }
    }
    let (ports, locks): (Vec<u16>, Vec<UdpSocket>) = reserved.into_iter().unzip();
    (ports.len() == count).then(|| {
        std::mem::forget(locks);
        ports
    })
}

fn first_bytes(uuid: uuid::Uuid) -> [u8; 4] {
    let [a, b, c, d, ..] = uuid.into_bytes();
    [a, b, c, d]
}

fn ephemeral_range_start() -> Option<u16> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    text.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_distinct_ports_below_ephemeral_range() {
        let ports = reserve_free(30).unwrap();
        let mut distinct = ports.clone();
        distinct.sort_unstable();
        distinct.dedup();
        assert_eq!(distinct.len(), 30);
        assert!(ports.iter().all(|port| UdpSocket::bind((Ipv4Addr::LOCALHOST, *port)).is_err()), "reserved");
        if let Some(start) = ephemeral_range_start().filter(|start| *start > FIRST_PORT + 1001) {
            assert!(ports.iter().all(|port| *port < start), "{ports:?}");
        }
    }

    #[test]
    fn detects_port_in_use() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(check_free(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(listener);
        check_free(port).unwrap();
    }
}
