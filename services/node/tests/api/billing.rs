//! Tests of `BillingService` with one-second metering windows: the invoice lifecycle, visibility rules and validation.

use futures::future::join_all;
use meridian_access::USAGE_STREAM_NAME;
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Item};
use meridian_types::TenantName;
use meridian_wire::v1::access_service_client::AccessServiceClient;
use meridian_wire::v1::billing_service_client::BillingServiceClient;
use meridian_wire::v1::get_invoice_request::Format;
use meridian_wire::{ApiError, Reason, v1};
use tonic::Request;

use crate::access::{
    create_service_account, grant, owner_admin, read_owner_key, stream_settings, with_api_key,
};
use crate::support::*;

/// Charges one cent per published byte.
const RATE_CARD: &str = "\
currency = \"EUR\"

[[period]]
from = 2020-01-01

[[period.price]]
meter = \"ingress\"
unit = \"B\"
price = 0.01
";

/// The node to call, and the API key to send if the node requires one.
#[derive(Clone, Copy)]
struct Caller<'a>(&'a TestNode, Option<&'a str>);

/// Calls a `BillingService` method with a request built from these fields.
macro_rules! rpc {
    ($caller:expr, $method:ident, $request:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        #[allow(clippy::needless_update)]
        let request = v1::$request { $($field $(: $value)?,)* ..Default::default() };
        let result = BillingServiceClient::new($caller.0.channel.clone()).$method($caller.request(request)).await;
        result.map(tonic::Response::into_inner).map_err(api_error)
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

fn make_stream_count_quota(tenant: &str, principal: &str, streams: Option<u64>) -> Option<v1::Quota> {
    Some(v1::Quota { tenant: tenant.into(), principal: principal.into(), streams, ..Default::default() })
}

fn invoice_by_number(number: &str) -> Option<v1::InvoiceRef> {
    Some(v1::InvoiceRef { number: number.into(), ..Default::default() })
}

fn current_invoice(organisation: &str) -> Option<v1::InvoiceRef> {
    Some(v1::InvoiceRef { organisation: organisation.into(), ..Default::default() })
}

fn parse_cents(amount: &str) -> i64 {
    amount.replace('.', "").parse().unwrap()
}

impl Caller<'_> {
    fn request<T>(self, message: T) -> Request<T> {
        match self.1 {
            Some(key) => with_api_key(message, key),
            None => Request::new(message),
        }
    }

    /// Starts metering, creates a rate card named `list`, and returns the current month.
    async fn start_metering(self) -> String {
        assert!(rpc!(self, start_metering, StartMeteringRequest { window_ms: 1000 }).unwrap().started);
        assert!(self.put_rate_card("list", RATE_CARD).await.unwrap().changed);
        let month = rpc!(self, get_usage, GetUsageRequest {}).unwrap().month;
        assert_eq!(month, "2026-06", "the node must run on MidMonthClock");
        month
    }

    async fn put_rate_card(self, name: &str, text: &str) -> Result<v1::PutRateCardResponse, ApiError> {
        rpc!(self, put_rate_card, PutRateCardRequest { name: name.into(), text: text.into() })
    }

    async fn put_organisation(
        self,
        organisation: v1::Organisation,
    ) -> Result<v1::PutOrganisationResponse, ApiError> {
        rpc!(self, put_organisation, PutOrganisationRequest { organisation: Some(organisation) })
    }

    async fn seal_invoices_early(
        self,
        month: &str,
        organisation: &str,
    ) -> Result<v1::SealInvoicesResponse, ApiError> {
        let (month, organisation) = (month.into(), organisation.into());
        rpc!(self, seal_invoices, SealInvoicesRequest { month, organisation, early: true })
    }

    async fn create_tenant(self, name: &str) {
        let request = self.request(v1::CreateTenantRequest { name: name.into() });
        AccessServiceClient::new(self.0.channel.clone()).create_tenant(request).await.unwrap();
    }

    async fn create_stream(self, tenant: &str, stream: &str) -> Result<(), ApiError> {
        let stream = Some(v1::StreamRef { tenant: tenant.into(), stream: stream.into() });
        let request = self.request(v1::CreateStreamRequest {
            stream,
            settings: Some(stream_settings(1)),
            timeout_ms: 0,
        });
        self.0.streams().create_stream(request).await.map(drop).map_err(api_error)
    }

    /// Publishes one event to a new stream of `tenant`, and returns its size once it is metered.
    async fn generate_usage(self, tenant: &str) -> i64 {
        self.create_stream(tenant, "orders").await.unwrap();
        let stream = Some(v1::StreamRef { tenant: tenant.into(), stream: "orders".into() });
        let request =
            v1::PublishRequest { stream, ..publish_request("", vec![event_with_value(&"x".repeat(500))]) };
        self.0.events().publish(self.request(request)).await.unwrap();
        let mut ingress_bytes = None;
        wait_until("the event is metered", async || {
            let rows = rpc!(self, get_usage, GetUsageRequest { tenant: tenant.into() }).unwrap().rows;
            ingress_bytes = rows.first().and_then(|row| row.counted.get("ingress")?.parse().ok());
            ingress_bytes.is_some()
        })
        .await;
        ingress_bytes.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seals_verifies_and_credits_invoice() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let caller = Caller(&node, None);
    let month = caller.start_metering().await;
    let labels = [("team".to_owned(), "shop".to_owned())].into();
    let acme = v1::Organisation { labels, ..organisation("acme", "list", &["default"]) };
    let put_result = caller.put_organisation(acme.clone()).await.unwrap();
    assert_eq!(
        (put_result.changed, put_result.organisation.map(|put_result| (put_result.id, put_result.version))),
        (true, Some((1, 1)))
    );
    assert!(!caller.put_organisation(acme).await.unwrap().changed);
    rpc!(caller, put_budget, PutBudgetRequest { budget: budget("acme", "1") }).unwrap();
    let usage_bytes = caller.generate_usage("default").await;
    assert!(usage_bytes > 500, "{usage_bytes}");

    let draft_invoice = rpc!(caller, get_invoice, GetInvoiceRequest { invoice: current_invoice("acme") })
        .unwrap()
        .invoice
        .unwrap();
    assert_eq!((draft_invoice.number.as_str(), parse_cents(&draft_invoice.total)), ("", usage_bytes));
    let cost = rpc!(caller, get_cost, GetCostRequest { by: "team".into() }).unwrap();
    assert_eq!(
        (cost.rows[0].key.as_str(), parse_cents(&cost.rows[0].amount), cost.sealed),
        ("shop", usage_bytes, false)
    );
    let status = &rpc!(caller, list_budgets, ListBudgetsRequest {}).unwrap().budgets[0];
    assert_eq!((parse_cents(&status.spent), status.reached), (usage_bytes, 100));
    let budget_metric = "meridian_budget_reached_ratio{organisation=\"acme\",budget=\"all\"} 1";
    wait_until("the clerk shows the budget", async || {
        node.admin_request("GET", "/metrics").await.contains(budget_metric)
    })
    .await;
    assert_eq!(node.read_metric("meridian_usage_unpriced_organisations").await, 0);

    let delete_result = rpc!(caller, delete_organisation, DeleteOrganisationRequest { name: "acme".into() });
    assert_reason(delete_result, Reason::MonthOpen, "cost that is not billed");
    let open_month_result = rpc!(caller, seal_invoices, SealInvoicesRequest { month: month.clone() });
    assert_eq!(
        assert_reason(open_month_result, Reason::MonthOpen, "the present month").metadata["region"],
        "us"
    );
    let draft_check_result =
        rpc!(caller, check_invoice, CheckInvoiceRequest { invoice: current_invoice("acme") });
    assert_reason(draft_check_result, Reason::MonthOpen, "a draft");

    let summary = caller.seal_invoices_early(&month, "").await.unwrap().sealed.remove(0);
    assert_eq!((summary.number.as_str(), summary.early, summary.lines.len()), ("INV-000001", true, 0));
    let second_seal_response = caller.seal_invoices_early(&month, "acme").await.unwrap();
    assert_eq!(
        (second_seal_response.sealed.len(), second_seal_response.sealed_before),
        (0, vec![summary.number.clone()])
    );
    let (final_month, organisation) = (month.clone(), "acme".into());
    let final_seal_result =
        rpc!(caller, seal_invoices, SealInvoicesRequest { final_month, organisation, early: true });
    assert_reason(final_seal_result, Reason::MonthSealed, "a month that is sealed, and not as final");
    let invoice = invoice_by_number(&summary.number);
    let invoice_response =
        rpc!(caller, get_invoice, GetInvoiceRequest { invoice: invoice.clone(), format: Format::Pdf.into() })
            .unwrap();
    assert!(
        invoice_response.file.starts_with(b"%PDF") && invoice_response.file_name == "INV-000001.pdf",
        "{}",
        invoice_response.file_name
    );
    let sealed_invoice = invoice_response.invoice.unwrap();
    assert_eq!((&sealed_invoice.digest, parse_cents(&sealed_invoice.total)), (&summary.digest, usage_bytes));

    let check_response =
        rpc!(caller, check_invoice, CheckInvoiceRequest { invoice: invoice.clone() }).unwrap();
    assert_eq!((check_response.differences, check_response.replayed_digest), (vec![], summary.digest));
    let line_number = sealed_invoice.lines.iter().find(|line| line.meter == "ingress").unwrap().number;
    let line_frames =
        rpc!(caller, list_line_frames, ListLineFramesRequest { invoice: invoice.clone(), line: line_number })
            .unwrap();
    assert_eq!(
        line_frames.frames.iter().map(|frame| frame.counted.parse::<i64>().unwrap()).sum::<i64>(),
        usage_bytes
    );
    let missing_line_result =
        rpc!(caller, list_line_frames, ListLineFramesRequest { invoice: invoice.clone(), line: 99 });
    assert_reason(missing_line_result, Reason::BillingNotFound, "no such line");

    let issue_credit_note = async |amount: &str| {
        let (invoice, amount, reason) = (summary.number.clone(), amount.into(), "an outage".into());
        rpc!(caller, create_credit_note, CreateCreditNoteRequest { invoice, amount, reason })
    };
    for created in [true, false] {
        let response = issue_credit_note("1.00").await.unwrap();
        let credit_note = response.credit_note.unwrap();
        assert_eq!(
            (response.created, credit_note.number.as_str(), credit_note.total.as_str()),
            (created, "CN-000001", "-1.00")
        );
    }
    assert_reason(
        issue_credit_note(&sealed_invoice.total).await,
        Reason::InvalidArgument,
        "more than is left",
    );
    assert_eq!(rpc!(caller, get_invoice, GetInvoiceRequest { invoice }).unwrap().credit_notes.len(), 1);
    let first_page = rpc!(caller, list_invoices, ListInvoicesRequest { page_size: 1 }).unwrap();
    let second_page =
        rpc!(caller, list_invoices, ListInvoicesRequest { page_token: first_page.next_page_token }).unwrap();
    assert_eq!(
        [&first_page.invoices[0].number, &second_page.invoices[0].number],
        ["CN-000001", "INV-000001"]
    );
    let reconciliation = rpc!(caller, get_reconciliation, GetReconciliationRequest {}).unwrap();
    assert!(reconciliation.sums.iter().any(|sum| sum.check == "invoices"), "{reconciliation:?}");
    assert!(reconciliation.differences.iter().all(|difference| !difference.alarm), "{reconciliation:?}");

    // The prices of a sealed month cannot change, but the prices of later months can.
    for (from, to) in [("0.01", "0.02"), ("EUR", "USD")] {
        assert_reason(
            caller.put_rate_card("list", &RATE_CARD.replace(from, to)).await,
            Reason::MonthSealed,
            to,
        );
    }
    let updated_card =
        caller.put_rate_card("list", &format!("{RATE_CARD}\n[[period]]\nfrom = 2999-01-01\n")).await.unwrap();
    assert_eq!(updated_card.rate_card.unwrap().version, 2);
    let original_card =
        rpc!(caller, list_rate_cards, ListRateCardsRequest { name: "list".into(), version: 1 }).unwrap();
    assert_eq!(original_card.rate_cards[0].text, RATE_CARD);
    let deleted =
        rpc!(caller, delete_organisation, DeleteOrganisationRequest { name: "acme".into(), force: true });
    assert!(deleted.unwrap().deleted);
    assert_eq!(rpc!(caller, list_invoices, ListInvoicesRequest {}).unwrap().invoices.len(), 2, "they stay");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_seals_number_each_invoice_once() {
    let nodes = TestNode::start_regions_mid_month(&["us", "eu"]).await;
    let caller_on_node = |number: usize| Caller(&nodes[number % 2], None);
    let month = caller_on_node(0).start_metering().await;
    let put_futures = (0..10).map(async |number| {
        let name = format!("n{number}");
        caller_on_node(number).put_rate_card(&name, RATE_CARD).await.unwrap();
        caller_on_node(number + 1).put_organisation(organisation(&name, &name, &[])).await.unwrap();
    });
    join_all(put_futures).await;
    caller_on_node(0).put_organisation(organisation("unpriced", "", &[])).await.unwrap();

    let responses =
        join_all((0..4).map(|number| caller_on_node(number).seal_invoices_early(&month, ""))).await;
    let mut invoice_numbers = vec![];
    for response in responses.into_iter().map(Result::unwrap) {
        assert_eq!((response.sealed.len() + response.sealed_before.len(), response.left_out), (10, vec![]));
        invoice_numbers.extend(response.sealed.into_iter().map(|invoice| invoice.number));
    }
    invoice_numbers.sort();
    assert_eq!(invoice_numbers, (1..=10).map(|count| format!("INV-{count:06}")).collect::<Vec<_>>());
    for caller in [caller_on_node(0), caller_on_node(1)] {
        assert_eq!(rpc!(caller, list_invoices, ListInvoicesRequest {}).unwrap().invoices.len(), 10);
        assert_eq!(rpc!(caller, get_metering, GetMeteringRequest {}).unwrap().regions.len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_seal_unmirrored_usage() {
    simulate!();
    let mut nodes = TestNode::start_regions_mid_month(&["us", "eu"]).await;
    let (us, eu) = nodes.split_at_mut(1);
    let (caller, eu) = (Caller(&us[0], None), &mut eu[0]);
    let month = caller.start_metering().await;
    caller.put_organisation(organisation("acme", "list", &["default"])).await.unwrap();
    eu.request_stop();
    eu.wait_stopped().await;
    let frames = async || {
        let response =
            rpc!(caller, get_invoice, GetInvoiceRequest { invoice: current_invoice("acme") }).unwrap();
        response.invoice.unwrap().cut.unwrap().lanes.iter().map(|lane| lane.end).sum::<u64>()
    };
    // Wait for the usage stream to grow twice, because the first new events may be the last ones mirrored from the
    // stopped region.
    for _ in 0..2 {
        let frames_before = frames().await;
        wait_until("us writes usage", async || frames().await > frames_before).await;
    }
    let error =
        assert_reason(caller.seal_invoices_early(&month, "acme").await, Reason::NotReady, "eu is away");
    assert!(error.message.contains("is complete only in region us"), "{error}");
    assert_eq!(rpc!(caller, list_invoices, ListInvoicesRequest {}).unwrap().invoices, []);

    eu.restart().await;
    wait_until("eu has the usage, and the month is sealed", async || {
        caller.seal_invoices_early(&month, "acme").await.is_ok()
    })
    .await;
    assert_eq!(rpc!(caller, list_invoices, ListInvoicesRequest {}).unwrap().invoices.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_and_viewers_see_only_own_billing() {
    let node = TestNode::start_mid_month(|config| config.auth.required = true).await;
    let (root_key, admin) = (read_owner_key(&node), owner_admin(&node));
    let cluster_owner = Caller(&node, Some(&root_key));
    cluster_owner.create_tenant("other").await;
    assert!(
        admin.create_grant(grant("user:fin", "billing", "other/*")).await.is_err(),
        "on the cluster alone"
    );
    let finance_key = create_service_account(&admin, "finance", &[("billing", "cluster")]).await;
    let boss_key = create_service_account(&admin, "boss", &[]).await;
    let viewer_key = create_service_account(&admin, "viewer", &[("viewer", "other/*")]).await;
    let [finance, boss, viewer] = [&finance_key, &boss_key, &viewer_key].map(|key| Caller(&node, Some(key)));

    let month = finance.start_metering().await;
    finance.put_rate_card("secret", RATE_CARD).await.unwrap();
    let owners = vec!["service:boss".to_owned()];
    finance
        .put_organisation(v1::Organisation { owners, ..organisation("acme", "list", &["default"]) })
        .await
        .unwrap();
    finance.put_organisation(organisation("rival", "secret", &["other"])).await.unwrap();
    for quota in [
        make_stream_count_quota("default", "", Some(5)),
        make_stream_count_quota("other", "", Some(5)),
        make_stream_count_quota("", "service:viewer", None),
    ] {
        rpc!(finance, put_quota, PutQuotaRequest { quota }).unwrap();
    }
    rpc!(finance, put_budget, PutBudgetRequest { budget: budget("rival", "5") }).unwrap();
    rpc!(boss, put_budget, PutBudgetRequest { budget: budget("acme", "5") }).unwrap();
    for tenant in ["default", "other"] {
        cluster_owner.generate_usage(tenant).await;
    }
    assert_eq!(finance.seal_invoices_early(&month, "").await.unwrap().sealed.len(), 2);

    for (caller, organisations, cards, tenants, quotas) in [
        (finance, &["acme", "rival"][..], &["list", "secret"][..], &["default", "other"][..], 3),
        (boss, &["acme"], &["list"], &["default"], 1),
        (viewer, &[], &[], &["other"], 2),
    ] {
        let rows = rpc!(caller, list_organisations, ListOrganisationsRequest {}).unwrap().organisations;
        assert!(rows.iter().map(|row| &row.name).eq(organisations), "{rows:?}");
        let rows = rpc!(caller, list_budgets, ListBudgetsRequest { without_spend: true }).unwrap().budgets;
        assert!(
            rows.iter().map(|row| &row.budget.as_ref().unwrap().organisation).eq(organisations),
            "{rows:?}"
        );
        let rows = rpc!(caller, list_invoices, ListInvoicesRequest {}).unwrap().invoices;
        assert!(rows.iter().rev().map(|row| &row.organisation).eq(organisations), "{rows:?}");
        assert_eq!(rpc!(caller, get_cost, GetCostRequest {}).unwrap().rows.len(), organisations.len());
        let rate_cards = rpc!(caller, list_rate_cards, ListRateCardsRequest {}).unwrap().rate_cards;
        assert!(rate_cards.iter().map(|row| &row.name).eq(cards), "{rate_cards:?}");
        let rows = rpc!(caller, get_usage, GetUsageRequest { by: vec!["tenant".into()] }).unwrap().rows;
        assert!(rows.iter().map(|row| &row.keys[0]).eq(tenants), "{rows:?}");
        assert_eq!(rpc!(caller, list_quotas, ListQuotasRequest {}).unwrap().quotas.len(), quotas);
    }

    let check_response =
        rpc!(boss, check_invoice, CheckInvoiceRequest { invoice: invoice_by_number("INV-000001") }).unwrap();
    assert_eq!(check_response.replayed_digest, check_response.sealed_digest);
    // Another organisation's data gives the same error as data that does not exist.
    let assert_denied =
        |result: Result<(), ApiError>| assert_reason(result, Reason::PermissionDenied, "another's").message;
    let get_invoice_denial_message =
        async |invoice| assert_denied(rpc!(boss, get_invoice, GetInvoiceRequest { invoice }).map(drop));
    assert_eq!(
        get_invoice_denial_message(invoice_by_number("INV-000002")).await,
        get_invoice_denial_message(invoice_by_number("INV-000009")).await
    );
    assert_eq!(
        get_invoice_denial_message(current_invoice("rival")).await,
        get_invoice_denial_message(current_invoice("nobody")).await
    );
    let get_tenant_usage = async |tenant: &str| {
        let usage = rpc!(boss, get_usage, GetUsageRequest { tenant: tenant.into() });
        usage.map(|usage| usage.rows).map_err(|error| error.reason)
    };
    assert_eq!(get_tenant_usage("other").await, get_tenant_usage("nobody").await);
    assert_denied(rpc!(boss, get_cost, GetCostRequest { organisation: "rival".into() }).map(drop));
    assert_denied(rpc!(boss, put_budget, PutBudgetRequest { budget: budget("rival", "9") }).map(drop));
    let (organisation_name, name) = ("rival".to_owned(), "all".to_owned());
    assert_denied(
        rpc!(boss, delete_budget, DeleteBudgetRequest { organisation: organisation_name, name }).map(drop),
    );
    assert_denied(boss.put_organisation(organisation("acme", "", &[])).await.map(drop));
    assert_denied(boss.seal_invoices_early(&month, "acme").await.map(drop));

    let can_read = async |key: &str, stream: &str| {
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
    assert!(can_read(&finance_key, USAGE_STREAM_NAME).await);
    assert!(!can_read(&finance_key, "audit").await && !can_read(&boss_key, USAGE_STREAM_NAME).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_work_without_metering_and_paginate() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let caller = Caller(&node, None);
    caller.create_tenant("zoo").await;
    for quota in [
        make_stream_count_quota("zoo", "", Some(1)),
        make_stream_count_quota("", "user:ada", None),
        make_stream_count_quota("default", "", Some(9)),
    ] {
        assert!(rpc!(caller, put_quota, PutQuotaRequest { quota: quota.clone() }).unwrap().changed);
        assert!(!rpc!(caller, put_quota, PutQuotaRequest { quota }).unwrap().changed);
    }
    let (mut page_token, mut quota_subjects) = (String::new(), vec![]);
    for _ in 0..3 {
        let page = rpc!(caller, list_quotas, ListQuotasRequest { page_size: 1, page_token }).unwrap();
        quota_subjects.extend(
            page.quotas.into_iter().filter_map(|row| row.quota).map(|row| row.tenant + &row.principal),
        );
        page_token = page.next_page_token;
    }
    assert_eq!((quota_subjects.join(" ").as_str(), page_token.as_str()), ("default zoo user:ada", ""));

    caller.create_stream("zoo", "one").await.unwrap();
    let error =
        assert_reason(caller.create_stream("zoo", "two").await, Reason::QuotaUsedUp, "a second stream");
    assert_eq!((error.metadata["quota"].as_str(), error.metadata["excess"].as_str()), ("streams", "1"));
    assert_eq!(
        node.read_metric("meridian_quota_limited_total{subject=\"tenant:zoo\",quota=\"streams\"}").await,
        1
    );
    for deleted in [true, false] {
        assert_eq!(
            rpc!(caller, delete_quota, DeleteQuotaRequest { tenant: "zoo".into() }).unwrap().deleted,
            deleted
        );
    }
    caller.create_stream("zoo", "two").await.unwrap();

    assert_eq!(rpc!(caller, get_metering, GetMeteringRequest {}).unwrap().metering, None);
    assert_eq!(rpc!(caller, list_invoices, ListInvoicesRequest {}).unwrap().invoices, []);
    assert_reason(rpc!(caller, get_usage, GetUsageRequest {}), Reason::NotMetered, "usage");
    assert_reason(caller.seal_invoices_early("2026-01", "").await, Reason::NotMetered, "a seal");
    caller.put_organisation(organisation("acme", "", &[])).await.unwrap();
    let response = rpc!(caller, start_metering, StartMeteringRequest { window_ms: 1000 }).unwrap();
    assert_eq!(
        (response.started, response.metering.unwrap().window_ms),
        (false, 3_600_000),
        "by the organisation"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_billing_requests_with_reason() {
    use Reason::{BadName, BadRateCard, BillingNotFound, CatalogRefused, InvalidArgument, TenantNotFound};
    let node = TestNode::start_mid_month(|_| {}).await;
    let caller = Caller(&node, None);
    assert_reason(
        rpc!(caller, start_metering, StartMeteringRequest { window_ms: 7000 }),
        InvalidArgument,
        "invalid usage window",
    );
    let month = caller.start_metering().await;
    caller.put_organisation(organisation("acme", "list", &["default"])).await.unwrap();
    caller.put_organisation(organisation("unpriced", "", &[])).await.unwrap();

    let labels = [("k".repeat(64), String::new())].into();
    for (invalid_organisation, reason, expected) in [
        (organisation("a b", "", &[]), BadName, "invalid name for an organisation"),
        (organisation("x", "", &["nobody"]), TenantNotFound, "tenant nobody does not exist"),
        (organisation("x", "", &["default"]), CatalogRefused, "belongs to organisation acme"),
        (organisation("x", "", &["system"]), CatalogRefused, "reserved for the cluster"),
        (organisation("x", "none", &[]), BillingNotFound, "rate card none does not exist"),
        (v1::Organisation { labels, ..organisation("x", "", &[]) }, InvalidArgument, "a label key"),
        // This request is larger than most requests may be. The node must still decode it, and reject it for its
        // number of tenants.
        (organisation("x", "", &["a-tenant-of-a-long-name"; 5001]), InvalidArgument, "5001 tenants"),
    ] {
        let error = assert_reason(caller.put_organisation(invalid_organisation).await, reason, expected);
        assert!(error.message.contains(expected), "{error}");
    }
    assert_reason(rpc!(caller, put_organisation, PutOrganisationRequest {}), InvalidArgument, "none");
    let (existing, expected_version) = (Some(organisation("acme", "", &[])), Some(0));
    let repeat_result =
        rpc!(caller, put_organisation, PutOrganisationRequest { organisation: existing, expected_version });
    assert_reason(repeat_result, Reason::VersionConflict, "it is there");

    for (quota, reason) in [
        (None, InvalidArgument),
        (make_stream_count_quota("", "", None), InvalidArgument),
        (make_stream_count_quota("default", "user:ada", None), InvalidArgument),
        (make_stream_count_quota("", "user:ada", Some(1)), InvalidArgument),
        (make_stream_count_quota("nobody", "", None), TenantNotFound),
    ] {
        let case_label = format!("{quota:?}");
        assert_reason(rpc!(caller, put_quota, PutQuotaRequest { quota }), reason, &case_label);
    }
    for amount in ["", "0", "-1", "ten", &"9".repeat(40)] {
        assert_reason(
            rpc!(caller, put_budget, PutBudgetRequest { budget: budget("acme", amount) }),
            InvalidArgument,
            amount,
        );
    }
    assert_reason(
        rpc!(caller, put_budget, PutBudgetRequest { budget: budget("x", "1") }),
        BillingNotFound,
        "whose",
    );

    let pad_card_to = |bytes: usize| format!("{RATE_CARD}{}", "#".repeat(bytes - RATE_CARD.len()));
    caller.put_rate_card("long", &pad_card_to(64 * 1024)).await.unwrap();
    for text in
        [pad_card_to(64 * 1024 + 1), RATE_CARD.replace("currency", "# currency"), "no card".to_owned()]
    {
        assert_reason(caller.put_rate_card("bad", &text).await, BadRateCard, "a card");
    }
    let card_for_region = |region: &str| format!("{RATE_CARD}region = \"{region}\"");
    let error =
        assert_reason(caller.put_rate_card("bad", &card_for_region("su")).await, BadRateCard, "a region");
    assert!(
        error.message.ends_with("region su, which does not exist in this cluster; use one of us"),
        "{error}"
    );
    caller.put_rate_card("regional", &card_for_region("us")).await.unwrap();
    let dry_run = rpc!(
        caller,
        put_rate_card,
        PutRateCardRequest { name: "tried".into(), text: RATE_CARD.into(), dry_run: true }
    );
    assert!(dry_run.unwrap().changed);
    let delete_card =
        async |name: &str| rpc!(caller, delete_rate_card, DeleteRateCardRequest { name: name.into() });
    assert_eq!(
        (delete_card("tried").await.unwrap().deleted, delete_card("long").await.unwrap().deleted),
        (false, true)
    );
    assert_reason(delete_card("list").await, CatalogRefused, "a card that somebody has");

    for (month, expected) in
        [("2999-01", "has not started"), ("2001-01", "not metered in"), ("May", "invalid month")]
    {
        let usage = rpc!(caller, get_usage, GetUsageRequest { month: month.into() });
        for error in [usage.map(drop), caller.seal_invoices_early(month, "").await.map(drop)] {
            assert!(assert_reason(error, InvalidArgument, month).message.contains(expected), "{month}");
        }
    }
    assert_reason(caller.seal_invoices_early("", "").await, InvalidArgument, "no month");
    assert_reason(
        caller.seal_invoices_early(&month, "nobody").await,
        BillingNotFound,
        "organisation nobody does not exist",
    );
    assert_reason(caller.seal_invoices_early(&month, "unpriced").await, BadRateCard, "no prices");
    assert_reason(rpc!(caller, get_invoice, GetInvoiceRequest {}), InvalidArgument, "no invoice");
    assert_reason(
        rpc!(caller, get_invoice, GetInvoiceRequest { invoice: invoice_by_number("INV-9") }),
        BillingNotFound,
        "a number",
    );
    assert_reason(
        rpc!(caller, list_invoices, ListInvoicesRequest { page_token: "x".into() }),
        InvalidArgument,
        "a token",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invoice_and_usage_survive_adding_and_removing_a_region() {
    simulate!();
    let us = TestNode::start_mid_month(|_| {}).await;
    let caller = Caller(&us, None);
    let month = caller.start_metering().await;
    caller.create_tenant("lab").await;
    caller.put_organisation(organisation("acme", "list", &["default"])).await.unwrap();
    caller.generate_usage("default").await;

    // A region that is added but not running must not delay an invoice.
    let mut eu = us.format_node_in("eu");
    let founders = vec![eu.config.node.id.0];
    let request = v1::AddRegionRequest { name: "eu".into(), founders, ..Default::default() };
    us.topology().add_region(request).await.unwrap();
    us.admit(&eu).await;
    wait_until("the invoice is sealed", async || caller.seal_invoices_early(&month, "acme").await.is_ok())
        .await;
    let assert_replays = async |node: &TestNode| {
        let mut differences = None;
        wait_until("the invoice is replayed", async || {
            let invoice = invoice_by_number("INV-000001");
            let response = rpc!(Caller(node, None), check_invoice, CheckInvoiceRequest { invoice });
            differences = response.ok().map(|response| response.differences);
            differences.is_some()
        })
        .await;
        assert_eq!(differences, Some(vec![]));
    };

    eu.restart().await;
    us.wait_for_region_state("eu", v1::RegionState::Active).await;
    assert_replays(&eu).await;
    let regions = Some(v1::StreamRegions { names: vec!["eu".into()] });
    let stream = Some(v1::StreamRef { tenant: "lab".into(), stream: "local".into() });
    let settings = Some(v1::StreamSettings { regions, ..stream_settings(1) });
    let request = v1::CreateStreamRequest { stream: stream.clone(), settings, timeout_ms: 0 };
    eu.streams().create_stream(request).await.unwrap();
    let publish =
        v1::PublishRequest { stream: stream.clone(), ..publish_request("", vec![event_with_value("x")]) };
    wait_until("the event is published", async || {
        eu.publish(publish.clone()).await.is_ok_and(|results| published_position(&results[0]).is_some())
    })
    .await;
    let is_metered_only_in_eu = async || {
        let usage =
            rpc!(caller, get_usage, GetUsageRequest { tenant: "lab".into(), by: vec!["region".into()] });
        let rows = usage.map(|usage| usage.rows).unwrap_or_default();
        assert!(rows.iter().all(|row| row.keys == ["eu"]), "{rows:?}");
        let has_meter = |meter: &str| rows.first().is_some_and(|row| row.counted.contains_key(meter));
        ["ingress", "storage", "streams"].into_iter().all(has_meter)
    };
    wait_until("the restricted stream is metered", async || is_metered_only_in_eu().await).await;

    eu.streams().delete_stream(v1::DeleteStreamRequest { stream, ..Default::default() }).await.unwrap();
    let removal = v1::RemoveRegionRequest { name: "eu".into(), ..Default::default() };
    wait_until("the removal starts", async || us.topology().remove_region(removal.clone()).await.is_ok())
        .await;
    us.wait_for_region_state("eu", v1::RegionState::Removed).await;
    assert_replays(&us).await;
    caller.put_rate_card("regional", &format!("{RATE_CARD}region = \"eu\"")).await.unwrap();
    wait_until("the removed region's usage remains", async || is_metered_only_in_eu().await).await;
    let regions = rpc!(caller, get_metering, GetMeteringRequest {}).unwrap().regions;
    assert_eq!(regions.iter().map(|region| region.region.as_str()).collect::<Vec<_>>(), ["us"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_rate_card_keeps_price_for_unknown_region() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let caller = Caller(&node, None);
    let text = format!("{RATE_CARD}region = \"eu\"\n");
    rpc!(
        caller,
        put_rate_card,
        PutRateCardRequest { name: "list".into(), text: text.clone(), allow_unknown_regions: true }
    )
    .unwrap();
    assert!(!caller.put_rate_card("list", &text).await.unwrap().changed);
    let extended = format!("{text}\n[[period]]\nfrom = 2999-01-01\n");
    assert!(caller.put_rate_card("list", &extended).await.unwrap().changed);
    let misspelt = text.replace("\"eu\"", "\"ue\"");
    assert_reason(caller.put_rate_card("list", &misspelt).await, Reason::BadRateCard, "another region");
    assert_reason(caller.put_rate_card("other", &text).await, Reason::BadRateCard, "another card");
}
