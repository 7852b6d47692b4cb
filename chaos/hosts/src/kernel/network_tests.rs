//! Tests of the simulated TCP connections.

use rand::SeedableRng as _;

use super::*;

const CLIENT: Host = Host::new(127, 0, 0, 1);
const SERVER: Host = Host::new(127, 0, 0, 2);
const ADDRESS: SocketAddrV4 = SocketAddrV4::new(SERVER, 80);

fn run_until(network: &mut Network, seconds: u64) -> Duration {
    while let Some(time) = network.next_delivery().filter(|time| time.as_secs() < seconds) {
        network.step(time);
    }
    Duration::from_secs(seconds)
}

fn connected() -> (Network, SocketId, SocketId, Duration) {
    let mut network = Network::new(Random::seed_from_u64(1), Duration::ZERO);
    let (listener, client) = (network.socket(SERVER), network.socket(CLIENT));
    network.bind(listener, ADDRESS).unwrap();
    network.listen(listener);
    network.connect(client, ADDRESS, Duration::ZERO);
    let now = run_until(&mut network, 1);
    let server = network.accept(listener).unwrap();
    network.close(listener, now);
    (network, client, server, now)
}

#[test]
fn closed_port_refuses_connections() {
    let (mut network, _, _, now) = connected();
    let client = network.socket(CLIENT);
    network.connect(client, ADDRESS, now);
    run_until(&mut network, 2);
    assert_eq!(network.error(client), Some(Errno::ECONNREFUSED));
}

#[test]
fn one_way_partition_delays_one_direction_and_keeps_the_order() {
    let (mut network, client, server, now) = connected();
    network.impair(Impairment { from: vec![CLIENT], to: vec![SERVER], added_latency: None }, now * 5);
    (0..100).for_each(|byte| assert_eq!(network.send(client, &[byte], now), Ok(1)));
    network.shut_down_writes(client, now);
    network.send(server, b"reply", now).unwrap();
    run_until(&mut network, 5);
    assert_eq!(network.receive(client, 999, false).unwrap(), b"reply");
    assert_eq!(network.receive(server, 999, false), Err(Errno::EAGAIN));
    run_until(&mut network, 10);
    assert_eq!(network.receive(server, 999, false), Ok((0..100).collect()));
    assert_eq!(network.receive(server, 999, false), Ok(vec![]));
}

#[test]
fn sender_waits_for_a_slow_reader() {
    let (mut network, client, server, now) = connected();
    assert_eq!(network.send(client, &vec![0; WINDOW_BYTES + 1], now), Ok(WINDOW_BYTES));
    let now = run_until(&mut network, 2);
    network.receive(server, 1, true).unwrap();
    assert_eq!(network.send(client, b"more", now), Err(Errno::EAGAIN));
    network.changed.clear();
    network.receive(server, 1, false).unwrap();
    assert_eq!((network.readiness(client), network.changed), (EPOLLOUT, vec![client]));
}

#[test]
fn peer_notices_a_power_loss_only_after_the_restart() {
    let (mut network, client, server, now) = connected();
    network.close(server, now);
    network.power_off(SERVER, now);
    network.send(client, b"request", now).unwrap();
    run_until(&mut network, 5);
    assert_eq!(network.receive(client, 1, false), Err(Errno::EAGAIN));
    network.power_on(SERVER);
    run_until(&mut network, 10);
    assert_eq!(network.receive(client, 1, false), Err(Errno::ECONNRESET));
}

#[test]
fn idle_peer_notices_a_power_loss_only_with_keepalive() {
    for (idle, expected) in [(None, None), (Some(Duration::from_secs(5)), Some(Errno::ECONNRESET))] {
        let (mut network, client, server, now) = connected();
        idle.into_iter().for_each(|idle| network.keep_alive(client, idle));
        network.close(server, now);
        network.power_off(SERVER, now);
        network.power_on(SERVER);
        run_until(&mut network, 5);
        assert_eq!(network.error(client), None);
        run_until(&mut network, 7);
        assert_eq!(network.error(client), expected);
    }
}

#[test]
fn reset_fails_both_ends_and_spares_local_sockets() {
    let (mut network, client, server, _) = connected();
    let [local, _] = network.socket_pair(SERVER);
    network.reset_connections(SERVER);
    let reset = Some(Errno::ECONNRESET);
    assert_eq!([client, server, local].map(|socket| network.error(socket)), [reset, reset, None]);
}
