//! One node's address, files and process.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use meridian_sim_hosts::control::{self, Exit, Fault, Host, ProcessId};

use crate::buckets::BUCKET_PORT;
use crate::plan::storage::Damage;
use crate::plan::{Plan, WITNESS_REGION, Workload};

pub const ADMIN_PORT: u16 = 7601;
pub const KAFKA_PORT: u16 = 9092;
/// The region that [`Workload::Regions`] adds. Its node and that node's replacement are held until they are needed.
pub const SPARE_REGION: &str = "spare";
pub const BUCKET_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The Base64 digits that fill the initial master key and its replacement.
pub const MASTER_KEYS: [char; 2] = ['1', '2'];
/// Further nodes join after the bootstrap, which allows 64 founders.
const MAX_FOUNDERS_PER_REGION: usize = 6;
const BLOCK_BYTES: usize = 4096;
/// Starts the block that follows a volume's last round.
const END_MARKER: &[u8] = b"ENDOFLOG";
const MAX_OVERWRITTEN_BLOCKS: usize = 48;
const MAX_UNREADABLE_BYTES: usize = 2 * BLOCK_BYTES;

pub struct Node {
    pub id: usize,
    pub region: &'static str,
    /// The node's place in its region, counted from 1.
    pub number: usize,
    pub host: Host,
    pub zone: Cell<Option<char>>,
    pub process: Cell<Option<ProcessId>>,
    pub was_told_to_stop: Cell<bool>,
    /// The number of steps and workloads that keep the node from starting.
    pub holds: Cell<u32>,
    pub is_being_removed: Cell<bool>,
    pub has_damaged_volume: Cell<bool>,
    has_damaged_database: Cell<bool>,
    has_lost_all_volume_files: Cell<bool>,
    watched_files: RefCell<BTreeMap<PathBuf, fs::File>>,
}

impl Node {
    pub fn all_of(plan: &Plan) -> Vec<Self> {
        let has_spare = plan.runs(Workload::Regions);
        let sizes = plan.region_names().iter().map(|&region| (region, plan.nodes_per_region));
        let sizes = sizes
            .chain(plan.witness.then_some((WITNESS_REGION, 1)))
            .chain(has_spare.then_some((SPARE_REGION, 2)));
        let mut nodes = Vec::new();
        for (subnet, (region, size)) in (1..).zip(sizes) {
            for number in 1..=size {
                nodes.push(Self {
                    id: nodes.len() + 1,
                    region,
                    number,
                    host: Host::new(127, 0, subnet, number as u8),
                    zone: Cell::new(plan.zones.as_ref().and_then(|zones| zones.initial_zone(number))),
                    process: Cell::default(),
                    was_told_to_stop: Cell::default(),
                    holds: Cell::new(u32::from(region == SPARE_REGION)),
                    is_being_removed: Cell::default(),
                    has_damaged_volume: Cell::default(),
                    has_damaged_database: Cell::default(),
                    has_lost_all_volume_files: Cell::default(),
                    watched_files: RefCell::default(),
                });
            }
        }
        nodes
    }

    pub fn is_founder(&self) -> bool {
        self.number <= MAX_FOUNDERS_PER_REGION && ![WITNESS_REGION, SPARE_REGION].contains(&self.region)
    }

    /// Kills the node's process, if it has one. The node restarts unless it is held.
    pub fn kill(&self) {
        if let Some(process) = self.process.get() {
            self.was_told_to_stop.set(true);
            control::inject(Fault::Kill(process));
        }
    }

    pub fn has_exited_after_removal(&self) -> bool {
        self.is_being_removed.get() && self.process.get().and_then(control::exit_of) == Some(Exit::Code(2))
    }

    pub fn has_failed_to_start_on_full_disk(&self) -> bool {
        let log = fs::read_to_string(self.log_path()).unwrap_or_default();
        let last_start = log.rsplit("meridian_node::serve: starting").next().unwrap_or_default();
        let error = last_start.lines().last().unwrap_or_default();
        matches!(self.process.get().and_then(control::exit_of), Some(Exit::Code(_)))
            && (error.contains("No space left") || error.contains("disk space"))
            && (error.contains("boot counter") || !last_start.contains("gateway: ready"))
    }

