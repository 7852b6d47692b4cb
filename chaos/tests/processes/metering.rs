//! Tests metering under faults: killed usage writers and leaders, a restored or long-absent region, and a clock that is
//! years ahead. Billed usage must match the logs, and all regions must agree.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{Load, Setup, World, consume, get, numbers, until};
use meridian_chaos_live::clock::Clock;
use meridian_sdk::{Admin, Client, ClientOptions, ConsumerOptions, Item, Reason, SdkError, v1};
use tempfile::TempDir;
use tokio::runtime::Runtime;

const STREAM: &str = "orders";
const PARTITIONS: u32 = 4;
const WITHIN: Duration = Duration::from_secs(120);
const WINDOW: Duration = Duration::from_secs(1);
/// Events per second in each region.
const RATE: u32 = 200;
const CARD: &str = r#"
currency = "USD"

[[period]]
from = 2020-01-01

[[period.price]]
meter = "ingress"
unit = "KiB"
price = 0.5

[[period.price]]
meter = "transfer"
unit = "KiB"
price = 0.25
"#;

/// The month whose end is crossed, and that end in seconds since 1970.
const MONTH: (&str, i64) = ("2026-06", 1_782_864_000);
/// 2026-06-15T12:00:00Z: no day or month ends during a test that starts then.
const MID_MONTH: i64 = 1_781_524_800;
const TEN_YEARS: i64 = 3652 * 24 * 3600;

/// A fake wall clock for all nodes of a cluster.
struct ClusterClock {
    clock: Clock,
    /// Seconds from the machine's clock to this one.
    offset: i64,
    _folder: TempDir,
}

impl ClusterClock {
    /// A running clock that starts at `time`, in seconds since 1970.
    fn starting_at(time: i64) -> Self {
        let folder = TempDir::new().expect("a temporary directory");
        let clock = Clock::new(&folder.path().join("clock")).expect("infra/setup.sh installs libfaketime");
        let mut this = Self { clock, offset: 0, _folder: folder };
        this.offset = this.offset_to(time);
        this.clock.step(this.offset).expect("a file");
        this
    }

    /// Asks a child process for the time, because the test itself may run under libfaketime with another offset.
    fn now_ms(&self) -> u64 {
        let date = Command::new("date").arg("+%s%3N").envs(self.clock.environment()).output();
        String::from_utf8_lossy(&date.expect("date runs").stdout).trim().parse().expect("a number")
    }

    /// The offset from the machine's clock at which a clock shows `time` now.
    fn offset_to(&self, time: i64) -> i64 {
        self.offset + time - (self.now_ms() / 1000).cast_signed()
    }

    fn start_world(&self, setup: Setup<'_>, nodes: u32) -> World {
        World::start_with_environment(setup, nodes, self.clock.environment())
    }
}

/// A cluster with metering enabled, and a runtime for its clients.
struct Billed {
    world: World,
    runtime: Runtime,
}

