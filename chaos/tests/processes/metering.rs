//! Tests metering under faults: killed usage writers and leaders, a restored or long-absent region, and a clock that is
//! years ahead. Billed usage must match the logs, and all regions must agree.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{ClusterSetup, LoadGenerator, TestCluster, consume, get, numbered_events, wait_until};
use meridian_chaos_live::clock::FakeClock;
use meridian_sdk::{Admin, Client, ClientOptions, ConsumerOptions, Item, Reason, SdkError, v1};
use tempfile::TempDir;
use tokio::runtime::Runtime;

pub const STREAM: &str = "orders";
const PARTITIONS: u32 = 4;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const METERING_WINDOW: Duration = Duration::from_secs(1);
/// Events per second in each region.
const EVENTS_PER_SEC: u32 = 200;
const RATE_CARD: &str = r#"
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

/// The month that the tests bill, and its end in Unix seconds.
pub const BILLING_MONTH_AND_END: (&str, i64) = ("2026-06", 1_782_864_000);
/// 2026-06-15T12:00:00Z: no day or month ends during a test that starts then.
const MID_MONTH_UNIX_SECS: i64 = 1_781_524_800;
const TEN_YEARS_SECS: i64 = 3652 * 24 * 3600;

/// A fake wall clock for all nodes of a cluster.
pub struct FakeClusterClock {
    clock: FakeClock,
    /// Seconds by which this fake clock is ahead of the machine's clock.
    offset_secs: i64,
    _dir: TempDir,
}

impl FakeClusterClock {
    /// Creates a running clock that starts at `unix_secs`.
    pub fn starting_at(unix_secs: i64) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let clock = FakeClock::new(&dir.path().join("clock")).expect("infra/setup.sh installs libfaketime");
        let mut cluster_clock = Self { clock, offset_secs: 0, _dir: dir };
        cluster_clock.jump_to(unix_secs);
        cluster_clock
    }

    /// Asks a child process for the time, because the test itself may run under libfaketime with another offset.
    pub fn now_ms(&self) -> u64 {
        let date_output = Command::new("date").arg("+%s%3N").envs(self.clock.env_vars()).output();
        String::from_utf8_lossy(&date_output.expect("date runs").stdout).trim().parse().expect("a number")
    }

    /// Returns the offset from the machine's clock that would make a fake clock show `unix_secs` now.
    fn clock_offset_secs_for(&self, unix_secs: i64) -> i64 {
        self.offset_secs + unix_secs - (self.now_ms() / 1000).cast_signed()
    }

    /// Sets the clock to `unix_secs`.
    pub fn jump_to(&mut self, unix_secs: i64) {
        self.offset_secs = self.clock_offset_secs_for(unix_secs);
        self.clock.set_offset(self.offset_secs).expect("a file");
    }

    pub fn start_cluster(&self, setup: ClusterSetup<'_>, nodes: u32) -> TestCluster {
        TestCluster::start_with_environment(setup, nodes, self.clock.env_vars())
    }

    pub fn start_from_data(&self, unpack: impl FnOnce(&std::path::Path)) -> TestCluster {
        TestCluster::start_from_data_with_environment(unpack, self.clock.env_vars())
    }
}

/// A cluster with metering enabled, and a runtime for its clients.
pub struct MeteredCluster {
    pub cluster: TestCluster,
    pub runtime: Runtime,
}

