//! Defines the top-level command line and dispatches each command to its module.

use clap::{CommandFactory as _, Parser, Subcommand};
use meridian_billing_cli::{budget, cost, invoice, metering, organisation, quota, rate_card, sink, usage};
use meridian_security_cli::access::{api_key, auth, grant, service_account, tenant};
use meridian_security_cli::{audit, login, pki};
use meridian_terminal::exit::{self, CommandFailure, CommandOutcome};

use crate::{
    backup, completions, config, consume, context, demo, dev, export, format, gap, group, import, lag,
    manual, node, publish, queue, reference, region, serve, shard, stream, support_bundle, top, transaction,
    verify,
};

/// Meridian, a multi-region event bus: publish in any region and read the same events in every region.
#[derive(Debug, Parser)]
#[command(name = "meridian", version, after_help = exit::EXIT_CODES_HELP)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

const COMPLETIONS_HELP: &str = "\
The script requires `meridian` on the PATH. To enable completion in every new shell:
  bash  echo 'source <(meridian completions bash)' >> ~/.bashrc
  zsh   echo 'source <(meridian completions zsh)' >> ~/.zshrc      (after compinit)
  fish  echo 'meridian completions fish | source' >> ~/.config/fish/config.fish";

/// Top-level subcommands of `meridian`. Each visible one belongs to a group in `help.rs`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create, change and delete streams.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Stream(stream::Command),
    /// Publish events from a file or standard input.
    ///
    /// Retries do not create duplicates, and events with the same key stay in order.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Publish(publish::Args),
    /// Read a stream's events.
    ///
    /// Connects to one region and receives the events published in all regions.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Consume(consume::Args),
    /// Find events by key, value, header, JSON field or time.
    ///
    /// Prints the events that meet all conditions. There is no index, so `--since` or `--partition` makes a search
    /// faster. Exits with 1 if some events could not be searched.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Search(consume::search::Args),
    /// Manage consumer groups and show their lag.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Group(group::Command),
    /// Manage work queues, which retry failed events.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Queue(queue::Command),
    /// Manage Avro, Protobuf and JSON schemas, and contracts.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Schema(meridian_schema_cli::Command),
    /// Verify that all regions store the same events.
    ///
    /// Reads a stream from disk in every region, and compares the bytes.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Verify(verify::Args),
    /// Show replication lag and each region's data at risk (RPO).
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Lag(lag::Args),
    /// Limit, compress, pause and resume links between regions.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Link(meridian_topology::link::Command),
    /// List events deleted before a region could mirror them.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Gap(gap::Command),
    /// Resolve stalled or excluded Kafka transactions.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Transaction(transaction::Command),
    /// Watch nodes, links and data at risk in all regions.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Top(top::Args),
    /// Check production readiness and suggest fixes.
    ///
    /// Covers disks, clocks, certificates, fault tolerance and more.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Check(meridian_check::Args),
    /// Create, verify and restore backups.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Backup(backup::Command),
    /// Import data from a running Kafka cluster.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Import(import::Command),
    /// Make the cluster match YAML files.
    ///
    /// The files describe tenants, streams, groups, schemas, service accounts and grants.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Apply(meridian_apply::ApplyArgs),
    /// Show what `apply` would change.
    ///
    /// Exits with 1 if the cluster differs from the files.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Diff(meridian_apply::DiffArgs),
    /// Export resources as YAML or Terraform configuration.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Export(export::Args),
    /// Write a diagnostics archive.
    ///
    /// It has the versions, settings, metrics and recent errors of all nodes, but no events, keys or secrets.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    SupportBundle(support_bundle::Args),
    /// List, add, drain and remove nodes.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Node(node::Command),
    /// Inspect, check or salvage a node's data directory.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Disk(meridian_disk::Command),
    /// List, move, add, restore and repair shards.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Shard(shard::Command),
    /// Show, pause and resume automatic balancing.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Balance(meridian_topology::balance::Command),
    /// List, add, remove, fail over and restore regions.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Region(region::Command),
    /// Finalise a rolling upgrade.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Upgrade(meridian_topology::upgrade::Command),
    /// Log in with your identity provider (single sign-on).
    ///
    /// The login is saved in a context.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Login(login::LoginArgs),
    /// Delete the tokens that `meridian login` saved.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Logout(login::LogoutArgs),
    /// Show your identity, check permissions or recover access.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Auth(auth::Command),
    /// Manage tenants, each of which has its own streams.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Tenant(tenant::Command),
    /// Manage the identities of applications.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    ServiceAccount(service_account::Command),
    /// Manage the API keys of users and service accounts.
    ///
    /// To rotate a key, create a new one, deploy it, then revoke the old one.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    ApiKey(api_key::Command),
    /// Grant roles on resources to principals (RBAC).
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Grant(grant::Command),
    /// Read all regions' audit log of changes and denied requests.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Audit(audit::Args),
    /// Start, monitor and reconcile usage metering.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Billing(metering::Command),
    /// Manage organisations, which are billed for tenants.
    #[command(subcommand, visible_alias = "org", alias = "organization", after_help = exit::EXIT_CODES_HELP)]
    Organisation(organisation::Command),
    /// Manage the quotas of tenants and principals.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Quota(quota::Command),
    /// Manage monthly budgets and show spending.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Budget(budget::Command),
    /// Manage rate cards, which define prices.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    RateCard(rate_card::Command),
    /// Show a month's usage, such as by tenant, stream or day.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Usage(usage::Args),
    /// Show a month's cost by organisation or label.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Cost(cost::Args),
    /// Preview, seal, recompute and explain invoices.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Invoice(invoice::Command),
    /// Export usage and invoices to other systems.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Sink(sink::Command),
    /// Manage saved connection settings and credentials.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Context(context::Command),
    /// Create a CA and issue certificates.
    ///
    /// Intended for test setups and small clusters.
    #[command(subcommand, after_help = exit::EXIT_CODES_HELP)]
    Pki(pki::Command),
    /// Run a multi-region cluster on this machine.
    ///
    /// The WAN between the regions is simulated.
    #[command(after_help = exit::SERVER_EXIT_CODES_HELP)]
    Dev(dev::Args),
    /// Run a node.
    #[command(after_help = exit::SERVER_EXIT_CODES_HELP)]
    Serve(serve::Args),
    /// Initialise a node's data directory before its first start.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Format(format::Args),
    /// Demonstrate the loss of a region.
    ///
    /// Starts three regions, kills one while publishing, and verifies that no event was lost.
    #[command(after_help = exit::EXIT_CODES_HELP)]
    Demo(demo::Args),
    /// Print an example node.toml, or check configuration files.
    #[command(subcommand)]
    Config(config::Command),
    /// Print a shell completion script.
    ///
    /// It completes commands, options, and the names of streams, regions and nodes.
    #[command(after_help = COMPLETIONS_HELP)]
    Completions(completions::Args),
    /// Generate man pages.
    #[command(hide = true)]
    Manual(manual::Args),
    /// Generate the pages in docs/reference.
    #[command(hide = true)]
    Reference(reference::Args),
}

