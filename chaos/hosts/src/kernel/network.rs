//! TCP between the simulated hosts. A connection delivers its bytes in order, or ends with an error.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddrV4;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc::{EPOLLERR, EPOLLHUP, EPOLLIN, EPOLLOUT, EPOLLRDHUP};
use rand::RngExt as _;

use super::{Random, round_up};
use crate::control::{Host, Impairment, Usage};

const BASE_LATENCY: Duration = Duration::from_micros(200);
const MIN_RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);
/// The bytes that a socket may have sent and its peer has not read.
const WINDOW_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketId(usize);

#[derive(Debug)]
enum Segment {
    Syn,
    SynAck,
    Data(Vec<u8>),
    Fin,
    Reset,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Not connected yet. The server's end of a connection has this state until the SYN arrives.
    New,
    Listening(VecDeque<SocketId>),
    Open,
    Failed(Errno),
    Closed,
}

#[derive(Debug)]
struct Socket {
    state: State,
    address: SocketAddrV4,
    peer: Option<SocketId>,
    /// Segments on their way to the peer, with their earliest arrival times.
    in_flight: VecDeque<(Duration, Segment)>,
    unread_by_peer: usize,
    received: VecDeque<u8>,
    write_count: u64,
    written_bytes: u64,
    has_sent_fin: bool,
    has_received_fin: bool,
    keepalive_idle: Option<Duration>,
}

#[derive(Debug)]
pub struct Network {
    random: Random,
    resolution: Duration,
    sockets: Vec<Socket>,
    listeners: BTreeMap<SocketAddrV4, SocketId>,
    /// When to try to deliver the first segment of each socket.
    deliveries: BTreeSet<(Duration, SocketId)>,
    /// When to send a keepalive probe. Only a power loss schedules one, because other peers answer it or send a reset.
    probes: BTreeSet<(Duration, SocketId)>,
    impairments: Vec<(Impairment, Duration)>,
    powered_off: BTreeSet<Host>,
    /// The sockets whose readiness may have changed. The caller drains this list.
    pub changed: Vec<SocketId>,
}

impl Network {
    pub fn new(random: Random, resolution: Duration) -> Self {
        let (sockets, listeners, deliveries, probes, impairments, powered_off, changed) = Default::default();
        Self { random, resolution, sockets, listeners, deliveries, probes, impairments, powered_off, changed }
    }

    pub fn socket(&mut self, host: Host) -> SocketId {
        let id = SocketId(self.sockets.len());
        self.sockets.push(Socket {
            state: State::New,
            address: SocketAddrV4::new(host, 0x8000 | id.0 as u16),
            peer: None,
            in_flight: VecDeque::new(),
            unread_by_peer: 0,
            received: VecDeque::new(),
            write_count: 0,
            written_bytes: 0,
            has_sent_fin: false,
            has_received_fin: false,
            keepalive_idle: None,
        });
        id
    }

    fn add_peer(&mut self, id: SocketId, address: SocketAddrV4) -> SocketId {
        let peer = self.socket(*address.ip());
        self.sockets[id.0].peer = Some(peer);
        self.sockets[peer.0].peer = Some(id);
        self.sockets[peer.0].address = address;
        peer
    }

    pub fn socket_pair(&mut self, host: Host) -> [SocketId; 2] {
        let first = self.socket(host);
        let pair = [first, self.add_peer(first, SocketAddrV4::new(host, 0))];
        pair.iter().for_each(|id| self.sockets[id.0].state = State::Open);
        pair
    }

    pub fn bind(&mut self, id: SocketId, address: SocketAddrV4) -> Result<(), Errno> {
        let own = &mut self.sockets[id.0].address;
        if !address.ip().is_unspecified() && address.ip() != own.ip() {
            return Err(Errno::EADDRNOTAVAIL);
        }
        if address.port() != 0 {
            own.set_port(address.port());
        }
        if self.listeners.contains_key(own) { Err(Errno::EADDRINUSE) } else { Ok(()) }
    }

    pub fn listen(&mut self, id: SocketId) {
        self.sockets[id.0].state = State::Listening(VecDeque::new());
        self.listeners.insert(self.address(id), id);
    }

    pub fn accept(&mut self, id: SocketId) -> Result<SocketId, Errno> {
        let State::Listening(backlog) = &mut self.sockets[id.0].state else { return Err(Errno::EINVAL) };
        backlog.pop_front().ok_or(Errno::EAGAIN)
    }

    pub fn connect(&mut self, id: SocketId, address: SocketAddrV4, now: Duration) {
        self.add_peer(id, address);
        self.transmit(id, Segment::Syn, now);
    }

