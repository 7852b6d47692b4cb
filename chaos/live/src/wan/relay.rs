//! Relays packets between regions. Each region's router has a TUN device, with one thread that reads it and one that
//! writes packets when they are due.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tun_rs::{DeviceBuilder, InterruptEvent, SyncDevice};

use crate::error::{ChaosError, Context as _};
use crate::net::{NetHost, NetworkNamespaces, add_wan_route, in_namespace, region_of_address};
use crate::wan::{Link, LinkProfile, LinkStats};

const TUN_DEVICE_NAME: &str = "wan0";
const MTU: u16 = 1500;
/// The transmit queue length of each network device, in packets. This is the Linux maximum, which exceeds what a
/// connection has in flight. With the default of 500, bursts lose packets whatever loss rate the WAN profile sets.
const TRANSMIT_QUEUE_MAX_PACKETS: u32 = 32 * 1024 - 1;
/// Maximum time until a thread notices the stop signal.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first 20 bytes of an IPv4 packet contain its TTL and addresses.
const IPV4_HEADER_BYTES: usize = 20;

/// The WAN between a cluster's regions. Its threads stop on drop, and the devices are removed with their namespaces.
#[derive(Debug)]
pub struct WanSimulator {
    links: LinksByRegionPair,
    tun_devices: BTreeMap<u8, Arc<RegionTunDevice>>,
    stop_signal: Arc<StopSignal>,
    threads: Vec<JoinHandle<()>>,
}

type LinksByRegionPair = Arc<BTreeMap<(u8, u8), Mutex<Link>>>;

struct StopSignal {
    is_requested: AtomicBool,
    interrupt_event: InterruptEvent,
}

impl std::fmt::Debug for StopSignal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StopSignal").field("requested", &self.is_requested).finish_non_exhaustive()
    }
}

/// A region's TUN device and the packets waiting to be delivered to it.
struct RegionTunDevice {
    device: SyncDevice,
    queue: Mutex<DeliveryQueue>,
    wakeup: Condvar,
}

impl std::fmt::Debug for RegionTunDevice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegionEndpoint").finish_non_exhaustive()
    }
}

/// The packets in flight to one region, in one FIFO queue per source region.
#[derive(Default)]
struct DeliveryQueue {
    packets_by_source: BTreeMap<u8, VecDeque<(Instant, Vec<u8>)>>,
    /// Reusable buffers, because allocating one per packet costs more than forwarding it.
    buffer_pool: Vec<Vec<u8>>,
}

impl DeliveryQueue {
    /// Queues a packet. Returns `true` if no other packet from region `from` is queued, in which case the earliest
    /// delivery time may have changed.
    fn push(&mut self, from: u8, due: Instant, packet: &[u8]) -> bool {
        let mut buffer = self.buffer_pool.pop().unwrap_or_default();
        buffer.clear();
        buffer.extend_from_slice(packet);
        let packets = self.packets_by_source.entry(from).or_default();
        packets.push_back((due, buffer));
        packets.len() == 1
    }

    /// Returns the delivery time and source region of the next packet.
    fn next_delivery(&self) -> Option<(Instant, u8)> {
        self.packets_by_source.iter().filter_map(|(from, packets)| Some((packets.front()?.0, *from))).min()
    }
}

impl WanSimulator {
    /// Connects all regions, with `profile(from, to)` for each direction.
    ///
    /// # Errors
    /// Returns [`ChaosError::ScenarioSkipped`] without TUN support.
    pub fn start(
        namespaces: &NetworkNamespaces,
        seed: u64,
        profile: impl Fn(u8, u8) -> LinkProfile,
    ) -> Result<Self, ChaosError> {
        let regions: Vec<u8> = namespaces.regions().collect();
        let now = Instant::now();
        let pairs = regions.iter().flat_map(|from| regions.iter().map(move |to| (*from, *to)));
        let links = pairs.filter(|(from, to)| from != to);
        let links: LinksByRegionPair = Arc::new(
            links.map(|(from, to)| ((from, to), Mutex::new(Link::new(profile(from, to), now)))).collect(),
        );
        let mut tun_devices = BTreeMap::new();
        for region in &regions {
            let device = in_namespace(NetHost::Router(*region), open_tun_device)?;
            add_wan_route(*region, TUN_DEVICE_NAME)?;
            tun_devices.insert(
                *region,
                Arc::new(RegionTunDevice { device, queue: Mutex::default(), wakeup: Condvar::new() }),
            );
        }
        let interrupt_event = InterruptEvent::new().context("an event for the relay")?;
        let stop_signal = Arc::new(StopSignal { is_requested: AtomicBool::new(false), interrupt_event });
        let mut relay = Self { links, tun_devices, stop_signal, threads: Vec::new() };
        for region in regions {
            relay.spawn_region_threads(region, seed)?;
        }
        Ok(relay)
    }