impl MeteredCluster {
    /// Enables metering and creates a rate card, an organisation and a stream.
    pub fn start(cluster: TestCluster) -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let metered =
            Self { cluster, runtime: builder.worker_threads(1).enable_all().build().expect("a runtime") };
        let tenants = vec![v1::OrganisationTenant { name: "default".into(), ..Default::default() }];
        let acme_organisation =
            v1::Organisation { name: "acme".into(), tenants, rate_card: "list".into(), ..Default::default() };
        // Retry, because metering cannot start until every node has reported its feature level.
        wait_until("metering begins", WAIT_TIMEOUT, || {
            metered
                .with_admin("us", async |admin| admin.start_metering(METERING_WINDOW).await)
                .map_err(error_text)
        });
        metered
            .with_admin("us", async |admin| admin.put_rate_card("list", RATE_CARD, false).await)
            .expect("a card");
        metered
            .with_admin("us", async |admin| admin.put_organisation(acme_organisation, None).await)
            .expect("an organisation");
        metered.cluster.create_stream(STREAM, PARTITIONS);
        metered
    }

    fn running_nodes(&self, region: &str) -> Vec<String> {
        self.cluster.nodes_of(region).into_iter().filter(|node| self.cluster.is_running(node)).collect()
    }

    fn client(&self, nodes: &[String]) -> Client {
        let endpoints = nodes.iter().map(|node| self.cluster.endpoint(node).to_owned()).collect::<Vec<_>>();
        let options = ClientOptions { discover: false, ..ClientOptions::default() };
        Client::connect(endpoints, options).expect("endpoints")
    }

    pub fn with_admin<T>(&self, region: &str, call: impl AsyncFnOnce(Admin) -> T) -> T {
        self.runtime.block_on(async { call(self.client(&self.running_nodes(region)).admin()).await })
    }

    fn start_load(&self, region: &str) -> LoadGenerator {
        LoadGenerator::start(&self.runtime, &self.cluster, region, STREAM, EVENTS_PER_SEC, numbered_events())
    }

    /// Returns the node that finalises a region's usage windows, recognised by the metric that only it exports.
    fn usage_writer_node(&self, region: &str) -> String {
        let is_usage_writer = |node: &String| {
            let metrics =
                get(self.cluster.admin_url(node), "/metrics").map(|(_, text)| text).unwrap_or_default();
            metrics.lines().any(|line| line.starts_with("meridian_usage_unsealed_seconds "))
        };
        wait_until("a node is the clerk", WAIT_TIMEOUT, || {
            self.running_nodes(region).into_iter().find(is_usage_writer).ok_or("none".into())
        })
    }

    /// Returns the time up to which every region's usage is final, according to `region`.
    fn sealed_through(&self, region: &str) -> Result<u64, String> {
        let metering_status =
            self.with_admin(region, async |admin| admin.metering().await).map_err(error_text)?;
        metering_status.regions.iter().map(|region| region.through_ms).min().ok_or("no regions".to_owned())
    }

    /// Waits until every region's usage before `time_ms` is final.
    pub fn wait_sealed(&self, region: &str, time_ms: u64) {
        wait_until("windows are sealed", WAIT_TIMEOUT, || match self.sealed_through(region)? {
            through_ms if through_ms >= time_ms => Ok(()),
            through_ms => Err(format!("through {through_ms}, not {time_ms}")),
        });
    }

    /// Queries a region for a stream's usage of a meter, grouped by the region where it occurred.
    fn query_usage_by_region(
        &self,
        queried_region: &str,
        month: &str,
        stream: &str,
        meter: &str,
    ) -> Result<BTreeMap<String, u64>, String> {
        let (month, stream, by) = (month.to_owned(), stream.to_owned(), vec!["region".to_owned()]);
        let request =
            v1::GetUsageRequest { month, tenant: "default".into(), stream, by, ..Default::default() };
        let rows = self
            .with_admin(queried_region, async |admin| admin.usage(request).await)
            .map_err(error_text)?
            .rows;
        let parse_region_quantity =
            |row: v1::UsageRow| Some((row.keys[0].clone(), row.counted.get(meter)?.parse().ok()?));
        Ok(rows.into_iter().filter_map(parse_region_quantity).collect())
    }

    /// Returns the bytes in a stream's lanes, by origin region.
    fn log_bytes(&self, stream: &str) -> BTreeMap<String, u64> {
        self.cluster.wait_converged(stream, WAIT_TIMEOUT);
        let mut bytes_by_origin = BTreeMap::new();
        for lane in self.with_admin("us", async |admin| admin.list_lanes(stream).await).expect("its lanes") {
            *bytes_by_origin.entry(lane.origin).or_default() += lane.bytes;
        }
        bytes_by_origin.retain(|_, bytes| *bytes > 0);
        bytes_by_origin
    }

    fn wait_for_usage(
        &self,
        queried_region: &str,
        month: &str,
        (stream, meter): (&str, &str),
        expected: &BTreeMap<String, u64>,
    ) {
        wait_until(&format!("{queried_region} knows the {meter} of {stream}"), WAIT_TIMEOUT, || {
            let actual_usage = self.query_usage_by_region(queried_region, month, stream, meter)?;
            if actual_usage == *expected {
                Ok(())
            } else {
                Err(format!("{actual_usage:?}, not {expected:?}"))
            }
        });
    }

    pub fn seal_invoices(&self, month: &str, early: bool) -> Result<v1::SealInvoicesResponse, SdkError> {
        let request = v1::SealInvoicesRequest {
            month: month.into(),
            organisation: "acme".into(),
            early,
            ..Default::default()
        };
        self.with_admin("us", async |admin| admin.seal_invoices(request).await)
    }

    fn assert_no_alarm(&self, region: &str, month: &str) {
        wait_until("reconciliation has no alarm", WAIT_TIMEOUT, || {
            let report = self
                .with_admin(region, async |admin| admin.reconciliation(month).await)
                .map_err(error_text)?;
            assert!(!report.sums.is_empty(), "nothing is compared");
            if report.differences.iter().any(|difference| difference.alarm) {
                Err(format!("{report:#?}"))
            } else {
                Ok(())
            }
        });
    }

    /// Asserts that `region` recomputes an identical invoice and finds no unexplained differences. Returns the invoice.
    pub fn verify_invoice(&self, region: &str, month: &str) -> v1::Invoice {
        let invoice_ref = || v1::InvoiceRef { number: "INV-000001".into(), ..Default::default() };
        let invoice_check = wait_until("the invoice is replayed", WAIT_TIMEOUT, || {
            self.with_admin(region, async |admin| admin.check_invoice(invoice_ref()).await)
                .map_err(error_text)
        });
        assert!(
            invoice_check.differences.is_empty() && invoice_check.frames > 0,
            "{region}: {invoice_check:#?}"
        );
        assert_eq!(invoice_check.replayed_digest, invoice_check.sealed_digest);
        self.assert_no_alarm(region, month);
        let format = v1::get_invoice_request::Format::Unspecified;
        let invoice = self
            .with_admin(region, async |admin| admin.invoice(invoice_ref(), format).await)
            .expect("the invoice exists");
        invoice.invoice.expect("an invoice")
    }
}

