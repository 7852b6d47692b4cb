//! A TCP proxy for all peer traffic between single-node regions. It can simulate a network partition while the nodes
//! run, and record the traffic.
//!
//! The proxy recognises the node that opened a connection by the disk UUID in the node's greeting.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use meridian_chaos::{TestCluster, reserve_free_ports};
use meridian_sdk::{Client, ClientOptions};

/// A handle to the proxy. The proxy keeps running after a drop, until the test process exits.
#[derive(Clone)]
pub struct PeerProxy(Arc<Mutex<ProxyState>>);

#[derive(Default)]
struct ProxyState {
    is_partitioned: bool,
    /// Pairs of nodes that cannot connect to each other.
    cut_pairs: Vec<[String; 2]>,
    /// Both sockets of each proxied connection, kept so that `cut` can close them.
    sockets: Vec<TcpStream>,
    /// The disk UUID of each node. Traffic is recorded only if this is not empty.
    disk_uuids: BTreeMap<String, String>,
    connections: Vec<Recording>,
}

/// The traffic of one connection.
struct Recording {
    server: String,
    /// The node that opened the connection, once it has sent its greeting.
    client: Option<String>,
    /// The bytes to the server, and the bytes from it.
    bytes: [Vec<u8>; 2],
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

impl ProxyState {
    fn close_sockets(&mut self) {
        for socket in self.sockets.drain(..) {
            // Ignore errors, because the connection may already be closed.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Records bytes of a connection, and returns whether they may pass.
    fn record(&mut self, connection: usize, direction: usize, bytes: &[u8]) -> bool {
        let recording = &mut self.connections[connection];
        if !self.disk_uuids.is_empty() {
            recording.bytes[direction].extend_from_slice(bytes);
        }
        if recording.client.is_none() {
            // Only the first UUID is the greeting's. Catalog entries contain those of other nodes.
            let sent = String::from_utf8_lossy(&recording.bytes[0]);
            let found = self.disk_uuids.iter().filter_map(|(node, uuid)| Some((sent.find(uuid)?, node)));
            recording.client = found.min().map(|(_, node)| node.clone());
        }
        let joins = |server: &String, client: &String| {
            recording.server == *server && recording.client.as_ref() == Some(client)
        };
        self.cut_pairs.iter().all(|[first, second]| !joins(first, second) && !joins(second, first))
    }
}

impl PeerProxy {
    /// Restarts each node of a running cluster behind the proxy, which takes over its peer address.
    pub fn install(cluster: &mut TestCluster) -> Self {
        let proxy = Self(Arc::default());
        let nodes = cluster.node_names();
        nodes.iter().for_each(|node| cluster.terminate(node));
        nodes.iter().for_each(|node| proxy.add_node(cluster, node));
        nodes.iter().for_each(|node| cluster.spawn_node(node));
        nodes.iter().for_each(|node| cluster.wait_ready(node));
        proxy
    }

    /// Takes over the peer address of a stopped node.
    pub fn add_node(&self, cluster: &TestCluster, node: &str) {
        let backend = SocketAddr::from((Ipv4Addr::LOCALHOST, reserve_free_ports(1)[0]));
        let mut peer_address = String::new();
        cluster.edit_config(node, |config| {
            let listen_section = config["listen"].as_table_mut().expect("a section");
            let previous = listen_section.insert("peer".to_owned(), backend.to_string().into());
            peer_address = previous.as_ref().and_then(toml::Value::as_str).expect("an address").to_owned();
        });
        let listener = TcpListener::bind(peer_address).expect("the node has released its port");
        let (proxy, node) = (self.clone(), node.to_owned());
        std::thread::spawn(move || {
            for inbound in listener.incoming().flatten() {
                let Ok(outbound) = TcpStream::connect(backend) else { continue };
                let _ = proxy.relay(&node, &inbound, &outbound);
            }
        });
    }

    fn state(&self) -> MutexGuard<'_, ProxyState> {
        self.0.lock().expect("the lock is not poisoned")
    }

    /// Records all traffic from now on. Closes the open connections, so that the nodes greet each other again.
    pub fn start_recording(&self, cluster: &TestCluster) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let topology = runtime.block_on(async {
            let endpoints = cluster.endpoints(&cluster.regions()[0]);
            Client::connect(endpoints, ClientOptions::default())?.admin().topology().await
        });
        let nodes = topology.expect("the topology").nodes.into_iter();
        let mut state = self.state();
        state.disk_uuids = nodes.map(|node| (cluster.node_name(node.id), node.disk_uuid)).collect();
        state.close_sockets();
    }

    /// Whether `text` was on any recorded connection to or from `node`.
    pub fn has_seen(&self, node: &str, text: &str) -> bool {
        let state = self.state();
        let is_of_node =
            |recording: &&Recording| recording.server == node || recording.client.as_deref() == Some(node);
        let mut traffic = state.connections.iter().filter(is_of_node).flat_map(|recording| &recording.bytes);
        traffic.any(|bytes| contains(bytes, text))
    }

    /// Simulates a network partition: closes all connections and drops new ones.
    pub fn cut(&self) {
        let mut state = self.state();
        state.is_partitioned = true;
        state.close_sockets();
    }

    /// Drops the connections between two nodes. Requires [`PeerProxy::start_recording`].
    pub fn cut_between(&self, first: &str, second: &str) {
        self.state().cut_pairs.push([first, second].map(str::to_owned));
    }

    /// Accepts new connections again.
    pub fn heal_partition(&self) {
        let mut state = self.state();
        (state.is_partitioned, state.cut_pairs) = (false, Vec::new());
    }

    /// Starts threads that copy bytes in both directions until one side closes. Starts none during a simulated network
    /// partition.
    fn relay(&self, server: &str, inbound: &TcpStream, outbound: &TcpStream) -> io::Result<()> {
        let mut state = self.state();
        if state.is_partitioned {
            return Ok(());
        }
        let connection = state.connections.len();
        state.connections.push(Recording {
            server: server.to_owned(),
            client: None,
            bytes: Default::default(),
        });
        for (direction, (from, to)) in [(inbound, outbound), (outbound, inbound)].into_iter().enumerate() {
            from.set_nodelay(true)?;
            state.sockets.push(from.try_clone()?);
            let (mut from, mut to, proxy) = (from.try_clone()?, to.try_clone()?, self.clone());
            std::thread::spawn(move || {
                let mut buffer = vec![0; 64 * 1024];
                while let Ok(length @ 1..) = from.read(&mut buffer) {
                    let may_pass = proxy.state().record(connection, direction, &buffer[..length]);
                    if !may_pass || to.write_all(&buffer[..length]).is_err() {
                        break;
                    }
                }
                let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            });
        }
        Ok(())
    }
}
