//! Finds free ports for a local cluster's listeners.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};

/// The start of the range that is searched for free ports. The range ends at `MAX_CANDIDATE_PORT`, or earlier if it
/// would overlap the ephemeral port range.
const MIN_CANDIDATE_PORT: u16 = 15_000;
const MAX_CANDIDATE_PORT: u16 = 32_000;

/// Checks that `port` can be bound now.
pub fn check_port_free(port: u16) -> io::Result<()> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map(drop)
}

/// Reserves `count` free ports. No other call returns them until this process exits.
///
/// The ports are below the ephemeral range, so that an outgoing connection cannot take the port of a killed node before
/// that node restarts.
pub fn reserve_free_ports(count: usize) -> Option<Vec<u16>> {
    let last_port = ephemeral_range_start()
        .map_or(MAX_CANDIDATE_PORT, |range_start| range_start.saturating_sub(1).min(MAX_CANDIDATE_PORT));
    let (first_port, last_port) = if last_port > MIN_CANDIDATE_PORT + 1000 {
        (MIN_CANDIDATE_PORT, last_port)
    } else {
        (1025, u16::MAX)
    };
    let range_len = u32::from(last_port - first_port) + 1;
    // Start at a random port, so that clusters that start concurrently rarely collide.
    let start_index = u32::from_le_bytes(uuid_prefix_bytes(uuid::Uuid::new_v4())) % range_len;
    let mut reserved_ports = Vec::with_capacity(count);
    for step in 0..range_len {
        if reserved_ports.len() == count {
            break;
        }
        let port = first_port + ((start_index + step) % range_len) as u16;
        // Lock the port number across processes by binding it for UDP. The TCP port stays free for the node to bind.
        if let Ok(lock) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
            && check_port_free(port).is_ok()
        {
            reserved_ports.push((port, lock));
        }
    }
    let (ports, locks): (Vec<u16>, Vec<UdpSocket>) = reserved_ports.into_iter().unzip();
    (ports.len() == count).then(|| {
        std::mem::forget(locks);
        ports
    })
}

fn uuid_prefix_bytes(uuid: uuid::Uuid) -> [u8; 4] {
    let [a, b, c, d, ..] = uuid.into_bytes();
    [a, b, c, d]
}

fn ephemeral_range_start() -> Option<u16> {
    let port_range_text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    port_range_text.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_distinct_ports_below_ephemeral_range() {
        let ports = reserve_free_ports(30).unwrap();
        let mut distinct_ports = ports.clone();
        distinct_ports.sort_unstable();
        distinct_ports.dedup();
        assert_eq!(distinct_ports.len(), 30);
        assert!(ports.iter().all(|port| UdpSocket::bind((Ipv4Addr::LOCALHOST, *port)).is_err()), "reserved");
        if let Some(start) = ephemeral_range_start().filter(|start| *start > MIN_CANDIDATE_PORT + 1001) {
            assert!(ports.iter().all(|port| *port < start), "{ports:?}");
        }
    }

    #[test]
    fn detects_port_in_use() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(check_port_free(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(listener);
        check_port_free(port).unwrap();
    }
}