    pub fn name(&self) -> String {
        format!("{}-{}", self.region, self.number)
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}:7401", self.host)
    }

    pub fn config_path(&self) -> String {
        format!("{}/node.toml", self.host)
    }

    pub fn log_path(&self) -> PathBuf {
        format!("{}.log", self.name()).into()
    }

    /// All timeouts keep their defaults, except for the bucket's and a short grace period.
    pub fn write_config(&self, plan: &Plan, nodes: &[Self], log_level: &str) -> io::Result<()> {
        let (Self { id, region, host, .. }, Plan { authentication, shards_per_region, .. }) = (self, plan);
        let advertised = if self.is_founder() {
            String::new()
        } else {
            format!(", advertise_peer = 'http://{host}:7501', advertise_client = '{}'", self.endpoint())
        };
        // Only in the first region do the hosts end in the node ids.
        let peer_template = if *id == self.number && plan.seed.is_multiple_of(4) {
            ", region_peer_address = 'http://127.0.1.{id}:7501'"
        } else {
            ""
        };
        let scrub = if plan.storage.scrubs { ", scrub_every = '2s'" } else { "" };
        let overwrite = if plan.storage.overwrites_deleted { ", overwrite_deleted = true" } else { "" };
        let cleanup = if plan.erases_quickly() {
            ", retention_check_every = '1s', dropped_leaves_within = '10s'"
        } else {
            ""
        };
        let zone = self.zone_setting();
        let has_short_grace = plan.zones.as_ref().is_some_and(|zones| zones.has_short_grace);
        let grace = if has_short_grace { "placement.grace = '15s'\n" } else { "" };
        let mut config = format!(
            "{grace}node = {{ {zone}id = {id}, region = '{region}'{advertised}{peer_template} }}\n\
             listen = {{ client = '{host}:7401', peer = '{host}:7501', admin = '{host}:{ADMIN_PORT}', kafka = '{host}:{KAFKA_PORT}' }}\n\
             auth.required = {authentication}\n\
             log.level = {log_level:?}\n\
             storage = {{ file_bytes = '16MiB', stock = 1{scrub}{overwrite}{cleanup} }}\n\
             [cluster]\n\
             uuid = '00000000-0000-4000-8000-000000000001'\n\
             founding_delay = '0s'\n"
        );
        for (id, name) in (1..).zip(plan.region_names()) {
            let _ = writeln!(
                config,
                "[[cluster.regions]]\nid = {id}\nname = '{name}'\nshards = {shards_per_region}"
            );
        }
        for founder @ Self { id, region, host, .. } in nodes.iter().filter(|node| node.is_founder()) {
            let addresses = format!("peer = 'http://{host}:7501'\nclient = '{}'", founder.endpoint());
            let _ = writeln!(config, "[[cluster.nodes]]\nid = {id}\nregion = '{region}'\n{addresses}");
        }
        fs::create_dir(host.to_string())?;
        if let Some(options) = plan.tiering.as_ref().filter(|options| options.has_bucket(region)) {
            let cache = if options.has_cache { "" } else { "cache_bytes = '0B'" };
            let _ = writeln!(
                config,
                "[tiering]\nurl = 's3://{region}'\nendpoint = 'http://{}:{BUCKET_PORT}'\nregion = '{region}'\n\
                 key_file = 'master.key'\ncredentials_file = 'credentials'\n\
                 upload_within = '1s'\nrequest_timeout = '{BUCKET_REQUEST_TIMEOUT:?}'\n{cache}",
                Host::LOCALHOST
            );
            self.write_master_keys(&MASTER_KEYS[..1])?;
            self.write_secret(
                "credentials",
                "AWS_ACCESS_KEY_ID=simulated\nAWS_SECRET_ACCESS_KEY=simulated\n",
            )?;
        }
        fs::write(self.config_path(), config)
    }

    fn zone_setting(&self) -> String {
        self.zone.get().map(|zone| format!("zone = '{zone}', ")).unwrap_or_default()
    }

    /// Takes effect when the node next starts.
    pub fn set_zone(&self, zone: char) -> io::Result<()> {
        let section_start = || format!("node = {{ {}", self.zone_setting());
        let previous = section_start();
        self.zone.set(Some(zone));
        let config = fs::read_to_string(self.config_path())?;
        fs::write(self.config_path(), config.replacen(&previous, &section_start(), 1))
    }

    /// Takes effect when the node next starts.
    pub fn stop_holding_for_regions(&self) -> io::Result<()> {
        self.replace_in_config("storage = {", "storage = { held_for_regions = '0B',")
    }

    /// Takes effect when the node next starts.
    pub fn stop_erasing_quickly(&self) -> io::Result<()> {
        self.replace_in_config(", dropped_leaves_within = '10s'", "")
    }

    fn replace_in_config(&self, old: &str, new: &str) -> io::Result<()> {
        fs::write(self.config_path(), fs::read_to_string(self.config_path())?.replacen(old, new, 1))
    }

    /// Each key starts with the region's name, so that no region can decrypt another's objects.
    pub fn write_master_keys(&self, digits: &[char]) -> io::Result<()> {
        let keys =
            digits.iter().map(|digit| format!("{:A<8}{}A=\n", self.region, digit.to_string().repeat(34)));
        self.write_secret("master.key", &String::from_iter(keys))
    }

    fn write_secret(&self, name: &str, text: &str) -> io::Result<()> {
        let path = format!("{}/{name}", self.host);
        fs::write(&path, text)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))
    }

    /// A node may refuse to run on a damaged database, or without any volume file. The other nodes must then serve
    /// without it.
    pub fn has_stopped_because_of_damage(&self) -> bool {
        let log = fs::read_to_string(self.log_path()).unwrap_or_default().to_lowercase();
        let error = log.lines().last().unwrap_or_default();
        if self.has_lost_all_volume_files.get() {
            return self.process.get().and_then(control::exit_of) == Some(Exit::Code(3))
                && error.contains("the volume's files are missing from the data directory");
        }
        self.has_damaged_database.get() && (error.contains("damaged") || error.contains("corrupt"))
    }

    /// Returns a file of the node that has `text` within one block.
    pub fn find_on_disk(&self, text: &str) -> Option<PathBuf> {
        self.find_block(|block| block.contains(text))
    }

    /// Keeps the current volume files open, so that [`Self::find_block`] also searches the blocks that their deletion frees.
    pub fn watch_volume_files(&self) {
        let paths = files_under(format!("{}/volume", self.host).as_ref()).expect("the disk is accessible");
        let volume_files =
            paths.into_iter().filter(|path| path.extension().is_some_and(|suffix| suffix == "rounds"));
        *self.watched_files.borrow_mut() =
            volume_files.filter_map(|path| Some((path.clone(), fs::File::open(path).ok()?))).collect();
    }

    /// Whether the node has deleted a watched file.
    pub fn has_freed_blocks(&self) -> bool {
        self.watched_files.borrow().keys().any(|path| !path.exists())
    }

    /// Returns the first file with a matching block. Skips unwatched files that the node deletes meanwhile.
    pub fn find_block(&self, mut matches: impl FnMut(&str) -> bool) -> Option<PathBuf> {
        let mut paths = files_under(self.host.to_string().as_ref()).expect("the disk is accessible");
        let watched_files = self.watched_files.borrow();
        paths.extend(watched_files.keys().filter(|path| !path.exists()).cloned());
        paths.sort();
        paths.into_iter().find(|path| {
            let bytes =
                watched_files.get(path).map_or_else(|| fs::read(path), read_from_start).unwrap_or_default();
            let mut written =
                bytes.chunks(BLOCK_BYTES).filter(|block| **block != [0_u8; BLOCK_BYTES][..block.len()]);
            written.any(|block| matches(&String::from_utf8_lossy(block)))
        })
    }

    /// Damages the directory `store`, and returns the place. A flipped bit or unreadable range is in the last written
    /// block, or else in another. A rollback needs a snapshot, and affects the whole disk.
    pub fn corrupt(&self, store: &str, damage: Damage, in_last_block: bool) -> io::Result<String> {
        self.has_damaged_volume.set(store == "volume");
        self.has_damaged_database.set(store != "volume");
        let mut paths = files_under(format!("{}/{store}", self.host).as_ref())?;
        let is_log = |path: &PathBuf| {
            path.extension().is_some_and(|extension| extension == "rounds" || extension == "log")
        };
        paths.retain(|path| is_log(path) || path.extension().is_some_and(|extension| extension == "sst"));
        paths.sort_by_key(|path| (is_log(path), path.clone()));
        let mut blocks: Vec<(&PathBuf, usize, Vec<u8>)> = Vec::new();
        for path in &paths {
            let bytes = fs::read(path)?;
            let written = bytes
                .chunks(BLOCK_BYTES)
                .enumerate()
                .filter(|(_, block)| **block != [0; BLOCK_BYTES][..block.len()]);
            blocks.extend(written.map(|(index, block)| (path, index * BLOCK_BYTES, block.to_vec())));
        }
        let end_marker = blocks.pop_if(|(_, _, block)| block.starts_with(END_MARKER));
        if blocks.is_empty() {
            return Ok(format!("nothing, because {store} is empty"));
        }
        match damage {
            Damage::FlippedBit | Damage::UnreadableSectors => {}
            Damage::RollbackWithinRun | Damage::RollbackAcrossRestart => {
                control::inject(Fault::RollBackDisk(self.host));
                return Ok(format!("the disk of {}", self.name()));
            }
            Damage::MissingFile => {
                let path = blocks[rand::random_range(0..blocks.len())].0;
                self.has_lost_all_volume_files.set(store == "volume" && paths.len() == 1);
                return fs::remove_file(path).map(|()| path.display().to_string());
            }
            Damage::OverwrittenRounds | Damage::ZeroedRounds => {
                // Zeros are hardest to notice if they replace only the newest rounds.
                let is_short = damage == Damage::ZeroedRounds && rand::random_bool(0.5);
                let max_count = if is_short { 4 } else { MAX_OVERWRITTEN_BLOCKS };
                let count = rand::random_range(1..=blocks.len().min(max_count));
                let keeps_marker = damage == Damage::ZeroedRounds && rand::random_bool(0.2);
                let end_marker = end_marker.filter(|_| !keeps_marker);
                for (path, start, mut block) in blocks.into_iter().rev().take(count).chain(end_marker) {
                    block.fill_with(|| if damage == Damage::ZeroedRounds { 0 } else { rand::random::<u8>() });
                    fs::File::options().write(true).open(path)?.write_all_at(&block, start as u64)?;
                }
                return Ok(format!("the last {count} blocks of {}/{store}", self.host));
            }
        }
        let from_end =
            if in_last_block || blocks.len() == 1 { 0 } else { rand::random_range(1..blocks.len()) };
        let (path, start, block) = &blocks[blocks.len() - 1 - from_end];
        let byte: usize = rand::random_range(0..=block.iter().rposition(|&byte| byte != 0).unwrap_or(0));
        let offset = (start + byte) as u64;
        if damage == Damage::UnreadableSectors {
            let length: usize = rand::random_range(1..=MAX_UNREADABLE_BYTES);
            let bytes = offset..offset + length as u64;
            control::inject(Fault::UnreadableSectors { host: self.host, path: path.to_path_buf(), bytes });
        } else {
            let flipped = block[byte] ^ (1 << rand::random_range(0..8));
            fs::File::options().write(true).open(path)?.write_all_at(&[flipped], offset)?;
        }
        Ok(format!("byte {offset} of {}, {from_end} blocks before the last", path.display()))
    }
}

fn read_from_start(file: &fs::File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

fn files_under(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.into()]);
    }
    let children = fs::read_dir(path)?.map(|entry| files_under(&entry?.path()));
    Ok(children.collect::<io::Result<Vec<_>>>()?.concat())
}
