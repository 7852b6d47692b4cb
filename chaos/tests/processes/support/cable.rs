//! A TCP proxy for all peer traffic between single-node regions, which can be cut while the nodes run.

use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use meridian_chaos::{World, free_ports};

/// A handle to the proxy. The proxy keeps running after a drop, until the test process exits.
pub struct Cable(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    is_cut: bool,
    /// Both ends of each connection.
    ends: Vec<TcpStream>,
}

impl Cable {
    /// Restarts each node of a running cluster behind the proxy, which takes over its peer address.
    pub fn lay(world: &mut World) -> Self {
        let cable = Self(Arc::default());
        let nodes = world.names();
        nodes.iter().for_each(|node| world.terminate(node));
        for (node, port) in nodes.iter().zip(free_ports(nodes.len())) {
            let behind = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let id = i64::from(world.id_of(node));
            let mut known = String::new();
            world.edit_config(node, |config| {
                let rows = config["cluster"]["nodes"].as_array().expect("the founders");
                let own = rows.iter().find(|row| row["id"].as_integer() == Some(id)).expect("the node is a founder");
                known = own["peer"].as_str().expect("an address").replace("http://", "");
                let listen = config["listen"].as_table_mut().expect("a section");
                listen.insert("peer".to_owned(), behind.to_string().into());
            });
            cable.forward(&known, behind);
        }
        nodes.iter().for_each(|node| world.launch(node));
        nodes.iter().for_each(|node| world.wait_ready(node));
        cable
    }

    fn forward(&self, from: &str, to: SocketAddr) {
        let listener = TcpListener::bind(from).expect("the node has released its port");
        let state = Arc::clone(&self.0);
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(to) else { continue };
                let _ = connect(&near, &far, &state);
            }
        });
    }

    /// Closes all connections and drops new ones.
    pub fn cut(&self) {
        let mut state = self.0.lock().expect("the lock is not poisoned");
        state.is_cut = true;
        for end in state.ends.drain(..) {
            // The connection may already be closed.
            let _ = end.shutdown(Shutdown::Both);
        }
    }

    /// Accepts new connections again.
    pub fn heal(&self) {
        self.0.lock().expect("the lock is not poisoned").is_cut = false;
    }
}

/// Copies bytes in both directions until one side closes. Does nothing while the proxy is cut.
fn connect(near: &TcpStream, far: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut state = state.lock().expect("the lock is not poisoned");
    if state.is_cut {
        return Ok(());
    }
    for (from, to) in [(near, far), (far, near)] {
        from.set_nodelay(true)?;
        state.ends.push(from.try_clone()?);
        let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
        std::thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
        });
    }
    Ok(())
}
