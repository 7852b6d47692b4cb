//! A TCP proxy for all peer traffic between single-node regions. It can simulate a network partition while the nodes
//! run.

use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use meridian_chaos::{TestCluster, free_ports};

/// A handle to the proxy. The proxy keeps running after a drop, until the test process exits.
pub struct PeerProxy(Arc<Mutex<ProxyState>>);

#[derive(Default)]
struct ProxyState {
    is_partitioned: bool,
    /// Both sockets of each proxied connection, kept so that `cut` can close them.
    sockets: Vec<TcpStream>,
}

impl PeerProxy {
    /// Restarts each node of a running cluster behind the proxy, which takes over its peer address.
    pub fn install(cluster: &mut TestCluster) -> Self {
        let proxy = Self(Arc::default());
        let nodes = cluster.node_names();
        nodes.iter().for_each(|node| cluster.terminate(node));
        for (node, port) in nodes.iter().zip(free_ports(nodes.len())) {
            let backend = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let id = i64::from(cluster.node_id(node));
            let mut advertised_address = String::new();
            cluster.edit_config(node, |config| {
                let founder_nodes = config["cluster"]["nodes"].as_array().expect("the founders");
                let node_row = founder_nodes
                    .iter()
                    .find(|row| row["id"].as_integer() == Some(id))
                    .expect("the node is a founder");
                advertised_address = node_row["peer"].as_str().expect("an address").replace("http://", "");
                let listen_section = config["listen"].as_table_mut().expect("a section");
                listen_section.insert("peer".to_owned(), backend.to_string().into());
            });
            proxy.forward(&advertised_address, backend);
        }
        nodes.iter().for_each(|node| cluster.launch(node));
        nodes.iter().for_each(|node| cluster.wait_ready(node));
        proxy
    }

    fn forward(&self, from: &str, to: SocketAddr) {
        let listener = TcpListener::bind(from).expect("the node has released its port");
        let state = Arc::clone(&self.0);
        std::thread::spawn(move || {
            for inbound in listener.incoming().flatten() {
                let Ok(outbound) = TcpStream::connect(to) else { continue };
                let _ = relay(&inbound, &outbound, &state);
            }
        });
    }

    /// Simulates a network partition: closes all connections and drops new ones.
    pub fn cut(&self) {
        let mut state = self.0.lock().expect("the lock is not poisoned");
        state.is_partitioned = true;
        for socket in state.sockets.drain(..) {
            // Ignore errors, because the connection may already be closed.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Accepts new connections again.
    pub fn heal_partition(&self) {
        self.0.lock().expect("the lock is not poisoned").is_partitioned = false;
    }
}

/// Starts threads that copy bytes in both directions until one side closes. Starts none during a simulated network
/// partition.
fn relay(inbound: &TcpStream, outbound: &TcpStream, state: &Mutex<ProxyState>) -> io::Result<()> {
    let mut state = state.lock().expect("the lock is not poisoned");
    if state.is_partitioned {
        return Ok(());
    }
    for (from, to) in [(inbound, outbound), (outbound, inbound)] {
        from.set_nodelay(true)?;
        state.sockets.push(from.try_clone()?);
        let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
        std::thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
        });
    }
    Ok(())
}