impl Command {
    /// Runs the command to completion.
    pub fn run(self) -> CommandOutcome {
        match self {
            Self::Stream(command) => block_on(stream::run(command)),
            Self::Publish(args) => block_on(publish::run(args)),
            Self::Consume(args) => block_on(consume::run(args)),
            Self::Search(args) => block_on(consume::search::run(args)),
            Self::Group(command) => block_on(group::run(command)),
            Self::Queue(command) => block_on(queue::run(command)),
            Self::Schema(command) => block_on(meridian_schema_cli::run(command)),
            Self::Verify(args) => block_on(verify::run(args)),
            Self::Lag(args) => block_on(lag::run(args)),
            Self::Link(command) => block_on(meridian_topology::link::run(command)),
            Self::Gap(command) => block_on(gap::run(command)),
            Self::Transaction(command) => block_on(transaction::run(command)),
            Self::Top(args) => block_on(top::run(args)),
            Self::Check(args) => block_on(meridian_check::run(args)),
            Self::SupportBundle(args) => block_on(support_bundle::run(args)),
            Self::Node(command) => block_on(node::run(command)),
            Self::Shard(command) => block_on(shard::run(command)),
            Self::Balance(command) => block_on(meridian_topology::balance::run(command)),
            Self::Region(command) => block_on(region::run(command)),
            Self::Upgrade(command) => block_on(meridian_topology::upgrade::run(command)),
            Self::Login(args) => block_on(login::login(args)),
            Self::Logout(args) => login::logout(args),
            Self::Auth(command) => block_on(auth::run(command)),
            Self::Tenant(command) => block_on(tenant::run(command)),
            Self::ServiceAccount(command) => block_on(service_account::run(command)),
            Self::ApiKey(command) => block_on(api_key::run(command)),
            Self::Grant(command) => block_on(grant::run(command)),
            Self::Audit(args) => block_on(audit::run(args)),
            Self::Billing(command) => block_on(metering::run(command)),
            Self::Organisation(command) => block_on(organisation::run(command)),
            Self::Quota(command) => block_on(quota::run(command)),
            Self::Budget(command) => block_on(budget::run(command)),
            Self::RateCard(command) => block_on(rate_card::run(command)),
            Self::Usage(args) => block_on(usage::run(args)),
            Self::Cost(args) => block_on(cost::run(args)),
            Self::Invoice(command) => block_on(invoice::run(command)),
            Self::Sink(command) => block_on(sink::run(command)),
            Self::Backup(command) => block_on(backup::run(command)),
            Self::Import(command) => block_on(import::run(command)),
            Self::Apply(args) => block_on(meridian_apply::apply(args)),
            Self::Diff(args) => block_on(meridian_apply::diff(args)),
            Self::Export(args) => block_on(export::run(args)),
            Self::Disk(command) => meridian_disk::run(&command),
            Self::Context(command) => context::run(command),
            Self::Pki(command) => pki::run(command),
            Self::Dev(args) => block_on(dev::run(args)),
            Self::Serve(args) => serve::run(&args),
            Self::Format(args) => format::run(&args),
            Self::Demo(args) => block_on(demo::run(args)),
            Self::Config(command) => config::run(&command),
            Self::Completions(args) => completions::run(&args),
            Self::Manual(args) => manual::run(&args, Cli::command()),
            Self::Reference(args) => reference::run(&args, Cli::command()),
        }
    }
}

