//! Breaks down a month's cost by a dimension or label. The rows of every breakdown sum to the same total, to the cent.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use meridian_ledger::Ledger;
use meridian_rating::{Amount, Currency, Day, Month, RateCard, UsageQuantity, split_by_weights};
use meridian_types::{TenantId, Timestamp, listed};
use meridian_wire::{ApiError, Reason, v1};

use crate::account::BillingAccount;
use crate::credit_note::lines_net_of_credits;
use crate::draft;
use crate::line::{InvoiceLineKey, ParsedInvoiceLine, parse_invoice_field};
use crate::paging::PageRange;
use crate::prior_months;

const GROUP_BY_DIMENSIONS: &str = "organisation, tenant, stream, region, principal, meter, day";

/// Maximum number of names in a list of valid labels, or in the list of organisations omitted from a cost report.
const MAX_NAMES_PER_MESSAGE: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum GroupBy<'a> {
    Organisation,
    Tenant,
    Meter,
    Label(&'a str),
    /// Groups cost by stream. Invoices do not record streams, regions, principals or days. To group by one of those, a
    /// tenant's share of an invoice line is split in proportion to usage.
    Stream,
    Region,
    Principal,
    Day,
}

impl<'a> GroupBy<'a> {
    fn parse(dimension_name: &'a str) -> Self {
        match dimension_name {
            "" | "organisation" | "organization" => Self::Organisation,
            "tenant" => Self::Tenant,
            "meter" => Self::Meter,
            "stream" => Self::Stream,
            "region" => Self::Region,
            "principal" => Self::Principal,
            "day" => Self::Day,
            // The optional `label:` prefix selects a label that has the same name as a built-in dimension.
            key => Self::Label(key.strip_prefix("label:").unwrap_or(key)),
        }
    }
}

type CostsByCurrencyAndKey = BTreeMap<(Currency, String), Amount>;