    pub fn keep_alive(&mut self, id: SocketId, idle: Duration) {
        self.sockets[id.0].keepalive_idle = Some(idle);
    }

    pub fn address(&self, id: SocketId) -> SocketAddrV4 {
        self.sockets[id.0].address
    }

    pub fn peer_address(&self, id: SocketId) -> Result<SocketAddrV4, Errno> {
        self.sockets[id.0].peer.map(|peer| self.address(peer)).ok_or(Errno::ENOTCONN)
    }

    pub fn error(&self, id: SocketId) -> Option<Errno> {
        if let State::Failed(error) = self.sockets[id.0].state { Some(error) } else { None }
    }

    pub fn send(&mut self, id: SocketId, bytes: &[u8], now: Duration) -> Result<usize, Errno> {
        let socket = &mut self.sockets[id.0];
        if socket.state != State::Open || socket.has_sent_fin {
            return Err(Errno::EPIPE);
        }
        if socket.unread_by_peer == WINDOW_BYTES {
            return Err(Errno::EAGAIN);
        }
        let length = bytes.len().min(WINDOW_BYTES - socket.unread_by_peer);
        socket.unread_by_peer += length;
        socket.write_count += 1;
        socket.written_bytes += length as u64;
        self.transmit(id, Segment::Data(bytes[..length].to_vec()), now);
        Ok(length)
    }

    pub fn receive(&mut self, id: SocketId, limit: usize, is_peek: bool) -> Result<Vec<u8>, Errno> {
        let error = self.error(id);
        let socket = &mut self.sockets[id.0];
        let peer = socket.peer.ok_or(Errno::ENOTCONN)?;
        if socket.received.is_empty() && !socket.has_received_fin {
            return Err(error.unwrap_or(Errno::EAGAIN));
        }
        let bytes: Vec<u8> = socket.received.iter().take(limit).copied().collect();
        if !is_peek {
            socket.received.drain(..bytes.len());
            if self.sockets[peer.0].unread_by_peer == WINDOW_BYTES {
                self.changed.push(peer);
            }
            self.sockets[peer.0].unread_by_peer -= bytes.len();
        }
        Ok(bytes)
    }

    pub fn shut_down_writes(&mut self, id: SocketId, now: Duration) {
        let socket = &mut self.sockets[id.0];
        if socket.state == State::Open && !std::mem::replace(&mut socket.has_sent_fin, true) {
            self.transmit(id, Segment::Fin, now);
        }
    }

    pub fn close(&mut self, id: SocketId, now: Duration) {
        if std::mem::take(&mut self.sockets[id.0].received).is_empty() {
            self.shut_down_writes(id, now);
        } else {
            self.transmit(id, Segment::Reset, now);
        }
        match std::mem::replace(&mut self.sockets[id.0].state, State::Closed) {
            State::New => self.sockets[id.0].in_flight.clear(),
            State::Listening(backlog) => {
                self.listeners.remove(&self.address(id));
                backlog.into_iter().for_each(|connection| self.close(connection, now));
            }
            _ => {}
        }
    }

    /// Returns the epoll events that apply to a socket.
    pub fn readiness(&self, id: SocketId) -> i32 {
        let socket = &self.sockets[id.0];
        let events_if = |condition: bool, events| if condition { events } else { 0 };
        match &socket.state {
            State::New | State::Closed => 0,
            State::Listening(backlog) => events_if(!backlog.is_empty(), EPOLLIN),
            State::Failed(_) => EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLHUP | EPOLLERR,
            State::Open => {
                events_if(!socket.received.is_empty(), EPOLLIN)
                    | events_if(socket.has_received_fin, EPOLLIN | EPOLLRDHUP)
                    | events_if(socket.unread_by_peer < WINDOW_BYTES, EPOLLOUT)
            }
        }
    }

    /// Returns the traffic from `host` to other hosts, except `ignored`.
    pub fn usage_of(&self, host: Host, ignored: Host) -> Usage {
        let mut usage = Usage::default();
        for socket in self.sockets.iter().filter(|socket| *socket.address.ip() == host) {
            if socket.peer.is_some_and(|peer| ![host, ignored].contains(self.address(peer).ip())) {
                usage.connections += u64::from(socket.state == State::Open);
                usage.sent_messages += socket.write_count;
                usage.sent_bytes += socket.written_bytes;
            }
        }
        usage
    }

    pub fn impair(&mut self, impairment: Impairment, until: Duration) {
        self.impairments.push((impairment, until));
    }

