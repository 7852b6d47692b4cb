//! Tests that the WAN profiles and firewall rules take effect, as seen from inside the network namespaces.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use meridian_chaos_live::error::ChaosError;
use meridian_chaos_live::net::{BlockMode, Firewall, NetHost, NetworkNamespaces, in_namespace};
use meridian_chaos_live::wan::{LinkProfile, WanSimulator};
use meridian_chaos_live::{HostLock, print_uncaptured_line, unwrap_or_skip};

const PORT: u16 = 9000;
const REGION_1_NODE: NetHost = NetHost::Node(1, 1);
const REGION_2_NODE: NetHost = NetHost::Node(2, 1);

fn address(host: NetHost, region: u8) -> SocketAddrV4 {
    SocketAddrV4::new(host.address(region), PORT)
}

/// Echoes UDP datagrams until none arrives for 1.5 s.
fn spawn_echo_server(host: NetHost, region: u8) -> std::thread::JoinHandle<()> {
    let socket = in_namespace(host, || Ok(UdpSocket::bind(address(host, region))?)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(1500))).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 2048];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&buffer[..length], from);
        }
    })
}

/// Sends `count` datagrams 1 ms apart and returns the round-trip times of those that came back.
fn measure_round_trips(from: NetHost, to: SocketAddrV4, count: u32) -> Vec<Duration> {
    let socket = in_namespace(from, || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(600))).unwrap();
    let started = Instant::now();
    let sender = socket.try_clone().unwrap();
    let send_thread = std::thread::spawn(move || {
        let mut send_times = Vec::new();
        for number in 0..count {
            send_times.push(started.elapsed());
            sender.send_to(&number.to_le_bytes(), to).unwrap();
            std::thread::sleep(Duration::from_millis(1));
        }
        send_times
    });
    let mut arrivals = Vec::new();
    let mut buffer = [0; 64];
    while let Ok(length) = socket.recv(&mut buffer) {
        assert_eq!(length, 4);
        arrivals.push((u32::from_le_bytes(buffer[..4].try_into().unwrap()), started.elapsed()));
    }
    let send_times = send_thread.join().unwrap();
    arrivals.into_iter().map(|(number, received_at)| received_at - send_times[number as usize]).collect()
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

/// Measures TCP throughput in bits per second.
fn measure_throughput(from: NetHost, to: NetHost, region: u8, duration: Duration) -> f64 {
    let listener = in_namespace(to, || Ok(TcpListener::bind(address(to, region))?)).unwrap();
    let receive_thread = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let (mut total_bytes, mut buffer) = (0u64, vec![0; 1 << 16]);
        let started = Instant::now();
        while let Ok(length @ 1..) = stream.read(&mut buffer) {
            total_bytes += length as u64;
        }
        total_bytes as f64 * 8.0 / started.elapsed().as_secs_f64()
    });
    let mut stream = in_namespace(from, || Ok(TcpStream::connect(address(to, region))?)).unwrap();
    let (block, deadline) = (vec![7; 1 << 16], Instant::now() + duration);
    while Instant::now() < deadline {
        stream.write_all(&block).unwrap();
    }
    drop(stream);
    receive_thread.join().unwrap()
}

fn start_network() -> Result<(HostLock, NetworkNamespaces, WanSimulator), ChaosError> {
    let lock = HostLock::acquire()?;
    let namespaces = NetworkNamespaces::create(&lock, &[2, 1])?;
    let relay =
        WanSimulator::start(&namespaces, 1, |_, _| LinkProfile::with_delay(Duration::from_millis(20)))?;
    Ok((lock, namespaces, relay))
}