impl Billed {
    /// Enables metering and creates a rate card, an organisation and a stream.
    fn begin(world: World) -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let billed =
            Self { world, runtime: builder.worker_threads(1).enable_all().build().expect("a runtime") };
        let tenants = vec![v1::OrganisationTenant { name: "default".into(), ..Default::default() }];
        let acme =
            v1::Organisation { name: "acme".into(), tenants, rate_card: "list".into(), ..Default::default() };
        // Retry until every node has reported its feature level.
        until("metering begins", WITHIN, || {
            billed.ask("us", async |admin| admin.start_metering(WINDOW).await).map_err(text)
        });
        billed.ask("us", async |admin| admin.put_rate_card("list", CARD, false).await).expect("a card");
        billed.ask("us", async |admin| admin.put_organisation(acme, None).await).expect("an organisation");
        billed.world.create_stream(STREAM, PARTITIONS);
        billed
    }

    fn running(&self, region: &str) -> Vec<String> {
        self.world.nodes_of(region).into_iter().filter(|node| self.world.runs(node)).collect()
    }

    fn client(&self, nodes: &[String]) -> Client {
        let endpoints = nodes.iter().map(|node| self.world.endpoint(node).to_owned()).collect::<Vec<_>>();
        let options = ClientOptions { discover: false, ..ClientOptions::default() };
        Client::connect(endpoints, options).expect("endpoints")
    }

    fn ask<T>(&self, region: &str, call: impl AsyncFnOnce(Admin) -> T) -> T {
        self.runtime.block_on(async { call(self.client(&self.running(region)).admin()).await })
    }

    fn load(&self, region: &str) -> Load {
        Load::start(&self.runtime, &self.world, region, STREAM, RATE, numbers())
    }

    /// Returns the node that seals a region's windows. Only that node exports the unsealed-time metric.
    fn clerk(&self, region: &str) -> String {
        let seals = |node: &String| {
            let shown = get(self.world.admin(node), "/metrics").map(|(_, text)| text).unwrap_or_default();
            shown.lines().any(|line| line.starts_with("meridian_usage_unsealed_seconds "))
        };
        until("a node is the clerk", WITHIN, || {
            self.running(region).into_iter().find(seals).ok_or("none".into())
        })
    }

    /// Returns the time up to which all regions have sealed their windows, according to `region`.
    fn sealed_through(&self, region: &str) -> Result<u64, String> {
        let metering = self.ask(region, async |admin| admin.metering().await).map_err(text)?;
        metering.regions.iter().map(|region| region.through_ms).min().ok_or("no regions".to_owned())
    }

    /// Waits until all regions have sealed the windows before `time_ms`.
    fn until_sealed(&self, region: &str, time_ms: u64) {
        until("windows are sealed", WITHIN, || match self.sealed_through(region)? {
            through if through >= time_ms => Ok(()),
            through => Err(format!("through {through}, not {time_ms}")),
        });
    }

    /// Queries a region for a stream's usage of a meter, grouped by the region where it occurred.
    fn used(
        &self,
        asked: &str,
        month: &str,
        stream: &str,
        meter: &str,
    ) -> Result<BTreeMap<String, u64>, String> {
        let (month, stream, by) = (month.to_owned(), stream.to_owned(), vec!["region".to_owned()]);
        let request =
            v1::GetUsageRequest { month, tenant: "default".into(), stream, by, ..Default::default() };
        let rows = self.ask(asked, async |admin| admin.usage(request).await).map_err(text)?.rows;
        let counted = |row: v1::UsageRow| Some((row.keys[0].clone(), row.counted.get(meter)?.parse().ok()?));
        Ok(rows.into_iter().filter_map(counted).collect())
    }

    /// Returns the bytes in a stream's lanes, by origin region.
    fn logged(&self, stream: &str) -> BTreeMap<String, u64> {
        self.world.agree(stream, WITHIN);
        let mut bytes = BTreeMap::new();
        for lane in self.ask("us", async |admin| admin.list_lanes(stream).await).expect("its lanes") {
            *bytes.entry(lane.origin).or_default() += lane.bytes;
        }
        bytes.retain(|_, bytes| *bytes > 0);
        bytes
    }

    fn until_used(
        &self,
        asked: &str,
        month: &str,
        (stream, meter): (&str, &str),
        wanted: &BTreeMap<String, u64>,
    ) {
        until(&format!("{asked} knows the {meter} of {stream}"), WITHIN, || {
            let used = self.used(asked, month, stream, meter)?;
            if used == *wanted { Ok(()) } else { Err(format!("{used:?}, not {wanted:?}")) }
        });
    }

    fn seal(&self, month: &str, early: bool) -> Result<v1::SealInvoicesResponse, SdkError> {
        let request = v1::SealInvoicesRequest {
            month: month.into(),
            organisation: "acme".into(),
            early,
            ..Default::default()
        };
        self.ask("us", async |admin| admin.seal_invoices(request).await)
    }

    fn has_no_alarm(&self, region: &str, month: &str) {
        until("reconciliation has no alarm", WITHIN, || {
            let found = self.ask(region, async |admin| admin.reconciliation(month).await).map_err(text)?;
            assert!(!found.sums.is_empty(), "nothing is compared");
            if found.differences.iter().any(|odd| odd.alarm) { Err(format!("{found:#?}")) } else { Ok(()) }
        });
    }

    /// Asserts that `region` recomputes an identical invoice and finds no unexplained differences. Returns the invoice.
    fn proves(&self, region: &str, month: &str) -> v1::Invoice {
        let named = || v1::InvoiceRef { number: "INV-000001".into(), ..Default::default() };
        let checked = until("the invoice is replayed", WITHIN, || {
            self.ask(region, async |admin| admin.check_invoice(named()).await).map_err(text)
        });
        assert!(checked.differences.is_empty() && checked.frames > 0, "{region}: {checked:#?}");
        assert_eq!(checked.replayed_digest, checked.sealed_digest);
        self.has_no_alarm(region, month);
        let format = v1::get_invoice_request::Format::Unspecified;
        let invoice =
            self.ask(region, async |admin| admin.invoice(named(), format).await).expect("the invoice exists");
        invoice.invoice.expect("an invoice")
    }
}

