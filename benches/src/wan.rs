//! Connects two regions in separate network namespaces through the WAN simulator, which applies the same delay and loss
//! to every system. Client traffic does not cross the WAN.

use std::net::IpAddr;
use std::time::Duration;

use meridian_chaos_live::HostLock;
use meridian_chaos_live::error::ChaosError;
use meridian_chaos_live::net::{self, NetworkNamespaces, enter_namespace};
use meridian_chaos_live::wan::{LinkProfile, WanSimulator};

use crate::error::BenchError;
use crate::plan::{Topology, WanLink};
use crate::site::RegionSite;

const WAN_RANDOM_SEED: u64 = 7;
const NODES_PER_REGION: [u8; 2] = [1, 1];
const PARTS_PER_MILLION: f64 = 1_000_000.0;

/// The simulated network, which is removed on drop.
#[derive(Debug)]
pub struct Wan {
    /// One site per region.
    pub sites: Vec<RegionSite>,
    // Must be dropped before the namespaces, because the simulator's devices are inside them.
    _wan_simulator: WanSimulator,
    _namespaces: NetworkNamespaces,
    _lock: HostLock,
}

impl Wan {
    /// Creates the namespaces and starts the WAN simulator.
    ///
    /// # Errors
    /// Fails if namespaces or TUN devices are unavailable.
    pub fn create(link: WanLink) -> Result<Self, BenchError> {
        let lock = HostLock::acquire().map_err(wan_unavailable_error)?;
        let namespaces =
            NetworkNamespaces::create(&lock, &NODES_PER_REGION).map_err(wan_unavailable_error)?;
        let profile = LinkProfile {
            loss_fraction: f64::from(link.loss_ppm) / PARTS_PER_MILLION,
            // Allow packets to queue for longer than the link delay, so that the queue drops none and only the
            // configured packet loss occurs.
            max_queue_delay: Duration::from_secs(2),
            ..LinkProfile::with_delay(link.round_trip() / 2)
        };
        let relay = WanSimulator::start(&namespaces, WAN_RANDOM_SEED, |_, _| profile)
            .map_err(wan_unavailable_error)?;
        let regions = Topology::TwoRegionsOverWan(link).regions();
        let make_site = |(number, region): (u8, &&'static str)| RegionSite {
            region,
            address: IpAddr::V4(net::NetHost::node_address(number, 1)),
            network_namespace: Some(net::NetHost::Node(number, 1).namespace()),
        };
        let sites = (1..).zip(regions).map(make_site).collect();
        Ok(Self { sites, _wan_simulator: relay, _namespaces: namespaces, _lock: lock })
    }

    /// Runs `work` to completion in the clients' network namespace.
    ///
    /// # Errors
    /// Fails if a thread cannot enter the namespace or `work` fails.
    pub fn run_in_client_namespace<T: Send, F: Future<Output = Result<T, BenchError>>>(
        &self,
        work: impl FnOnce() -> F + Send,
    ) -> Result<T, BenchError> {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                enter_namespace(net::NetHost::Clients).map_err(wan_unavailable_error)?;
                let runtime = tokio::runtime::Builder::new_multi_thread()
                    .enable_all()
                    .on_thread_start(|| {
                        if let Err(error) = enter_namespace(net::NetHost::Clients) {
                            // Abort, because outside the network namespace this thread's sockets would use the host's
                            // network and bypass the simulated WAN.
                            eprintln!("a client's thread cannot enter its namespace: {error}");
                            std::process::abort();
                        }
                    })
                    .build()
                    .map_err(crate::error::wrap_io_error("start a runtime"))?;
                runtime.block_on(work())
            });
            thread.join().unwrap_or_else(|_| Err(BenchError::other("a thread within a namespace panicked")))
        })
    }
}

fn wan_unavailable_error(error: ChaosError) -> BenchError {
    BenchError::other(format!("no WAN can be simulated here: {error}"))
}