    fn spawn_region_threads(&mut self, region: u8, seed: u64) -> Result<(), ChaosError> {
        let (links, endpoints, stop) =
            (Arc::clone(&self.links), self.tun_devices.clone(), Arc::clone(&self.stop_signal));
        let rng = StdRng::seed_from_u64(seed ^ u64::from(region));
        let run_read_loop = move || read_packets_loop(region, &links, &endpoints, &stop, rng);
        let (endpoint, stop) = (Arc::clone(&self.tun_devices[&region]), Arc::clone(&self.stop_signal));
        let run_writer = move || deliver_packets_loop(&endpoint, &stop);
        for (name, work) in
            [("reads", Box::new(run_read_loop) as Box<dyn FnOnce() + Send>), ("writes", Box::new(run_writer))]
        {
            let thread = std::thread::Builder::new().name(format!("wan-{region}-{name}")).spawn(work);
            self.threads.push(thread.context("a thread of the relay")?);
        }
        Ok(())
    }

    /// Updates the profile of one direction.
    pub fn update_link(&self, from: u8, to: u8, change: impl FnOnce(&mut LinkProfile)) {
        if let Some(link) = self.links.get(&(from, to)) {
            change(&mut link.lock().profile);
        }
    }

    /// Updates the profiles of all links in both directions.
    pub fn update_all_links(&self, change: impl Fn(&mut LinkProfile)) {
        for link in self.links.values() {
            change(&mut link.lock().profile);
        }
    }

    /// Updates the profiles of all links to and from `region`.
    pub fn update_region_links(&self, region: u8, change: impl Fn(&mut LinkProfile)) {
        for ((from, to), link) in self.links.iter() {
            if *from == region || *to == region {
                change(&mut link.lock().profile);
            }
        }
    }

    /// Returns the counters of one direction.
    pub fn stats(&self, from: u8, to: u8) -> LinkStats {
        self.links.get(&(from, to)).map(|link| link.lock().stats).unwrap_or_default()
    }
}

impl Drop for WanSimulator {
    fn drop(&mut self) {
        self.stop_signal.is_requested.store(true, Ordering::Release);
        let _ = self.stop_signal.interrupt_event.trigger();
        for endpoint in self.tun_devices.values() {
            endpoint.wakeup.notify_all();
        }
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Creates the TUN device. It must be called in the router's namespace, but the device then works from any thread.
fn open_tun_device() -> Result<SyncDevice, ChaosError> {
    DeviceBuilder::new()
        .name(TUN_DEVICE_NAME)
        .mtu(MTU)
        .tx_queue_len(TRANSMIT_QUEUE_MAX_PACKETS)
        .enable(true)
        .build_sync()
        .map_err(|error| ChaosError::ScenarioSkipped(format!("no TUN device: {error}")))
}

fn read_packets_loop(
    from: u8,
    links: &LinksByRegionPair,
    endpoints: &BTreeMap<u8, Arc<RegionTunDevice>>,
    stop: &StopSignal,
    mut rng: StdRng,
) {
    let mut buffer = vec![0; usize::from(MTU) + 64];
    while !stop.is_requested.load(Ordering::Acquire) {
        // The read fails if it is interrupted or the device is removed. In both cases, continue the loop, which checks
        // the stop signal.
        let recv_result = endpoints[&from].device.recv_intr_timeout(
            &mut buffer,
            &stop.interrupt_event,
            Some(STOP_POLL_INTERVAL),
        );
        let Ok(length) = recv_result else { continue };
        let Some(to) = destination_region(&buffer[..length]).filter(|to| *to != from) else { continue };
        let (Some(link), Some(endpoint)) = (links.get(&(from, to)), endpoints.get(&to)) else { continue };
        let Some(due) = link.lock().enqueue(Instant::now(), length, &mut rng) else { continue };
        // Wake the writer only if this packet may be due before the one it is waiting for.
        if endpoint.queue.lock().push(from, due, &buffer[..length]) {
            endpoint.wakeup.notify_one();
        }
    }
}

fn destination_region(packet: &[u8]) -> Option<u8> {
    let header = packet.get(..IPV4_HEADER_BYTES).filter(|header| header[0] >> 4 == 4)?;
    region_of_address(Ipv4Addr::new(header[16], header[17], header[18], header[19]))
}

fn deliver_packets_loop(endpoint: &RegionTunDevice, stop: &StopSignal) {
    let mut queue = endpoint.queue.lock();
    while !stop.is_requested.load(Ordering::Acquire) {
        let now = Instant::now();
        match queue.next_delivery() {
            Some((due, from)) if due <= now => {
                let due_packet = queue.packets_by_source.get_mut(&from).and_then(VecDeque::pop_front);
                if let Some((_, packet)) = due_packet {
                    parking_lot::MutexGuard::unlocked(&mut queue, || {
                        // A packet that the device rejects is lost, as on a real network.
                        let _ = endpoint.device.send(&packet);
                    });
                    queue.buffer_pool.push(packet);
                }
            }
            Some((due, _)) => {
                endpoint.wakeup.wait_until(&mut queue, due.min(now + STOP_POLL_INTERVAL));
            }
            None => {
                endpoint.wakeup.wait_for(&mut queue, STOP_POLL_INTERVAL);
            }
        }
    }
}