fn text(error: SdkError) -> String {
    error.to_string()
}

/// Returns the quantity of a meter that an invoice bills.
fn billed_of(invoice: &v1::Invoice, meter: &str) -> u64 {
    let lines = invoice.lines.iter().filter(|line| line.meter == meter);
    lines.map(|line| line.counted.parse::<u64>().expect("a number")).sum()
}

fn lines(count: usize) -> Vec<String> {
    (0..count).map(|number| format!(r#"{{"line":{number}}}"#)).collect()
}

/// Kills each region's usage writer and another leader in turn, while both regions publish and read.
fn kill_under_load(billed: &mut Billed) {
    let mut loads = ["us", "eu"].map(|region| billed.load(region));
    for region in ["us", "eu"] {
        let clerk = billed.clerk(region);
        let shards = billed.world.settled_shards(region);
        let mut leaders = shards.iter().filter_map(|shard| shard.leader).map(|id| billed.world.name_of(id));
        let other = leaders.find(|leader| *leader != clerk);
        for victim in [clerk].into_iter().chain(other) {
            billed.world.kill9(&victim);
            loads.iter_mut().for_each(|load| _ = load.next_answer(&billed.runtime));
            consume(&billed.world, region, STREAM, WITHIN, drop);
            billed.world.start_again(&victim);
        }
    }
    for load in loads {
        assert!(!load.finish(&billed.runtime).is_empty());
    }
}

/// Loses two of the three disks of us and restores the region. Before the restore, the surviving node serves a read
/// whose usage it cannot report.
fn restore_after_a_read(billed: &mut Billed, stream: &str) {
    let lost = ["us-1", "us-2"];
    lost.iter().for_each(|node| billed.world.kill9(node));
    billed.runtime.block_on(async {
        let client = billed.client(&["us-3".to_owned()]);
        let mut reader = client.consumer(stream, ConsumerOptions::default()).expect("a reader");
        while !matches!(reader.next().await.expect("the survivor serves its stored events"), Item::Event(_)) {}
    });
    let world = &mut billed.world;
    let mut nodes = vec!["us-3".to_owned()];
    for old in lost {
        let (fresh, old) = (world.prepare_node("us"), world.id_of(old).to_string());
        let _ = world.with_config(&["format"], &fresh).ok();
        let _ = world.with_config(&["node", "add", "--replaces", &old], &fresh).ok();
        world.launch(&fresh);
        nodes.insert(0, fresh);
    }
    nodes.iter().for_each(|node| world.wait_ready(node));
}

#[test]
fn what_is_billed_is_what_the_logs_hold_after_kills_and_a_restore() {
    let setup = Setup { regions: &["us", "eu"], wan: "us-eu=10ms", settings: None };
    let clock = ClusterClock::starting_at(MID_MONTH);
    let mut billed = Billed::begin(clock.start_world(setup, 3));
    billed.world.create_stream("read-once", 1);
    billed.world.publish("us", "read-once", &lines(1), &[]);
    kill_under_load(&mut billed);
    // Wait for mirroring first. Events held only on the lost disks would be billed but missing from the log.
    let (before, read_once) = (billed.logged(STREAM), billed.logged("read-once"));
    restore_after_a_read(&mut billed, "read-once");
    for region in ["us", "eu"] {
        let mut load = billed.load(region);
        load.next_answer(&billed.runtime);
        load.finish(&billed.runtime);
    }

    let ingress = billed.logged(STREAM);
    assert!(ingress["us"] > before["us"] && ingress["eu"] > before["eu"], "{before:?}, then {ingress:?}");
    let transfer = [("us".to_owned(), ingress["eu"]), ("eu".to_owned(), ingress["us"])].into();
    let now = clock.now_ms();
    for region in ["us", "eu"] {
        billed.until_sealed(region, now);
        billed.until_used(region, "", (STREAM, "ingress"), &ingress);
        billed.until_used(region, "", (STREAM, "transfer"), &transfer);
        billed.until_used(region, "", ("read-once", "egress"), &read_once);
    }
    for meter in ["egress", "requests"] {
        until("both regions say the same", WITHIN, || {
            let (us, eu) = (billed.used("us", "", STREAM, meter)?, billed.used("eu", "", STREAM, meter)?);
            if us == eu && us.len() == 2 { Ok(()) } else { Err(format!("{meter}: {us:?} and {eu:?}")) }
        });
    }

    let month = billed.ask("us", async |admin| admin.usage(Default::default()).await).expect("usage").month;
    assert_eq!(month, MONTH.0);
    billed.seal(&month, true).expect("the month is sealed");
    let invoice = billed.proves("us", &month);
    assert_eq!(billed.proves("eu", &month), invoice);
    let all = ingress.values().chain(read_once.values()).sum::<u64>();
    assert_eq!((billed_of(&invoice, "ingress"), billed_of(&invoice, "transfer")), (all, all));
}

/// Configures nodes to delete expired events immediately, even if another region has not read them.
fn drop_at_once(table: &mut toml::Table) {
    let storage = table.entry("storage").or_insert_with(|| toml::Table::new().into());
    let settings =
        [("retention_check_every", "200ms"), ("dropped_leaves_within", "0s"), ("held_for_regions", "0B")];
    storage
        .as_table_mut()
        .expect("a section")
        .extend(settings.map(|(key, value)| (key.to_owned(), value.into())));
}

#[test]
fn a_region_that_was_away_pays_no_transfer_for_what_it_never_fetched() {
    const GONE: &str = "gone-before-eu-is-back";
    let setup = Setup { regions: &["us", "eu"], wan: "us-eu=10ms", settings: Some(drop_at_once) };
    let clock = ClusterClock::starting_at(MID_MONTH);
    let mut billed = Billed::begin(clock.start_world(setup, 1));
    let _ = billed
        .world
        .cli(&["stream", "create", "short", "--partitions", "1", "--retention-bytes", "4KiB"])
        .ok();
    billed.world.publish("us", "short", &lines(1), &[]);
    let before = billed.logged("short")["us"];
    billed.until_used("us", "", ("short", "transfer"), &[("eu".to_owned(), before)].into());

    billed.world.kill9("eu");
    let gone = vec![format!(r#"{{"text":"{GONE}"}}"#); 700];
    for lines in [&gone, &lines(1000)] {
        billed.world.publish("us", "short", lines, &["--codec", "none"]);
    }
    until("us has dropped them", WITHIN, || {
        let mut search = Command::new("grep");
        search.args(["--recursive", "--quiet", "--no-messages", GONE]);
        let ended = search.arg(billed.world.node_folder("us").join("volume")).status().expect("a grep");
        if ended.code() == Some(1) { Ok(()) } else { Err("they are there".to_owned()) }
    });
    // Restart us, because recent events are also cached in memory.
    billed.world.terminate("us");
    billed.world.launch("us");
    billed.world.start_again("eu");
    billed.world.wait_ready("us");

    let kept = until("eu has the end", WITHIN, || {
        let lanes = |region| billed.ask(region, async |admin| admin.list_lanes("short").await).map_err(text);
        let (us, eu) = (lanes("us")?, lanes("eu")?);
        let written = us.iter().find(|lane| lane.origin == "us").ok_or("no lane")?;
        if eu.iter().any(|lane| lane.end == written.end) { Ok(written.bytes) } else { Err(format!("{eu:?}")) }
    });
    billed.until_sealed("us", clock.now_ms() + 2000);
    let used = |meter| billed.used("us", "", "short", meter).expect("usage");
    let (ingress, transfer) = (used("ingress")["us"], used("transfer")["eu"]);
    let unfetched = gone.concat().len() as u64;
    assert!(
        (before + kept..=ingress - unfetched).contains(&transfer),
        "{transfer} of {ingress}, {kept} are kept"
    );
    billed.has_no_alarm("us", "");
}

#[test]
fn a_clock_that_is_years_ahead_seals_nothing_and_a_month_is_sealed_once_it_is_over() {
    let (month, end) = MONTH;
    // Start far enough from the month's end for a slow machine.
    let reference = ClusterClock::starting_at(end - 900);
    let mut world = reference.start_world(Setup { regions: &["us"], wan: "", settings: None }, 3);
    let off = reference.offset;
    let mut clocks = BTreeMap::new();
    for node in world.names() {
        let clock = Clock::new(&world.path(&format!("{node}.clock"))).expect("a clock");
        clock.step(off).expect("a file");
        world.terminate(&node);
        world.set_environment(&node, clock.environment());
        clocks.insert(node, clock);
    }
    clocks.keys().for_each(|node| world.launch(node));
    clocks.keys().for_each(|node| world.wait_ready(node));
    let billed = Billed::begin(world);
    let end_ms = end.cast_unsigned() * 1000;

    let mut load = billed.load("us");
    load.next_answer(&billed.runtime);
    let ahead = &clocks[&billed.clerk("us")];
    ahead.step(off + TEN_YEARS).expect("a file");
    // The process sees the jump within a second. Windows are still sealed by the other nodes' clocks.
    billed.until_sealed("us", reference.now_ms() + 4000);
    load.finish(&billed.runtime);
    let june = billed.logged(STREAM);
    billed.until_used("us", month, (STREAM, "ingress"), &june);
    ahead.step(off).expect("a file");
    billed.until_sealed("us", reference.now_ms() + 2000);
    assert!(billed.sealed_through("us").is_ok_and(|through| through < end_ms));
    let refused = billed.seal(month, false).expect_err("the month goes on");
    assert!(matches!(&refused, SdkError::Refused(error) if error.reason == Reason::MonthOpen), "{refused}");

    let off = reference.offset_to(end - 2);
    clocks.values().for_each(|clock| clock.step(off).expect("a file"));
    billed.until_sealed("us", end_ms);
    billed.world.publish("us", STREAM, &lines(50), &[]);
    let july = [("us".to_owned(), billed.logged(STREAM)["us"] - june["us"])].into();
    billed.until_used("us", "2026-07", (STREAM, "ingress"), &july);
    billed.seal(month, false).expect("the finished month is sealed");
    let invoice = billed.proves("us", month);
    assert_eq!((invoice.early, billed_of(&invoice, "ingress")), (false, june["us"]));
}