    /// Silences a host, whose sockets must be closed already.
    pub fn power_off(&mut self, host: Host, now: Duration) {
        self.powered_off.insert(host);
        let sockets = self.sockets.iter_mut().filter(|socket| *socket.address.ip() == host);
        sockets.for_each(|socket| socket.in_flight.clear());
        for (index, socket) in self.sockets.iter().enumerate() {
            if socket.state == State::Open && self.route(SocketId(index))[1] == host {
                self.probes.extend(socket.keepalive_idle.map(|idle| (now + idle, SocketId(index))));
            }
        }
    }

    pub fn power_on(&mut self, host: Host) {
        self.powered_off.remove(&host);
    }

    /// Resets both ends of each connection between `host` and another host.
    pub fn reset_connections(&mut self, host: Host) {
        for id in (0..self.sockets.len()).map(SocketId) {
            if self.sockets[id.0].state == State::Open
                && self.route(id).iter().filter(|&&end| end == host).count() == 1
            {
                self.fail(id, Errno::ECONNRESET);
            }
        }
    }

    fn fail(&mut self, id: SocketId, error: Errno) {
        self.sockets[id.0].state = State::Failed(error);
        self.sockets[id.0].in_flight.clear();
        self.changed.push(id);
    }

    fn route(&self, id: SocketId) -> [Host; 2] {
        [*self.address(id).ip(), *self.peer_address(id).expect("the socket has a peer").ip()]
    }

    fn added_latencies(&self, id: SocketId, now: Duration) -> impl Iterator<Item = Option<Duration>> {
        let [from, to] = self.route(id);
        let current = self.impairments.iter().filter(move |(impairment, until)| {
            now < *until && from != to && impairment.from.contains(&from) && impairment.to.contains(&to)
        });
        current.map(|(impairment, _)| impairment.added_latency)
    }

    fn transmit(&mut self, id: SocketId, segment: Segment, now: Duration) {
        let latency = BASE_LATENCY + self.added_latencies(id, now).flatten().sum();
        let arrival = now + latency * self.random.random_range(90..110) / 100;
        let arrival = if latency > self.resolution { round_up(arrival, self.resolution) } else { arrival };
        let in_flight = &mut self.sockets[id.0].in_flight;
        if in_flight.is_empty() {
            self.deliveries.insert((arrival, id));
        }
        in_flight.push_back((arrival, segment));
    }

    pub fn next_delivery(&self) -> Option<Duration> {
        self.deliveries.first().into_iter().chain(self.probes.first()).map(|&(time, _)| time).min()
    }

    /// Delivers the segments that are due.
    pub fn step(&mut self, now: Duration) {
        while let Some(&(time, id)) = self.probes.first()
            && time <= now
        {
            self.probes.pop_first();
            if self.sockets[id.0].state == State::Open {
                self.transmit(id, Segment::Data(Vec::new()), now);
            }
        }
        while let Some(&(time, id)) = self.deliveries.first()
            && time <= now
        {
            self.deliveries.pop_first();
            let is_cut = self.powered_off.contains(&self.route(id)[1])
                || self.added_latencies(id, now).any(|latency| latency.is_none());
            while let Some((_, segment)) =
                self.sockets[id.0].in_flight.pop_front_if(|(arrival, _)| !is_cut && *arrival <= now)
            {
                self.deliver(self.sockets[id.0].peer.expect("the socket has a peer"), segment, now);
            }
            if let Some(&(arrival, _)) = self.sockets[id.0].in_flight.front() {
                // Waiting for as long as the segment is overdue gives TCP's exponential back-off.
                let retry = now.checked_sub(arrival).map(|overdue| now + overdue + MIN_RETRANSMISSION_DELAY);
                self.deliveries.insert((retry.unwrap_or(arrival), id));
            }
        }
    }

    fn deliver(&mut self, id: SocketId, segment: Segment, now: Duration) {
        self.changed.push(id);
        let socket = &mut self.sockets[id.0];
        match (segment, &socket.state, self.listeners.get(&socket.address)) {
            (Segment::Syn, _, Some(&listener)) => {
                socket.state = State::Open;
                if let State::Listening(backlog) = &mut self.sockets[listener.0].state {
                    backlog.push_back(id);
                }
                self.changed.push(listener);
                self.transmit(id, Segment::SynAck, now);
            }
            (Segment::SynAck, State::New, _) => socket.state = State::Open,
            (Segment::Data(bytes), State::Open, _) => socket.received.extend(bytes),
            (Segment::Fin, ..) => socket.has_received_fin = true,
            (Segment::Reset, State::New, _) => self.fail(id, Errno::ECONNREFUSED),
            (Segment::Reset, State::Open, _) => self.fail(id, Errno::ECONNRESET),
            (Segment::Reset, ..) => {}
            _ => self.transmit(id, Segment::Reset, now),
        }
    }
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;
