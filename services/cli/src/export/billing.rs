//! Rate cards, organisations, budgets and quotas, as resources.

use meridian_billing_cli::quota;
use meridian_sdk::{Admin, SdkError, v1};
use meridian_terminal::exit::Failure;
use meridian_types::TenantName;

use super::hcl::{Block, Document, Value};

/// Adds all of them; or what is of one tenant alone, which is its quota.
pub(super) async fn add_billing(
    document: &mut Document,
    tenant: Option<&TenantName>,
    admin: &Admin,
) -> Result<(), Failure> {
    let request = v1::ListQuotasRequest {
        tenant: tenant.map(ToString::to_string).unwrap_or_default(),
        ..Default::default()
    };
    let quotas = match admin.list_quotas(request).await {
        // An older node, which has none.
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => return Ok(()),
        listed => listed?.quotas,
    };
    if tenant.is_none() {
        for card in admin.list_rate_cards().await? {
            let block =
                Block::new().with("name", Value::text(&card.name)).with("text", Value::File(card.text));
            document.add("meridian_rate_card", &card.name, &card.name, block);
        }
        admin.list_organisations().await?.into_iter().for_each(|row| add_organisation(document, row));
        let budgets =
            admin.list_budgets(v1::ListBudgetsRequest { without_spend: true, ..Default::default() }).await?;
        budgets.into_iter().filter_map(|row| row.budget).for_each(|row| add_budget(document, row));
    }
    quotas.into_iter().filter_map(|row| row.quota).for_each(|row| add_quota(document, &row));
    Ok(())
}

fn named(document: &Document, kind: &str, name: &str) -> Option<Value> {
    (!name.is_empty()).then(|| document.reference(kind, name, "name", name, ""))
}

fn principal(document: &Document, name: &str) -> Option<Value> {
    let account = name.trim_start_matches("service:");
    (!name.is_empty()).then(|| document.reference("meridian_service_account", account, "principal", name, ""))
}

fn add_organisation(document: &mut Document, row: v1::Organisation) {
    let owners: Vec<Value> = row.owners.iter().filter_map(|owner| principal(document, owner)).collect();
    let tenant = |tenant: v1::OrganisationTenant| {
        Some((named(document, "meridian_tenant", &tenant.name)?, tenant.labels.into_iter().collect()))
    };
    let tenants: Vec<_> = row.tenants.into_iter().filter_map(tenant).collect();
    let block = Block::new()
        .with("name", Value::text(&row.name))
        .with_some("display_name", (!row.display_name.is_empty()).then(|| Value::text(&row.display_name)))
        .with_some("owners", (!owners.is_empty()).then_some(Value::List(owners)))
        .with_some("rate_card", named(document, "meridian_rate_card", &row.rate_card))
        .with_some("labels", (!row.labels.is_empty()).then(|| Value::Map(row.labels.into_iter().collect())))
        .with_some("tenants", (!tenants.is_empty()).then_some(Value::Labelled(tenants)));
    document.add("meridian_organisation", &row.name, &row.name, block);
}

fn add_budget(document: &mut Document, row: v1::Budget) {
    let v1::Budget { organisation, name, amount, labels, thresholds } = row;
    let thresholds: Vec<Value> =
        thresholds.into_iter().map(|percent| Value::Number(percent.into())).collect();
    let block = Block::new()
        .with_some("organisation", named(document, "meridian_organisation", &organisation))
        .with("name", Value::text(&name))
        .with("amount", Value::Text(amount))
        .with_some("thresholds", (!thresholds.is_empty()).then_some(Value::List(thresholds)))
        .with_some("labels", (!labels.is_empty()).then(|| Value::Map(labels.into_iter().collect())));
    document.add(
        "meridian_budget",
        &format!("{organisation}_{name}"),
        &format!("{organisation}/{name}"),
        block,
    );
}

fn add_quota(document: &mut Document, row: &v1::Quota) {
    let mut block = Block::new()
        .with_some("tenant", named(document, "meridian_tenant", &row.tenant))
        .with_some("principal", principal(document, &row.principal));
    for limit in quota::fields(row) {
        block = block.with_some(
            limit.name,
            limit.value.map(|value| Value::Number(i64::try_from(value).unwrap_or(i64::MAX))),
        );
    }
    let holder = quota::holder(row);
    document.add("meridian_quota", &holder, &holder, block);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refers_to_what_it_needs() {
        let mut document = Document::default();
        document.add("meridian_tenant", "shop", "shop", Block::new());
        document.add("meridian_service_account", "erp", "erp", Block::new());
        let labels = || [("team".to_owned(), "web".to_owned())].into();
        let tenants = vec![
            v1::OrganisationTenant { name: "default".into(), ..Default::default() },
            v1::OrganisationTenant { name: "shop".into(), labels: labels(), id: 7 },
        ];
        let owners = vec!["service:erp".into(), "user:ada".into()];
        add_organisation(
            &mut document,
            v1::Organisation { name: "acme".into(), owners, tenants, ..Default::default() },
        );
        let (organisation, name, amount) = ("acme".into(), "web".into(), "99.50".into());
        add_budget(
            &mut document,
            v1::Budget { organisation, name, amount, labels: labels(), thresholds: vec![80, 100] },
        );
        add_quota(
            &mut document,
            &v1::Quota { tenant: "shop".into(), streams: Some(0), ..Default::default() },
        );
        let expected = r#"resource "meridian_organisation" "acme" {
  name   = "acme"
  owners = [meridian_service_account.erp.principal, "user:ada"]
  tenants = {
    "default"                   = {}
    (meridian_tenant.shop.name) = { labels = { "team" = "web" } }
  }
}

import {
  to = meridian_budget.acme_web
  id = "acme/web"
}

resource "meridian_budget" "acme_web" {
  organisation = meridian_organisation.acme.name
  name         = "web"
  amount       = "99.50"
  thresholds   = [80, 100]
  labels = {
    "team" = "web"
  }
}

import {
  to = meridian_quota.tenant_shop
  id = "tenant:shop"
}

resource "meridian_quota" "tenant_shop" {
  tenant  = meridian_tenant.shop.name
  streams = 0
}
"#;
        let text = document.text();
        assert!(text.ends_with(expected), "{text}");
    }
}