/// Runs a client command on a new runtime. Server commands build their own runtimes.
fn block_on(command: impl Future<Output = CommandOutcome>) -> CommandOutcome {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(|error| {
        CommandFailure::bad_input(format!("cannot start threads: {error}; raise the limit (ulimit -u)"))
    })?;
    let outcome = runtime.block_on(command);
    // Do not wait for threads: one may be blocked reading stdin forever.
    runtime.shutdown_background();
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn example_commands_parse() {
        for line in [
            "meridian stream create flights --partitions 4 --cluster c.json --region us",
            "meridian stream list --endpoint http://127.0.0.1:7401 --json",
            "meridian stream list --deleted --cluster c.json",
            "meridian stream recover 17 --into flights --cluster c.json --region us",
            "meridian stream create orders --home us --automatic-failover --endpoint a:1",
            "meridian stream create orders --order global --endpoint a:1",
            "meridian stream create orders --order global --home us --automatic-failover --endpoint a:1",
            "meridian stream update orders --automatic-failover=false --endpoint a:1",
            "meridian stream move orders --to eu --force --yes --json --endpoint a:1",
            "meridian stream forget 17 --endpoint a:1",
            "meridian consume flights --deleted 17 --until-caught-up --endpoint a:1",
            "meridian publish flights --file f.ndjson.gz --key-field tailnum --timeout 2m --cluster c.json --region us",
            "meridian publish flights --file - --endpoint 127.0.0.1:7401",
            "meridian consume flights --from start --until-caught-up --with-metadata --cluster c.json --region eu",
            "meridian publish flights --file - --endpoint 127.0.0.1:7401,127.0.0.1:7402",
            "meridian consume flights --group billing --instance billing-0 --cluster c.json --region us",
            "meridian consume flights --group billing --scope global --until-caught-up --endpoint a:1",
            "meridian search flights jfk --field a=1 --header b --since -1h --since -2h --partition 0,3 --json",
            "meridian group list --json --cluster c.json",
            "meridian group list flights --endpoint a:1",
            "meridian group show flights billing --endpoint a:1",
            "meridian group create flights billing --from -1h --scope global --endpoint a:1",
            "meridian group reset flights billing --to end --dry-run --endpoint a:1",
            "meridian group delete flights billing --yes --endpoint a:1",
            "meridian queue create flights mails --lease 2m --max-tries 3 --ordered-by-key --from -1h --endpoint a:1",
            "meridian queue update flights mails --ordered-by-key=false --delay 0s --endpoint a:1",
            "meridian queue explain flights mails 3/us/17 --endpoint a:1",
            "meridian queue redrive flights mails --max 10 --endpoint a:1",
            "meridian queue work flights mails --concurrency 4 --limit 100 --endpoint a:1 -- sh -c cat",
            "meridian schema register orders-value order.avsc --reference shop.Address=address@2 --endpoint a:1",
            "meridian schema show --id 7 --json --endpoint a:1",
            "meridian schema diff orders-value 1 order.avsc --exit-code --endpoint a:1",
            "meridian schema check orders-value --json - --compatibility FULL_TRANSITIVE --endpoint a:1",
            "meridian schema check new.proto --against old.proto --dependency money.proto=lib/money.proto",
            "meridian schema contract orders --value-enforcement payload --report-only=false --endpoint a:1",
            "meridian publish orders --subject orders-value --message shop.Order --endpoint a:1",
            "meridian node list --json --cluster c.json",
            "meridian node add --config node.toml",
            "meridian node add --config node.toml --endpoint a:1",
            "meridian node add 4 --region us --disk d --peer a:2 --client a:1 --cluster c.json",
            "meridian node drain 2 --undo --cluster c.json --region us",
            "meridian node remove 2 --endpoint a:1",
            "meridian balance status --json --cluster c.json",
            "meridian balance pause --dry-run --cluster c.json --region us",
            "meridian shard list --cluster c.json",
            "meridian shard move --shard us/3 --from 1 --to 4 --cluster c.json --region us",
            "meridian region list --json --cluster c.json",
            "meridian region add eu --config a.toml --config b.toml --from -7d --wait",
            "meridian region add tie --founders 7 --witness --endpoint a:1",
            "meridian region remove eu --no-wait --discard-history --yes --cluster c.json",
            "meridian region remove eu --force --dry-run --json --endpoint a:1",
            "meridian region failover us --to eu --force --dry-run --json --cluster c.json",
            "meridian region failback us --dry-run --yes --json --cluster c.json",
            "meridian region restore us --lost 1,2 --dry-run --cluster c.json",
            "meridian region set-replication 5 --cluster c.json --region us",
            "meridian verify flights --json --cluster c.json",
            "meridian lag --watch --json --cluster c.json",
            "meridian link list --json --cluster c.json",
            "meridian link set us eu --limit 10MiB --compression on --dry-run --endpoint a:1",
            "meridian link pause us eu --for 2h --yes --endpoint a:1",
            "meridian link resume us eu --endpoint a:1",
            "meridian gap list --json --cluster c.json",
            "meridian gap list flights --endpoint a:1",
            "meridian transaction list flights --json --cluster c.json",
            "meridian transaction skip flights --origin us --partition 3 --yes --cluster c.json --region eu",
            "meridian transaction excluded flights --events --allow-incomplete --endpoint a:1",
            "meridian top --cluster c.json",
            "meridian top --once --endpoint a:1",
            "meridian check --skip access,quorum --json --cluster c.json",
            "meridian support-bundle --hide-names --file b.tar.gz --cluster c.json",
            "meridian node show --endpoint a:1",
            "meridian node show us-2 --json --cluster c.json",
            "meridian dev --regions us,eu --nodes 1 --data d --base-port 7401 --wan us-eu=80ms --processes --respawn",
            "meridian dev --secure",
            "meridian dev add-region sa --nodes 3 --from -1h --data d",
            "meridian dev remove-region ap --force --yes",
            "meridian serve --config node.toml",
            "meridian format --config node.toml",
            "meridian disk check",
            "meridian disk check --config node.toml --json",
            "meridian disk inspect --data us-1 --shard us/3 --file 2",
            "meridian login --endpoint a:1 --port 8000 --issuer-ca ca.pem --name prod",
            "meridian login --device --json",
            "meridian logout --context prod",
            "meridian auth whoami --endpoint a:1",
            "meridian auth can publish orders --as service:billing --endpoint a:1",
            "meridian auth new-owner --config node.toml",
            "meridian tenant create shop --endpoint a:1",
            "meridian tenant create shop --survive region --prefer-regions eu,us --home eu",
            "meridian tenant update shop --survive region --exclude-streams logs,clicks",
            "meridian tenant update shop --home eu",
            "meridian region failover us --to eu --region ap",
            "meridian region failback us --region eu",
            "meridian tenant update shop --kafka-topics home --kafka-automatic-failover --kafka-groups global",
            "meridian tenant update shop --all-regions --kafka-automatic-failover=false",
            "meridian service-account create billing --description x --endpoint a:1",
            "meridian api-key create service:billing --expires-in 90d --file key --endpoint a:1",
            "meridian grant create service:billing publisher orders.* --endpoint a:1",
            "meridian grant list --json --endpoint a:1",
            "meridian audit --follow --principal user:ada@example.com --since -5m --json --endpoint a:1",
            "meridian billing start --window 10s --yes --endpoint a:1",
            "meridian billing reconcile --month last --json --cluster c.json",
            "meridian org create acme --tenant shop,lab --owner user:ada@example.com --tenant-label shop:team=web --rate-card list",
            "meridian organization update acme --remove-tenant lab --no-rate-card --endpoint a:1",
            "meridian quota set --principal service:etl --egress 10MiB --connections none --endpoint a:1",
            "meridian quota list --tenant shop --region us --cluster c.json",
            "meridian budget set acme web --amount 99.50 --label team=web --thresholds 50,100 --endpoint a:1",
            "meridian rate-card check a.toml b.toml",
            "meridian rate-card apply list list.toml --dry-run --endpoint a:1",
            "meridian rate-card show list --version 2 --endpoint a:1",
            "meridian usage --by tenant,region --month 2026-03 --region us --endpoint a:1",
            "meridian cost --by team --month last --endpoint a:1",
            "meridian invoice preview acme --format pdf --out draft.pdf --endpoint a:1",
            "meridian invoice seal --month this --early --yes --endpoint a:1",
            "meridian invoice credit INV-000001 --line 2 --amount 5 --reason outage --endpoint a:1",
            "meridian invoice replay acme --month last --at-node --endpoint a:1",
            "meridian invoice explain INV-000001 2 --limit 10 --json --endpoint a:1",
            "meridian backup create /backups --cluster c.json --region us",
            "meridian backup create /backups --full --endpoint a:1",
            "meridian backup prune /backups --keep-last 7 --keep-within 30d --dry-run",
            "meridian backup verify s3://bucket/prod --against-cluster --endpoint a:1",
            "meridian backup restore /backups --backup 3 --tenant shop --stream orders --as orders-2 --dry-run --endpoint a:1",
            "meridian import kafka --bootstrap-server k:9092 --command-config c.properties --topic a,b --dry-run --endpoint a:1",
            "meridian import kafka --bootstrap-server k:9092 --include shop.* --rename .a=a --until-caught-up --json --endpoint a:1",
            "meridian export --hcl --tenant shop --region us --endpoint a:1",
            "meridian upgrade finalize --dry-run --yes --json --endpoint a:1",
            "meridian demo --events f.ndjson --key-field tailnum",
            "meridian node drain us-2 --wait --cluster c.json",
            "meridian shard move --shard us/3 --from us-1 --to 4 --wait --endpoint a:1",
            "meridian stream delete flights --yes --cluster c.json",
            "meridian stream list --endpoint https://a:1 --tls-ca ca.pem --tls-cert c.pem --tls-key c.key",
            "meridian stream list --context prod --tenant shop",
            "meridian context create prod --endpoint https://a:1,https://b:1 --tls-ca ca.pem --api-key-file k",
            "meridian context use prod",
            "meridian context list --json",
            "meridian context rename prod old",
            "meridian pki init",
            "meridian pki issue node --config node.toml",
            "meridian pki issue service billing",
            "meridian config example",
            "meridian config check a.toml b.toml",
            "meridian completions zsh",
        ] {
            Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    /// Before adding a verb, check that none of these has the same meaning.
    #[test]
    fn subcommands_use_one_verb_for_each_meaning() {
        const COMMON_VERBS: &str =
            "list show create update set delete check verify explain move reset restore status";
        const SPECIFIC_VERBS: &[(&str, &str)] = &[
            ("api-key", "revoke"),
            ("auth", "whoami can new-owner"),
            ("backup", "prune usage invoices invoice audit"),
            ("balance", "pause resume unpin"),
            ("billing", "start reconcile"),
            ("config", "example"),
            ("context", "use rename"),
            ("dev", "add-region remove-region"),
            ("disk", "inspect salvage"),
            ("import", "kafka"),
            ("invoice", "preview seal credit replay"),
            ("issue", "node server user service"),
            ("link", "pause resume"),
            ("node", "add remove drain rebuild-index"),
            ("pki", "init issue revoke"),
            ("queue", "redrive work"),
            ("rate-card", "apply"),
            ("region", "add remove failover failback set-replication"),
            ("schema", "register diff config contract clients asyncapi"),
            ("shard", "grow repair"),
            ("sink", "run"),
            ("stream", "trim fill recover forget convert"),
            ("tenant", "home keys rotate-key"),
            ("transaction", "skip excluded"),
            ("upgrade", "finalize"),
        ];
        fn check(parent: &clap::Command) {
            let noun = parent.get_name();
            let specific = SPECIFIC_VERBS.iter().find(|row| row.0 == noun).map_or("", |row| row.1);
            for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
                let verb = command.get_name();
                let is_known = COMMON_VERBS.split(' ').chain(specific.split(' ')).any(|known| known == verb);
                assert!(is_known, "`{noun} {verb}` has a new verb; prefer one of: {COMMON_VERBS}");
                if verb == "show" {
                    assert_eq!(Vec::from_iter(command.get_aliases()), ["get", "describe"], "{noun}");
                }
                check(command);
            }
            for arg in parent.get_arguments().filter(|arg| arg.get_long() == Some("regions")) {
                assert_eq!(arg.get_value_delimiter(), Some(','), "{noun}: --regions must be a list of names");
            }
        }
        Cli::command().get_subcommands().for_each(check);
    }

    #[test]
    fn released_spellings_are_hidden_aliases() {
        let parse = |line: String| format!("{:?}", Cli::try_parse_from(line.split(' ')).unwrap());
        let root = Cli::command();
        for (path, current, released, args) in [
            ("stream", "show", "get describe", "s"),
            ("group", "show", "get describe", "s g"),
            ("queue", "show", "get describe", "s q"),
            ("schema", "show", "get", "s"),
            ("node", "show", "describe", "1"),
            ("organisation", "show", "describe", "acme"),
            ("queue", "explain", "why inspect", "s q 3/us/17"),
            ("rate-card", "check", "validate", "a.toml"),
            ("context", "create", "add", "prod --endpoint a:1"),
            ("tenant home", "delete", "clear", "service:billing"),
            ("publish", "--min-regions", "--regions", "2 --regions-within 5s s"),
        ] {
            let parent = path.split(' ').fold(&root, |parent, name| parent.find_subcommand(name).unwrap());
            let verbs = parent.get_subcommands().flat_map(clap::Command::get_name_and_visible_aliases);
            let options =
                parent.get_arguments().filter_map(clap::Arg::get_long_and_visible_aliases).flatten();
            let visible: Vec<&str> = verbs.chain(options).collect();
            let expected = parse(format!("meridian {path} {current} {args}"));
            for spelling in released.split(' ') {
                assert_eq!(parse(format!("meridian {path} {spelling} {args}")), expected);
                assert!(!visible.contains(&spelling.trim_start_matches('-')), "{path} {spelling}");
            }
        }
    }

    /// Clap rejects duplicates within one command, but lets an argument silently replace an inherited global one.
    #[test]
    fn no_argument_collides_with_a_shared_one() {
        fn check(command: &clap::Command, path: &str, inherited: &[&clap::Arg]) {
            for arg in command.get_arguments() {
                for global in inherited {
                    let has_same_flag = (arg.get_long().is_some() && arg.get_long() == global.get_long())
                        || (arg.get_short().is_some() && arg.get_short() == global.get_short());
                    assert!(arg.get_id() != global.get_id() && !has_same_flag, "{path}: {}", arg.get_id());
                }
                for other in command.get_arg_conflicts_with(arg) {
                    let mut flags = [arg.get_long(), other.get_long()];
                    flags.sort_unstable();
                    assert_ne!(flags, [Some("endpoint"), Some("region")], "{path}");
                }
            }
            let own = command.get_arguments().filter(|arg| arg.is_global_set());
            let globals: Vec<_> = own.chain(inherited.iter().copied()).collect();
            for subcommand in command.get_subcommands() {
                check(subcommand, &format!("{path} {}", subcommand.get_name()), &globals);
            }
        }
        check(&Cli::command(), "meridian", &[]);
    }

    #[test]
    fn rejects_incomplete_commands() {
        for line in [
            "meridian stream create orders --automatic-failover",
            "meridian stream create orders --order local",
            "meridian stream move orders",
            "meridian region failover us",
            "meridian tenant update shop",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    fn rejects_conflicting_target_options() {
        let endpoint_and_cluster = "meridian stream list --endpoint a:1 --cluster c.json";
        assert!(Cli::try_parse_from(endpoint_and_cluster.split(' ')).is_err());
    }
}