fn error_text(error: SdkError) -> String {
    error.to_string()
}

/// Returns the quantity of a meter that an invoice bills.
fn billed_quantity(invoice: &v1::Invoice, meter: &str) -> u64 {
    let lines = invoice.lines.iter().filter(|line| line.meter == meter);
    lines.map(|line| line.counted.parse::<u64>().expect("a number")).sum()
}

fn json_lines(count: usize) -> Vec<String> {
    (0..count).map(|number| format!(r#"{{"line":{number}}}"#)).collect()
}

/// In each region, kills and restarts the node that runs the usage writer, and then another shard leader. Both regions
/// publish and read throughout.
fn kill_under_load(metered: &mut MeteredCluster) {
    let mut loads = ["us", "eu"].map(|region| metered.start_load(region));
    for region in ["us", "eu"] {
        let usage_writer = metered.usage_writer_node(region);
        let shards = metered.cluster.wait_for_stable_shards(region);
        let mut leaders =
            shards.iter().filter_map(|shard| shard.leader).map(|id| metered.cluster.node_name(id));
        let other_leader = leaders.find(|leader| *leader != usage_writer);
        for victim in [usage_writer].into_iter().chain(other_leader) {
            metered.cluster.kill_with_sigkill(&victim);
            loads.iter_mut().for_each(|load| _ = load.wait_for_ack(&metered.runtime));
            consume(&metered.cluster, region, STREAM, WAIT_TIMEOUT, drop);
            metered.cluster.start_node(&victim);
        }
    }
    for load in loads {
        assert!(!load.finish(&metered.runtime).is_empty());
    }
}

/// Loses two of the three disks in region `us` and restores the region. Before the restore, the surviving node serves a
/// read whose usage it cannot report.
fn restore_after_a_read(metered: &mut MeteredCluster, stream: &str) {
    let lost_nodes = ["us-1", "us-2"];
    lost_nodes.iter().for_each(|node| metered.cluster.kill_with_sigkill(node));
    metered.runtime.block_on(async {
        let client = metered.client(&["us-3".to_owned()]);
        let mut reader = client.consumer(stream, ConsumerOptions::default()).expect("a reader");
        while !matches!(reader.next().await.expect("the survivor serves its stored events"), Item::Event(_)) {
        }
    });
    let cluster = &mut metered.cluster;
    let mut nodes = vec!["us-3".to_owned()];
    for old_node in lost_nodes {
        let (replacement, old_node) = (cluster.prepare_node("us"), cluster.node_id(old_node).to_string());
        let _ = cluster.run_cli_with_node_config(&["format"], &replacement).assert_success();
        let _ = cluster
            .run_cli_with_node_config(&["node", "add", "--replaces", &old_node], &replacement)
            .assert_success();
        cluster.spawn_node(&replacement);
        nodes.insert(0, replacement);
    }
    nodes.iter().for_each(|node| cluster.wait_ready(node));
}

#[test]
fn billing_matches_logs_after_kills_and_restore() {
    let setup = ClusterSetup { regions: &["us", "eu"], wan_rtts: "us-eu=10ms", edit_settings: None };
    let clock = FakeClusterClock::starting_at(MID_MONTH_UNIX_SECS);
    let mut metered_cluster = MeteredCluster::start(clock.start_cluster(setup, 3));
    metered_cluster.cluster.create_stream("read-once", 1);
    metered_cluster.cluster.publish("us", "read-once", &json_lines(1), &[]);
    kill_under_load(&mut metered_cluster);
    // Wait for mirroring first, because events held only on the lost disks would be billed but missing from the log.
    let (bytes_before, read_once_bytes) =
        (metered_cluster.log_bytes(STREAM), metered_cluster.log_bytes("read-once"));
    restore_after_a_read(&mut metered_cluster, "read-once");
    for region in ["us", "eu"] {
        let mut load = metered_cluster.start_load(region);
        load.wait_for_ack(&metered_cluster.runtime);
        load.finish(&metered_cluster.runtime);
    }

    let ingress = metered_cluster.log_bytes(STREAM);
    assert!(
        ingress["us"] > bytes_before["us"] && ingress["eu"] > bytes_before["eu"],
        "{bytes_before:?}, then {ingress:?}"
    );
    let expected_transfer = [("us".to_owned(), ingress["eu"]), ("eu".to_owned(), ingress["us"])].into();
    let now = clock.now_ms();
    for region in ["us", "eu"] {
        metered_cluster.wait_sealed(region, now);
        metered_cluster.wait_for_usage(region, "", (STREAM, "ingress"), &ingress);
        metered_cluster.wait_for_usage(region, "", (STREAM, "transfer"), &expected_transfer);
        metered_cluster.wait_for_usage(region, "", ("read-once", "egress"), &read_once_bytes);
    }
    for meter in ["egress", "requests"] {
        wait_until("both regions say the same", WAIT_TIMEOUT, || {
            let (us, eu) = (
                metered_cluster.query_usage_by_region("us", "", STREAM, meter)?,
                metered_cluster.query_usage_by_region("eu", "", STREAM, meter)?,
            );
            if us == eu && us.len() == 2 { Ok(()) } else { Err(format!("{meter}: {us:?} and {eu:?}")) }
        });
    }

    let month = metered_cluster
        .with_admin("us", async |admin| admin.usage(Default::default()).await)
        .expect("usage")
        .month;
    assert_eq!(month, BILLING_MONTH_AND_END.0);
    metered_cluster.seal_invoices(&month, true).expect("the month is sealed");
    let invoice = metered_cluster.verify_invoice("us", &month);
    assert_eq!(metered_cluster.verify_invoice("eu", &month), invoice);
    let total_bytes = ingress.values().chain(read_once_bytes.values()).sum::<u64>();
    assert_eq!(
        (billed_quantity(&invoice, "ingress"), billed_quantity(&invoice, "transfer")),
        (total_bytes, total_bytes)
    );
}

/// Configures nodes to delete expired events immediately, even if another region has not read them.
fn enable_fast_retention(table: &mut toml::Table) {
    let storage = table.entry("storage").or_insert_with(|| toml::Table::new().into());
    let settings =
        [("retention_check_every", "200ms"), ("dropped_leaves_within", "0s"), ("held_for_regions", "0B")];
    storage
        .as_table_mut()
        .expect("a section")
        .extend(settings.map(|(key, value)| (key.to_owned(), value.into())));
}

#[test]
fn unfetched_events_are_not_billed_as_transfer() {
    const EXPIRED_MARKER: &str = "gone-before-eu-is-back";
    let setup = ClusterSetup {
        regions: &["us", "eu"],
        wan_rtts: "us-eu=10ms",
        edit_settings: Some(enable_fast_retention),
    };
    let clock = FakeClusterClock::starting_at(MID_MONTH_UNIX_SECS);
    let mut metered_cluster = MeteredCluster::start(clock.start_cluster(setup, 1));
    let _ = metered_cluster
        .cluster
        .run_cli(&["stream", "create", "short", "--partitions", "1", "--retention-bytes", "4KiB"])
        .assert_success();
    metered_cluster.cluster.publish("us", "short", &json_lines(1), &[]);
    let bytes_before = metered_cluster.log_bytes("short")["us"];
    metered_cluster.wait_for_usage(
        "us",
        "",
        ("short", "transfer"),
        &[("eu".to_owned(), bytes_before)].into(),
    );

    metered_cluster.cluster.kill_with_sigkill("eu");
    let expired_lines = vec![format!(r#"{{"text":"{EXPIRED_MARKER}"}}"#); 700];
    for lines in [&expired_lines, &json_lines(1000)] {
        metered_cluster.cluster.publish("us", "short", lines, &["--codec", "none"]);
    }
    wait_until("us has dropped them", WAIT_TIMEOUT, || {
        let mut grep_command = Command::new("grep");
        grep_command.args(["--recursive", "--quiet", "--no-messages", EXPIRED_MARKER]);
        let status =
            grep_command.arg(metered_cluster.cluster.node_dir("us").join("volume")).status().expect("a grep");
        if status.code() == Some(1) { Ok(()) } else { Err("they are there".to_owned()) }
    });
    // Restart the `us` node, because it also caches recent events in memory.
    metered_cluster.cluster.terminate("us");
    metered_cluster.cluster.spawn_node("us");
    metered_cluster.cluster.start_node("eu");
    metered_cluster.cluster.wait_ready("us");

    let retained_bytes = wait_until("eu has the end", WAIT_TIMEOUT, || {
        let lanes = |region| {
            metered_cluster
                .with_admin(region, async |admin| admin.list_lanes("short").await)
                .map_err(error_text)
        };
        let (us, eu) = (lanes("us")?, lanes("eu")?);
        let origin_lane = us.iter().find(|lane| lane.origin == "us").ok_or("no lane")?;
        if eu.iter().any(|lane| lane.end == origin_lane.end) {
            Ok(origin_lane.bytes)
        } else {
            Err(format!("{eu:?}"))
        }
    });
    metered_cluster.wait_sealed("us", clock.now_ms() + 2000);
    let actual_usage =
        |meter| metered_cluster.query_usage_by_region("us", "", "short", meter).expect("usage");
    let (ingress, transfer) = (actual_usage("ingress")["us"], actual_usage("transfer")["eu"]);
    let unfetched_bytes = expired_lines.concat().len() as u64;
    assert!(
        (bytes_before + retained_bytes..=ingress - unfetched_bytes).contains(&transfer),
        "{transfer} of {ingress}, {retained_bytes} are kept"
    );
    metered_cluster.assert_no_alarm("us", "");
}

#[test]
fn month_seals_on_time_despite_clock_years_ahead() {
    let (month, end) = BILLING_MONTH_AND_END;
    // Start far enough from the month's end for a slow machine.
    let reference_clock = FakeClusterClock::starting_at(end - 900);
    let mut cluster = reference_clock
        .start_cluster(ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None }, 3);
    let offset = reference_clock.offset_secs;
    let mut clocks = BTreeMap::new();
    for node in cluster.node_names() {
        let clock = FakeClock::new(&cluster.test_file_path(&format!("{node}.clock"))).expect("a clock");
        clock.set_offset(offset).expect("a file");
        cluster.terminate(&node);
        cluster.set_environment(&node, clock.env_vars());
        clocks.insert(node, clock);
    }
    clocks.keys().for_each(|node| cluster.spawn_node(node));
    clocks.keys().for_each(|node| cluster.wait_ready(node));
    let metered = MeteredCluster::start(cluster);
    let end_ms = end.cast_unsigned() * 1000;

    let mut load = metered.start_load("us");
    load.wait_for_ack(&metered.runtime);
    let writer_clock = &clocks[&metered.usage_writer_node("us")];
    writer_clock.set_offset(offset + TEN_YEARS_SECS).expect("a file");
    // The node whose clock jumped notices the jump within a second, but usage windows are still sealed according to
    // the other nodes' clocks.
    metered.wait_sealed("us", reference_clock.now_ms() + 4000);
    load.finish(&metered.runtime);
    let june_bytes = metered.log_bytes(STREAM);
    metered.wait_for_usage("us", month, (STREAM, "ingress"), &june_bytes);
    writer_clock.set_offset(offset).expect("a file");
    metered.wait_sealed("us", reference_clock.now_ms() + 2000);
    assert!(metered.sealed_through("us").is_ok_and(|through_ms| through_ms < end_ms));
    let rejection = metered.seal_invoices(month, false).expect_err("the month has not ended");
    assert!(
        matches!(&rejection, SdkError::Refused(error) if error.reason == Reason::MonthOpen),
        "{rejection}"
    );

    let offset = reference_clock.clock_offset_secs_for(end - 2);
    clocks.values().for_each(|clock| clock.set_offset(offset).expect("a file"));
    metered.wait_sealed("us", end_ms);
    metered.cluster.publish("us", STREAM, &json_lines(50), &[]);
    let july_bytes = [("us".to_owned(), metered.log_bytes(STREAM)["us"] - june_bytes["us"])].into();
    metered.wait_for_usage("us", "2026-07", (STREAM, "ingress"), &july_bytes);
    metered.seal_invoices(month, false).expect("the finished month is sealed");
    let invoice = metered.verify_invoice("us", month);
    assert_eq!((invoice.early, billed_quantity(&invoice, "ingress")), (false, june_bytes["us"]));
}