#[test]
fn wan_matches_its_profile() {
    let Some((_lock, _namespaces, relay)) = unwrap_or_skip("wan_matches_its_profile", start_network()) else {
        return;
    };
    let server = spawn_echo_server(REGION_2_NODE, 2);
    let server_address = address(REGION_2_NODE, 2);
    let local_rtt = median({
        let local_echo_server = spawn_echo_server(NetHost::Node(1, 2), 1);
        let round_trip_times = measure_round_trips(REGION_1_NODE, address(NetHost::Node(1, 2), 1), 100);
        local_echo_server.join().unwrap();
        round_trip_times
    });
    assert!(local_rtt < Duration::from_millis(5), "within a region: {local_rtt:?}");
    server.join().unwrap();

    let server = spawn_echo_server(REGION_2_NODE, 2);
    let wan_rtt = measure_round_trips(REGION_1_NODE, server_address, 200);
    assert_eq!(wan_rtt.len(), 200, "nothing is lost on a sound line");
    let wan_rtt = median(wan_rtt);
    assert!((40..55).contains(&wan_rtt.as_millis()), "40 ms of delay give {wan_rtt:?}");

    relay.update_link(1, 2, |profile| profile.loss_fraction = 0.3);
    let reply_count = measure_round_trips(REGION_1_NODE, server_address, 1000).len();
    assert!((600..800).contains(&reply_count), "of 1000 with a loss of 0.3 came {reply_count}");
    relay.update_link(1, 2, |profile| {
        (profile.loss_fraction, profile.one_way_delay) = (0.0, Duration::from_millis(80))
    });
    let asymmetric_rtt = median(measure_round_trips(REGION_1_NODE, server_address, 100));
    assert!((100..115).contains(&asymmetric_rtt.as_millis()), "a direction is its own: {asymmetric_rtt:?}");
    server.join().unwrap();

    relay.update_all_links(|profile| profile.one_way_delay = Duration::from_millis(2));
    let unlimited_bits_per_sec = measure_throughput(REGION_1_NODE, REGION_2_NODE, 2, Duration::from_secs(2));
    relay.update_link(1, 2, |profile| profile.max_bits_per_sec = Some(10_000_000));
    let limited_bits_per_sec = measure_throughput(REGION_1_NODE, REGION_2_NODE, 2, Duration::from_secs(3));
    assert!((7.0e6..10.1e6).contains(&limited_bits_per_sec), "10 Mbit/s give {limited_bits_per_sec:.0}");
    print_uncaptured_line(&format!(
        "network: round trip near {local_rtt:.1?}, far {wan_rtt:.1?} (40 ms configured), {reply_count} of 1000 at loss 0.3, \
         {:.0} Mbit/s unbounded, {:.1} of 10 Mbit/s",
        unlimited_bits_per_sec / 1e6,
        limited_bits_per_sec / 1e6
    ));
}

#[test]
fn network_partition_is_one_way_and_heals() {
    let Some((_lock, _namespaces, relay)) =
        unwrap_or_skip("network_partition_is_one_way_and_heals", start_network())
    else {
        return;
    };
    let mut firewall = Firewall::default();
    let is_delivered = |from: NetHost, region: u8, to: NetHost, to_region: u8| {
        let server = in_namespace(to, || Ok(UdpSocket::bind(address(to, to_region))?)).unwrap();
        server.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        let socket = in_namespace(from, || Ok(UdpSocket::bind(address(from, region))?)).unwrap();
        let _ = socket.send_to(b"x", address(to, to_region));
        server.recv(&mut [0; 8]).is_ok()
    };
    let result = firewall.block(NetHost::node_address(1, 1), REGION_2_NODE, BlockMode::Drop);
    if unwrap_or_skip("network_partition_is_one_way_and_heals", result).is_none() {
        return;
    }
    assert!(!is_delivered(REGION_1_NODE, 1, REGION_2_NODE, 2), "cut");
    assert!(is_delivered(REGION_2_NODE, 2, REGION_1_NODE, 1), "the other direction");
    assert!(is_delivered(NetHost::Node(1, 2), 1, REGION_2_NODE, 2), "another's packets");
    firewall.unblock(NetHost::node_address(1, 1), REGION_2_NODE).unwrap();
    assert!(is_delivered(REGION_1_NODE, 1, REGION_2_NODE, 2), "healed");

    let _listener =
        in_namespace(REGION_2_NODE, || Ok(TcpListener::bind(address(REGION_2_NODE, 2))?)).unwrap();
    let mut open_connection =
        in_namespace(REGION_1_NODE, || Ok(TcpStream::connect(address(REGION_2_NODE, 2))?)).unwrap();
    // Let the open connection finish its TCP handshake before the firewall blocks it.
    std::thread::sleep(Duration::from_millis(100));
    firewall.block(NetHost::node_address(1, 1), REGION_2_NODE, BlockMode::Reset).unwrap();
    let started = Instant::now();
    let connect_result =
        in_namespace(REGION_1_NODE, || Ok(TcpStream::connect(address(REGION_2_NODE, 2)).map(drop)));
    let connect_error_kind = connect_result.unwrap().unwrap_err().kind();
    assert_eq!(connect_error_kind, ErrorKind::ConnectionRefused);
    assert!(started.elapsed() < Duration::from_secs(1), "a reset must arrive immediately");
    let _ = open_connection.write_all(b"x");
    assert_eq!(
        open_connection.read(&mut [0; 1]).unwrap_err().kind(),
        ErrorKind::ConnectionReset,
        "open ones too"
    );
    firewall.unblock_all().unwrap();
    assert!(in_namespace(REGION_1_NODE, || Ok(TcpStream::connect(address(REGION_2_NODE, 2))?)).is_ok());

    // A WAN outage blocks both directions and can be healed.
    relay.update_all_links(|profile| profile.is_up = false);
    assert!(
        !is_delivered(REGION_1_NODE, 1, REGION_2_NODE, 2)
            && !is_delivered(REGION_2_NODE, 2, REGION_1_NODE, 1)
    );
    relay.update_all_links(|profile| profile.is_up = true);
    assert!(is_delivered(REGION_1_NODE, 1, REGION_2_NODE, 2));
    assert!(relay.stats(1, 2).dropped_packets > 0 && relay.stats(1, 2).forwarded_packets > 0);
}