/// Returns a month's cost for each organisation that `is_visible` allows. The cost comes from the sealed invoice, net
/// of credit notes, or else from the draft invoice.
///
/// # Errors
/// The requested organisation does not exist, or no organisation or tenant has the requested label.
pub fn cost_report(
    ledger: &Ledger,
    request: &v1::GetCostRequest,
    month: Month,
    is_visible: &dyn Fn(u64) -> bool,
) -> Result<v1::GetCostResponse, ApiError> {
    let (group_by, page) =
        (GroupBy::parse(&request.by), PageRange::new(request.page_size, &request.page_token)?);
    let is_requested = |account: &BillingAccount| {
        is_visible(account.organisation_id) && ["", account.name()].contains(&request.organisation.as_str())
    };
    // Iterate lazily instead of collecting the accounts, because each account holds its organisation's invoices in
    // memory.
    let accounts = || BillingAccount::all_accounts(ledger).filter(is_requested);
    if accounts().next().is_none() && !request.organisation.is_empty() {
        return Err(BillingAccount::not_found_error(&request.organisation));
    }

    let mut response = v1::GetCostResponse { month: month.to_string(), ..Default::default() };
    let (mut rows, mut label_keys) = (CostsByCurrencyAndKey::new(), BTreeSet::from(["project".to_owned()]));
    let (mut has_sealed, mut has_open, mut omission_notes) = (false, false, Vec::new());
    for account in accounts().filter(|account| account.existed_in(month)) {
        let account = &account;
        omission_notes.extend(late_usage_notes(account, month));
        let draft_invoice;
        let invoice = match account.invoice(month) {
            Some(invoice) => invoice,
            None if Some(month) < account.last_billed_month() => continue,
            None => match draft::draft_invoice_for_account(account, month) {
                Ok(draft) => {
                    draft_invoice = draft;
                    &draft_invoice
                }
                Err(error) => {
                    omission_notes.push(format!("{}: {}", account.name(), error.message));
                    continue;
                }
            },
        };
        *(if invoice.number.is_empty() { &mut has_open } else { &mut has_sealed }) = true;
        add_invoice_costs(&mut rows, account, invoice, group_by, last_billed_day(invoice, month))?;
        if let GroupBy::Label(_) = group_by {
            label_keys.extend(invoice.tenants.iter().flat_map(|tenant| tenant.labels.keys().cloned()));
        }
    }
    if let GroupBy::Label(key) = group_by {
        label_keys.extend(accounts().flat_map(|account| account.label_keys()).cloned());
        if !label_keys.contains(key) {
            let label_list_text = listed(label_keys.iter().take(MAX_NAMES_PER_MESSAGE));
            let error_text = if key.contains(',') {
                format!("cannot group by more than one dimension ({key:?})")
            } else {
                format!("no organisation or tenant has the label {key:?}")
            };
            let message = format!(
                "{error_text}; group cost by one of {GROUP_BY_DIMENSIONS}, or by a label: {label_list_text}"
            );
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
    }

    let mut totals: BTreeMap<Currency, Amount> = BTreeMap::new();
    rows.iter().for_each(|((currency, _), amount)| *totals.entry(*currency).or_default() += *amount);
    response.totals =
        totals.into_iter().map(|(currency, total)| (currency.to_string(), currency.format(total))).collect();
    let mut rows = Vec::from_iter(rows);
    rows.retain(|((_, key), amount)| !key.is_empty() || *amount != Amount::ZERO);
    if group_by != GroupBy::Day {
        rows.sort_by_key(|((currency, _), amount)| (*currency, Reverse(*amount)));
    }
    response.next_page_token = page.next_token(rows.len());
    let to_cost_row = |((currency, key), amount): ((Currency, String), Amount)| v1::CostRow {
        key,
        currency: currency.to_string(),
        amount: currency.format(amount),
    };
    response.rows = rows.into_iter().take(page.0.end).skip(page.0.start).map(to_cost_row).collect();
    response.sealed = has_sealed && !has_open;
    if omission_notes.len() > MAX_NAMES_PER_MESSAGE {
        let unlisted_note_count = omission_notes.split_off(MAX_NAMES_PER_MESSAGE).len();
        omission_notes
            .push(format!("and {unlisted_note_count} more; specify an organisation to see the reason"));
    }
    response.left_out = omission_notes;
    Ok(response)
}

/// Returns notes about usage that arrived after `month` was sealed. Its cost is reported under the later month whose
/// invoice bills it.
fn late_usage_notes(account: &BillingAccount, month: Month) -> Vec<String> {
    let (name, mut notes) = (account.name(), Vec::new());
    let Some(last_billed) = account.last_billed_month().filter(|last_billed| month <= *last_billed) else {
        return notes;
    };
    let mut add_note = |currency: Currency, amount: Amount, billing_note: &str| {
        if amount != Amount::ZERO {
            let amount = currency.format(amount);
            notes.push(format!(
                "organisation {name}: usage worth {amount} {currency} arrived after {month} was sealed, \
                 and {billing_note}"
            ));
        }
    };
    for later_invoice in account.invoices().filter(|invoice| invoice.month > month.to_string()) {
        let (Ok(currency), Ok(lines)) =
            (parse_invoice_field(&later_invoice.currency), ParsedInvoiceLine::parse_all(later_invoice))
        else {
            continue;
        };
        let amount =
            lines.iter().filter(|line| line.key.month() == month).map(ParsedInvoiceLine::amount).sum();
        add_note(
            currency,
            amount,
            &format!("is billed on invoice {} for {}", later_invoice.number, later_invoice.month),
        );
    }
    let billing_note =
        if account.is_deleted() { "will never be billed" } else { "will be billed on the next invoice" };
    match prior_months::unbilled_adjustment_totals(account, last_billed.next(), |owed_month| {
        owed_month == month
    }) {
        Ok(owed_amounts) => {
            owed_amounts.into_iter().for_each(|(currency, amount)| add_note(currency, amount, billing_note))
        }
        Err(error) => notes.push(format!(
            "organisation {name}: cannot price the usage that arrived after {month} was sealed: {}",
            error.message
        )),
    }
    notes
}

/// Returns the last day of usage that `invoice` can cover: the day of sealing for an early invoice, otherwise the last
/// day of `month`.
fn last_billed_day(invoice: &v1::Invoice, month: Month) -> Day {
    if invoice.early { Day::of(Timestamp(invoice.sealed_at_ms)) } else { month.last_day() }
}

fn add_invoice_costs(
    rows: &mut CostsByCurrencyAndKey,
    account: &BillingAccount,
    document: &v1::Invoice,
    group_by: GroupBy,
    last_day: Day,
) -> Result<(), ApiError> {
    let (currency, month): (Currency, Month) =
        (parse_invoice_field(&document.currency)?, parse_invoice_field(&document.month)?);
    let mut add_amount = |key: &str, amount| *rows.entry((currency, key.to_owned())).or_default() += amount;
    // Subtract credit notes before splitting, so that a fully credited line leaves no rounding remainder in any row.
    let lines = lines_net_of_credits(account, document)?;
    if group_by == GroupBy::Organisation {
        add_amount(&document.organisation, lines.iter().map(ParsedInvoiceLine::amount).sum());
        return Ok(());
    }
    // Ensures that the currency has a total even if the invoice has no lines.
    add_amount("", Amount::ZERO);
    let tenants: BTreeMap<u32, _> = document.tenants.iter().map(|tenant| (tenant.id, tenant)).collect();
    for ParsedInvoiceLine { key: subject, tenant_shares, .. } in lines {
        // An adjustment for an earlier month cannot be attributed to a day of this month.
        let is_split_by_usage =
            subject.meter().is_some() && (group_by != GroupBy::Day || subject.month() == month);
        let prices = account.billed_prices(subject.month()).ok().filter(|_| is_split_by_usage);
        for (id, share) in tenant_shares {
            let tenant = tenants.get(&id.0);
            match group_by {
                GroupBy::Organisation | GroupBy::Tenant => {
                    add_amount(tenant.map_or("", |tenant| &tenant.name), share.amount)
                }
                GroupBy::Meter => {
                    add_amount(subject.meter().map_or("", |meter| meter.as_str()), share.amount)
                }
                GroupBy::Label(key) => {
                    add_amount(
                        tenant.and_then(|tenant| tenant.labels.get(key)).map_or("", String::as_str),
                        share.amount,
                    );
                }
                GroupBy::Stream | GroupBy::Region | GroupBy::Principal | GroupBy::Day => {
                    let usage = prices.as_ref().map(|prices| {
                        usage_by_dimension(account, id, &subject, prices.card, group_by, last_day)
                    });
                    let usage = usage
                        .filter(|usage| !usage.is_empty())
                        .unwrap_or_else(|| [(String::new(), 1)].into());
                    let amount_parts =
                        split_by_weights(share.amount, &Vec::from_iter(usage.values().copied()));
                    usage.keys().zip(amount_parts).for_each(|(key, part)| add_amount(key, part));
                }
            }
        }
    }
    Ok(())
}

/// Splits a tenant's usage on an invoice line by the `group_by` dimension. Usage by stream or principal is recorded
/// only per month, so those two breakdowns always cover the whole month.
fn usage_by_dimension(
    account: &BillingAccount,
    tenant: TenantId,
    subject: &InvoiceLineKey,
    card: &RateCard,
    group_by: GroupBy,
    last_day: Day,
) -> BTreeMap<String, UsageQuantity> {
    let mut weights: BTreeMap<String, UsageQuantity> = BTreeMap::new();
    let mut add_weight = |key: String, quantity: UsageQuantity| {
        let weight_sum = weights.entry(key).or_default();
        *weight_sum = weight_sum.saturating_add(quantity);
    };
    if let GroupBy::Stream | GroupBy::Principal = group_by {
        let (facts, month) = (account.ledger.billing_history(), subject.month());
        // Give no breakdown if the tenant had usage on days when it did not belong to this organisation. The detailed
        // usage covers the whole month, so a breakdown would reveal the usage of those days to this organisation.
        let daily_rows = account.ledger.daily_usage(tenant, month);
        let has_usage =
            |day: &Day| daily_rows.iter().any(|row| row.daily_quantities[day.index_in_month()] > 0);
        if month.days().filter(has_usage).any(|day| !account.owns_tenant_on(tenant, day)) {
            return weights;
        }
        for entry in account.ledger.usage_by_stream_and_principal(tenant, month) {
            if subject.bills_meter_in_region(
                entry.meter,
                facts.region_name(entry.region).unwrap_or_default(),
                card,
            ) {
                let label_stream = |stream| {
                    format!("{}/{}", facts.tenant_display_name(tenant), facts.stream_display_name(stream))
                };
                let key = if group_by == GroupBy::Stream {
                    entry.stream.map(label_stream)
                } else {
                    entry.principal.as_deref().map(str::to_owned)
                };
                add_weight(key.unwrap_or_default(), entry.quantity);
            }
        }
    } else {
        for entry in account
            .tenant_usage(tenant, subject.month())
            .filter(|entry| subject.bills_meter_in_region(entry.meter, &entry.region, card))
        {
            for (day, quantity) in
                entry.days_with_usage().filter(|(day, _)| subject.contains_day(*day) && *day <= last_day)
            {
                add_weight(
                    if group_by == GroupBy::Day { day.to_string() } else { entry.region.clone() },
                    quantity,
                );
            }
        }
    }
    weights
}
