//! Tests of `BillingService` with one-second metering windows: the invoice lifecycle, visibility rules and validation.

use futures::future::join_all;
use meridian_access::USAGE_STREAM;
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Item};
use meridian_types::TenantName;
use meridian_wire::v1::access_service_client::AccessServiceClient;
use meridian_wire::v1::billing_service_client::BillingServiceClient;
use meridian_wire::v1::get_invoice_request::Format;
use meridian_wire::{ApiError, Reason, v1};
use tonic::Request;

use crate::access::{grant, one, owner, owners_key, service, with_key};
use crate::support::*;

/// Charges one cent per published byte.
const CARD: &str = "\
currency = \"EUR\"

[[period]]
from = 2020-01-01

[[period.price]]
meter = \"ingress\"
unit = \"B\"
price = 0.01
";

/// A node to call, and an API key if it requires one.
#[derive(Clone, Copy)]
struct Caller<'a>(&'a TestNode, Option<&'a str>);

/// Calls a `BillingService` method with a request built from these fields.
macro_rules! ask {
    ($who:expr, $method:ident, $request:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        #[allow(clippy::needless_update)]
        let request = v1::$request { $($field $(: $value)?,)* ..Default::default() };
        let answer = BillingServiceClient::new($who.0.channel.clone()).$method($who.request(request)).await;
        answer.map(tonic::Response::into_inner).map_err(refusal)
    }};
}

fn organisation(name: &str, card: &str, tenants: &[&str]) -> v1::Organisation {
    let tenant = |name: &&str| v1::OrganisationTenant { name: (*name).to_owned(), ..Default::default() };
    let tenants = tenants.iter().map(tenant).collect();
    v1::Organisation { name: name.into(), rate_card: card.into(), tenants, ..Default::default() }
}

fn budget(organisation: &str, amount: &str) -> Option<v1::Budget> {
    let (organisation, amount) = (organisation.into(), amount.into());
    Some(v1::Budget { organisation, name: "all".into(), amount, ..Default::default() })
}

fn quota(tenant: &str, principal: &str, streams: Option<u64>) -> Option<v1::Quota> {
    Some(v1::Quota { tenant: tenant.into(), principal: principal.into(), streams, ..Default::default() })
}

fn numbered(number: &str) -> Option<v1::InvoiceRef> {
    Some(v1::InvoiceRef { number: number.into(), ..Default::default() })
}

fn present_of(organisation: &str) -> Option<v1::InvoiceRef> {
    Some(v1::InvoiceRef { organisation: organisation.into(), ..Default::default() })
}

fn cents(amount: &str) -> i64 {
    amount.replace('.', "").parse().unwrap()
}

impl Caller<'_> {
    fn request<T>(self, message: T) -> Request<T> {
        match self.1 {
            Some(key) => with_key(message, key),
            None => Request::new(message),
        }
    }

    /// Starts metering, creates the rate card `list`, and returns the current month.
    async fn begins(self) -> String {
        assert!(ask!(self, start_metering, StartMeteringRequest { window_ms: 1000 }).unwrap().started);
        assert!(self.puts_card("list", CARD).await.unwrap().changed);
        let month = ask!(self, get_usage, GetUsageRequest {}).unwrap().month;
        assert_eq!(month, "2026-06", "the node must run on MidMonthClock");
        month
    }

    async fn puts_card(self, name: &str, text: &str) -> Result<v1::PutRateCardResponse, ApiError> {
        ask!(self, put_rate_card, PutRateCardRequest { name: name.into(), text: text.into() })
    }

    async fn puts(self, organisation: v1::Organisation) -> Result<v1::PutOrganisationResponse, ApiError> {
        ask!(self, put_organisation, PutOrganisationRequest { organisation: Some(organisation) })
    }

    async fn seals_early(
        self,
        month: &str,
        organisation: &str,
    ) -> Result<v1::SealInvoicesResponse, ApiError> {
        let (month, organisation) = (month.into(), organisation.into());
        ask!(self, seal_invoices, SealInvoicesRequest { month, organisation, early: true })
    }

    async fn creates_tenant(self, name: &str) {
        let request = self.request(v1::CreateTenantRequest { name: name.into() });
        AccessServiceClient::new(self.0.channel.clone()).create_tenant(request).await.unwrap();
    }

    async fn creates_stream(self, tenant: &str, stream: &str) -> Result<(), ApiError> {
        let stream = Some(v1::StreamRef { tenant: tenant.into(), stream: stream.into() });
        let request = self.request(v1::CreateStreamRequest { stream, settings: Some(one(1)), timeout_ms: 0 });
        self.0.streams().create_stream(request).await.map(drop).map_err(refusal)
    }

    /// Publishes one event to a new stream of `tenant`, and returns its size once it is metered.
    async fn uses(self, tenant: &str) -> i64 {
        self.creates_stream(tenant, "orders").await.unwrap();
        let stream = Some(v1::StreamRef { tenant: tenant.into(), stream: "orders".into() });
        let request = v1::PublishRequest { stream, ..publish_of("", vec![value_event(&"x".repeat(500))]) };
        self.0.events().publish(self.request(request)).await.unwrap();
        let mut bytes = None;
        until("the event is metered", async || {
            let rows = ask!(self, get_usage, GetUsageRequest { tenant: tenant.into() }).unwrap().rows;
            bytes = rows.first().and_then(|row| row.counted.get("ingress")?.parse().ok());
            bytes.is_some()
        })
        .await;
        bytes.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_becomes_an_invoice_that_replays_is_explained_and_is_corrected() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let me = Caller(&node, None);
    let month = me.begins().await;
    let labels = [("team".to_owned(), "shop".to_owned())].into();
    let acme = v1::Organisation { labels, ..organisation("acme", "list", &["default"]) };
    let made = me.puts(acme.clone()).await.unwrap();
    assert_eq!((made.changed, made.organisation.map(|made| (made.id, made.version))), (true, Some((1, 1))));
    assert!(!me.puts(acme).await.unwrap().changed);
    ask!(me, put_budget, PutBudgetRequest { budget: budget("acme", "1") }).unwrap();
    let bytes = me.uses("default").await;
    assert!(bytes > 500, "{bytes}");

    let draft =
        ask!(me, get_invoice, GetInvoiceRequest { invoice: present_of("acme") }).unwrap().invoice.unwrap();
    assert_eq!((draft.number.as_str(), cents(&draft.total)), ("", bytes));
    let cost = ask!(me, get_cost, GetCostRequest { by: "team".into() }).unwrap();
    assert_eq!((cost.rows[0].key.as_str(), cents(&cost.rows[0].amount), cost.sealed), ("shop", bytes, false));
    let standing = &ask!(me, list_budgets, ListBudgetsRequest {}).unwrap().budgets[0];
    assert_eq!((cents(&standing.spent), standing.reached), (bytes, 100));
    let series = "meridian_budget_reached_ratio{organisation=\"acme\",budget=\"all\"} 1";
    until("the clerk shows the budget", async || node.http("GET", "/metrics").await.contains(series)).await;
    assert_eq!(node.metric("meridian_usage_unpriced_organisations").await, 0);

    let unbilled = ask!(me, delete_organisation, DeleteOrganisationRequest { name: "acme".into() });
    assert_reason(unbilled, Reason::MonthOpen, "cost that is not billed");
    let open = ask!(me, seal_invoices, SealInvoicesRequest { month: month.clone() });
    assert_eq!(assert_reason(open, Reason::MonthOpen, "the present month").metadata["region"], "us");
    let replayed = ask!(me, check_invoice, CheckInvoiceRequest { invoice: present_of("acme") });
    assert_reason(replayed, Reason::MonthOpen, "a draft");

    let told = me.seals_early(&month, "").await.unwrap().sealed.remove(0);
    assert_eq!((told.number.as_str(), told.early, told.lines.len()), ("INV-000001", true, 0));
    let again = me.seals_early(&month, "acme").await.unwrap();
    assert_eq!((again.sealed.len(), again.sealed_before), (0, vec![told.number.clone()]));
    let (final_month, organisation) = (month.clone(), "acme".into());
    let as_final = ask!(me, seal_invoices, SealInvoicesRequest { final_month, organisation, early: true });
    assert_reason(as_final, Reason::MonthSealed, "a month that is sealed, and not as final");
    let invoice = numbered(&told.number);
    let got =
        ask!(me, get_invoice, GetInvoiceRequest { invoice: invoice.clone(), format: Format::Pdf.into() })
            .unwrap();
    assert!(got.file.starts_with(b"%PDF") && got.file_name == "INV-000001.pdf", "{}", got.file_name);
    let sealed = got.invoice.unwrap();
    assert_eq!((&sealed.digest, cents(&sealed.total)), (&told.digest, bytes));

    let checked = ask!(me, check_invoice, CheckInvoiceRequest { invoice: invoice.clone() }).unwrap();
    assert_eq!((checked.differences, checked.replayed_digest), (vec![], told.digest));
    let line = sealed.lines.iter().find(|line| line.meter == "ingress").unwrap().number;
    let explained =
        ask!(me, list_line_frames, ListLineFramesRequest { invoice: invoice.clone(), line }).unwrap();
    assert_eq!(
        explained.frames.iter().map(|frame| frame.counted.parse::<i64>().unwrap()).sum::<i64>(),
        bytes
    );
    let no_line = ask!(me, list_line_frames, ListLineFramesRequest { invoice: invoice.clone(), line: 99 });
    assert_reason(no_line, Reason::BillingNotFound, "no such line");

    let credit = async |amount: &str| {
        let (invoice, amount, reason) = (told.number.clone(), amount.into(), "an outage".into());
        ask!(me, create_credit_note, CreateCreditNoteRequest { invoice, amount, reason })
    };
    for created in [true, false] {
        let answer = credit("1.00").await.unwrap();
        let note = answer.credit_note.unwrap();
        assert_eq!(
            (answer.created, note.number.as_str(), note.total.as_str()),
            (created, "CN-000001", "-1.00")
        );
    }
    assert_reason(credit(&sealed.total).await, Reason::InvalidArgument, "more than is left");
    assert_eq!(ask!(me, get_invoice, GetInvoiceRequest { invoice }).unwrap().credit_notes.len(), 1);
    let first = ask!(me, list_invoices, ListInvoicesRequest { page_size: 1 }).unwrap();
    let rest = ask!(me, list_invoices, ListInvoicesRequest { page_token: first.next_page_token }).unwrap();
    assert_eq!([&first.invoices[0].number, &rest.invoices[0].number], ["CN-000001", "INV-000001"]);
    let found = ask!(me, get_reconciliation, GetReconciliationRequest {}).unwrap();
    assert!(found.sums.iter().any(|sum| sum.check == "invoices"), "{found:?}");
    assert!(found.differences.iter().all(|difference| !difference.alarm), "{found:?}");

    // Prices of a sealed month cannot change, but later ones can.
    for (from, to) in [("0.01", "0.02"), ("EUR", "USD")] {
        assert_reason(me.puts_card("list", &CARD.replace(from, to)).await, Reason::MonthSealed, to);
    }
    let later = me.puts_card("list", &format!("{CARD}\n[[period]]\nfrom = 2999-01-01\n")).await.unwrap();
    assert_eq!(later.rate_card.unwrap().version, 2);
    let before = ask!(me, list_rate_cards, ListRateCardsRequest { name: "list".into(), version: 1 }).unwrap();
    assert_eq!(before.rate_cards[0].text, CARD);
    let deleted =
        ask!(me, delete_organisation, DeleteOrganisationRequest { name: "acme".into(), force: true });
    assert!(deleted.unwrap().deleted);
    assert_eq!(ask!(me, list_invoices, ListInvoicesRequest {}).unwrap().invoices.len(), 2, "they stay");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_and_seals_that_come_at_once_all_succeed_and_number_each_invoice_once() {
    let nodes = TestNode::start_regions_mid_month(&["us", "eu"]).await;
    let at = |number: usize| Caller(&nodes[number % 2], None);
    let month = at(0).begins().await;
    let made = (0..10).map(async |number| {
        let name = format!("n{number}");
        at(number).puts_card(&name, CARD).await.unwrap();
        at(number + 1).puts(organisation(&name, &name, &[])).await.unwrap();
    });
    join_all(made).await;
    at(0).puts(organisation("unpriced", "", &[])).await.unwrap();

    let answers = join_all((0..4).map(|number| at(number).seals_early(&month, ""))).await;
    let mut numbers = vec![];
    for answer in answers.into_iter().map(Result::unwrap) {
        assert_eq!((answer.sealed.len() + answer.sealed_before.len(), answer.left_out), (10, vec![]));
        numbers.extend(answer.sealed.into_iter().map(|invoice| invoice.number));
    }
    numbers.sort();
    assert_eq!(numbers, (1..=10).map(|count| format!("INV-{count:06}")).collect::<Vec<_>>());
    for who in [at(0), at(1)] {
        assert_eq!(ask!(who, list_invoices, ListInvoicesRequest {}).unwrap().invoices.len(), 10);
        assert_eq!(ask!(who, get_metering, GetMeteringRequest {}).unwrap().regions.len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_sealed_from_usage_that_one_region_alone_has() {
    let mut nodes = TestNode::start_regions_mid_month(&["us", "eu"]).await;
    let (us, eu) = nodes.split_at_mut(1);
    let (me, eu) = (Caller(&us[0], None), &mut eu[0]);
    let month = me.begins().await;
    me.puts(organisation("acme", "list", &["default"])).await.unwrap();
    eu.tell_to_stop();
    eu.stopped().await;
    let frames = async || {
        let answer = ask!(me, get_invoice, GetInvoiceRequest { invoice: present_of("acme") }).unwrap();
        answer.invoice.unwrap().cut.unwrap().lanes.iter().map(|lane| lane.end).sum::<u64>()
    };
    // The first increase may come from eu's last frames.
    for _ in 0..2 {
        let before = frames().await;
        until("us writes usage", async || frames().await > before).await;
    }
    let refused = assert_reason(me.seals_early(&month, "acme").await, Reason::NotReady, "eu is away");
    assert!(refused.message.contains("only us has all"), "{refused}");
    assert_eq!(ask!(me, list_invoices, ListInvoicesRequest {}).unwrap().invoices, []);

    eu.again().await;
    until("eu has the usage, and the month is sealed", async || me.seals_early(&month, "acme").await.is_ok())
        .await;
    assert_eq!(ask!(me, list_invoices, ListInvoicesRequest {}).unwrap().invoices.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_and_viewers_see_their_own_and_learn_nothing_of_others() {
    let node = TestNode::start_mid_month(|config| config.auth.required = true).await;
    let (root_key, admin) = (owners_key(&node), owner(&node));
    let root = Caller(&node, Some(&root_key));
    root.creates_tenant("other").await;
    assert!(
        admin.create_grant(grant("user:fin", "billing", "other/*")).await.is_err(),
        "on the cluster alone"
    );
    let finance_key = service(&admin, "finance", &[("billing", "cluster")]).await;
    let boss_key = service(&admin, "boss", &[]).await;
    let viewer_key = service(&admin, "viewer", &[("viewer", "other/*")]).await;
    let [finance, boss, viewer] = [&finance_key, &boss_key, &viewer_key].map(|key| Caller(&node, Some(key)));

    let month = finance.begins().await;
    finance.puts_card("secret", CARD).await.unwrap();
    let owners = vec!["service:boss".to_owned()];
    finance.puts(v1::Organisation { owners, ..organisation("acme", "list", &["default"]) }).await.unwrap();
    finance.puts(organisation("rival", "secret", &["other"])).await.unwrap();
    for quota in
        [quota("default", "", Some(5)), quota("other", "", Some(5)), quota("", "service:viewer", None)]
    {
        ask!(finance, put_quota, PutQuotaRequest { quota }).unwrap();
    }
    ask!(finance, put_budget, PutBudgetRequest { budget: budget("rival", "5") }).unwrap();
    ask!(boss, put_budget, PutBudgetRequest { budget: budget("acme", "5") }).unwrap();
    for tenant in ["default", "other"] {
        root.uses(tenant).await;
    }
    assert_eq!(finance.seals_early(&month, "").await.unwrap().sealed.len(), 2);

    for (who, organisations, cards, tenants, quotas) in [
        (finance, &["acme", "rival"][..], &["list", "secret"][..], &["default", "other"][..], 3),
        (boss, &["acme"], &["list"], &["default"], 1),
        (viewer, &[], &[], &["other"], 2),
    ] {
        let rows = ask!(who, list_organisations, ListOrganisationsRequest {}).unwrap().organisations;
        assert!(rows.iter().map(|row| &row.name).eq(organisations), "{rows:?}");
        let rows = ask!(who, list_budgets, ListBudgetsRequest { without_spend: true }).unwrap().budgets;
        assert!(
            rows.iter().map(|row| &row.budget.as_ref().unwrap().organisation).eq(organisations),
            "{rows:?}"
        );
        let rows = ask!(who, list_invoices, ListInvoicesRequest {}).unwrap().invoices;
        assert!(rows.iter().rev().map(|row| &row.organisation).eq(organisations), "{rows:?}");
        assert_eq!(ask!(who, get_cost, GetCostRequest {}).unwrap().rows.len(), organisations.len());
        let rows = ask!(who, list_rate_cards, ListRateCardsRequest {}).unwrap().rate_cards;
        assert!(rows.iter().map(|row| &row.name).eq(cards), "{rows:?}");
        let rows = ask!(who, get_usage, GetUsageRequest { by: vec!["tenant".into()] }).unwrap().rows;
        assert!(rows.iter().map(|row| &row.keys[0]).eq(tenants), "{rows:?}");
        assert_eq!(ask!(who, list_quotas, ListQuotasRequest {}).unwrap().quotas.len(), quotas);
    }

    let own = ask!(boss, check_invoice, CheckInvoiceRequest { invoice: numbered("INV-000001") }).unwrap();
    assert_eq!(own.replayed_digest, own.sealed_digest);
    // Another organisation's data gives the same error as data that does not exist.
    let denied =
        |result: Result<(), ApiError>| assert_reason(result, Reason::PermissionDenied, "another's").message;
    let shown = async |invoice| denied(ask!(boss, get_invoice, GetInvoiceRequest { invoice }).map(drop));
    assert_eq!(shown(numbered("INV-000002")).await, shown(numbered("INV-000009")).await);
    assert_eq!(shown(present_of("rival")).await, shown(present_of("nobody")).await);
    let used = async |tenant: &str| {
        let usage = ask!(boss, get_usage, GetUsageRequest { tenant: tenant.into() });
        usage.map(|usage| usage.rows).map_err(|error| error.reason)
    };
    assert_eq!(used("other").await, used("nobody").await);
    denied(ask!(boss, get_cost, GetCostRequest { organisation: "rival".into() }).map(drop));
    denied(ask!(boss, put_budget, PutBudgetRequest { budget: budget("rival", "9") }).map(drop));
    let (organisation_name, name) = ("rival".to_owned(), "all".to_owned());
    denied(
        ask!(boss, delete_budget, DeleteBudgetRequest { organisation: organisation_name, name }).map(drop),
    );
    denied(boss.puts(organisation("acme", "", &[])).await.map(drop));
    denied(boss.seals_early(&month, "acme").await.map(drop));

    let reads = async |key: &str, stream: &str| {
        let options = ClientOptions { tenant: TenantName::system(), ..ClientOptions::default() };
        let client = Client::connect(vec![format!("http://{}", node.config.listen.client)], options).unwrap();
        let client = client.with_api_key(&key.parse().unwrap());
        let mut consumer = client.consumer(stream, ConsumerOptions::default()).unwrap();
        loop {
            match consumer.next().await {
                Ok(Item::Event(_)) => return true,
                Ok(_) => {}
                Err(_) => return false,
            }
        }
    };
    assert!(reads(&finance_key, USAGE_STREAM).await);
    assert!(!reads(&finance_key, "audit").await && !reads(&boss_key, USAGE_STREAM).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_need_no_metering_and_are_listed_in_pages() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let me = Caller(&node, None);
    me.creates_tenant("zoo").await;
    for quota in [quota("zoo", "", Some(1)), quota("", "user:ada", None), quota("default", "", Some(9))] {
        assert!(ask!(me, put_quota, PutQuotaRequest { quota: quota.clone() }).unwrap().changed);
        assert!(!ask!(me, put_quota, PutQuotaRequest { quota }).unwrap().changed);
    }
    let (mut page_token, mut holders) = (String::new(), vec![]);
    for _ in 0..3 {
        let page = ask!(me, list_quotas, ListQuotasRequest { page_size: 1, page_token }).unwrap();
        holders.extend(
            page.quotas.into_iter().filter_map(|row| row.quota).map(|row| row.tenant + &row.principal),
        );
        page_token = page.next_page_token;
    }
    assert_eq!((holders.join(" ").as_str(), page_token.as_str()), ("default zoo user:ada", ""));

    me.creates_stream("zoo", "one").await.unwrap();
    let refused =
        assert_reason(me.creates_stream("zoo", "two").await, Reason::QuotaUsedUp, "a second stream");
    assert_eq!((refused.metadata["quota"].as_str(), refused.metadata["excess"].as_str()), ("streams", "1"));
    assert_eq!(
        node.metric("meridian_quota_limited_total{subject=\"tenant:zoo\",quota=\"streams\"}").await,
        1
    );
    for deleted in [true, false] {
        assert_eq!(
            ask!(me, delete_quota, DeleteQuotaRequest { tenant: "zoo".into() }).unwrap().deleted,
            deleted
        );
    }
    me.creates_stream("zoo", "two").await.unwrap();

    assert_eq!(ask!(me, get_metering, GetMeteringRequest {}).unwrap().metering, None);
    assert_eq!(ask!(me, list_invoices, ListInvoicesRequest {}).unwrap().invoices, []);
    assert_reason(ask!(me, get_usage, GetUsageRequest {}), Reason::NotMetered, "usage");
    assert_reason(me.seals_early("2026-01", "").await, Reason::NotMetered, "a seal");
    me.puts(organisation("acme", "", &[])).await.unwrap();
    let begun = ask!(me, start_metering, StartMeteringRequest { window_ms: 1000 }).unwrap();
    assert_eq!((begun.started, begun.metering.unwrap().window_ms), (false, 3_600_000), "by the organisation");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_wrong_is_refused_with_its_reason() {
    use Reason::{BadName, BadRateCard, BillingNotFound, CatalogRefused, InvalidArgument, TenantNotFound};
    let node = TestNode::start_mid_month(|_| {}).await;
    let me = Caller(&node, None);
    assert_reason(
        ask!(me, start_metering, StartMeteringRequest { window_ms: 7000 }),
        InvalidArgument,
        "invalid usage window",
    );
    let month = me.begins().await;
    me.puts(organisation("acme", "list", &["default"])).await.unwrap();
    me.puts(organisation("unpriced", "", &[])).await.unwrap();

    let labels = [("k".repeat(64), String::new())].into();
    for (wrong, reason, says) in [
        (organisation("a b", "", &[]), BadName, "invalid name for an organisation"),
        (organisation("x", "", &["nobody"]), TenantNotFound, "tenant nobody does not exist"),
        (organisation("x", "", &["default"]), CatalogRefused, "belongs to organisation acme"),
        (organisation("x", "", &["system"]), CatalogRefused, "reserved for the cluster"),
        (organisation("x", "none", &[]), BillingNotFound, "rate card none does not exist"),
        (v1::Organisation { labels, ..organisation("x", "", &[]) }, InvalidArgument, "a label key"),
        // This request exceeds the usual size limit, but must still be decoded.
        (organisation("x", "", &["a-tenant-of-a-long-name"; 5001]), InvalidArgument, "5001 tenants"),
    ] {
        let error = assert_reason(me.puts(wrong).await, reason, says);
        assert!(error.message.contains(says), "{error}");
    }
    assert_reason(ask!(me, put_organisation, PutOrganisationRequest {}), InvalidArgument, "none");
    let (wanted, expected_version) = (Some(organisation("acme", "", &[])), Some(0));
    let again = ask!(me, put_organisation, PutOrganisationRequest { organisation: wanted, expected_version });
    assert_reason(again, Reason::VersionConflict, "it is there");

    for (quota, reason) in [
        (None, InvalidArgument),
        (quota("", "", None), InvalidArgument),
        (quota("default", "user:ada", None), InvalidArgument),
        (quota("", "user:ada", Some(1)), InvalidArgument),
        (quota("nobody", "", None), TenantNotFound),
    ] {
        let what = format!("{quota:?}");
        assert_reason(ask!(me, put_quota, PutQuotaRequest { quota }), reason, &what);
    }
    for amount in ["", "0", "-1", "ten", &"9".repeat(40)] {
        assert_reason(
            ask!(me, put_budget, PutBudgetRequest { budget: budget("acme", amount) }),
            InvalidArgument,
            amount,
        );
    }
    assert_reason(
        ask!(me, put_budget, PutBudgetRequest { budget: budget("x", "1") }),
        BillingNotFound,
        "whose",
    );

    let padded = |bytes: usize| format!("{CARD}{}", "#".repeat(bytes - CARD.len()));
    me.puts_card("long", &padded(64 * 1024)).await.unwrap();
    for text in [padded(64 * 1024 + 1), CARD.replace("currency", "# currency"), "no card".to_owned()] {
        assert_reason(me.puts_card("bad", &text).await, BadRateCard, "a card");
    }
    let of_region = |region: &str| format!("{CARD}region = \"{region}\"");
    let error = assert_reason(me.puts_card("bad", &of_region("su")).await, BadRateCard, "a region");
    assert!(
        error.message.ends_with("region su, which does not exist in this cluster; use one of us"),
        "{error}"
    );
    me.puts_card("regional", &of_region("us")).await.unwrap();
    let tried = ask!(
        me,
        put_rate_card,
        PutRateCardRequest { name: "tried".into(), text: CARD.into(), dry_run: true }
    );
    assert!(tried.unwrap().changed);
    let delete = async |name: &str| ask!(me, delete_rate_card, DeleteRateCardRequest { name: name.into() });
    assert_eq!(
        (delete("tried").await.unwrap().deleted, delete("long").await.unwrap().deleted),
        (false, true)
    );
    assert_reason(delete("list").await, CatalogRefused, "a card that somebody has");

    for (month, says) in
        [("2999-01", "has not started"), ("2001-01", "not metered in"), ("May", "invalid month")]
    {
        let usage = ask!(me, get_usage, GetUsageRequest { month: month.into() });
        for error in [usage.map(drop), me.seals_early(month, "").await.map(drop)] {
            assert!(assert_reason(error, InvalidArgument, month).message.contains(says), "{month}");
        }
    }
    assert_reason(me.seals_early("", "").await, InvalidArgument, "no month");
    assert_reason(
        me.seals_early(&month, "nobody").await,
        BillingNotFound,
        "organisation nobody does not exist",
    );
    assert_reason(me.seals_early(&month, "unpriced").await, BadRateCard, "no prices");
    assert_reason(ask!(me, get_invoice, GetInvoiceRequest {}), InvalidArgument, "no invoice");
    assert_reason(
        ask!(me, get_invoice, GetInvoiceRequest { invoice: numbered("INV-9") }),
        BillingNotFound,
        "a number",
    );
    assert_reason(
        ask!(me, list_invoices, ListInvoicesRequest { page_token: "x".into() }),
        InvalidArgument,
        "a token",
    );
}
