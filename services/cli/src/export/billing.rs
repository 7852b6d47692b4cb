//! Exports rate cards, organisations, budgets and quotas as Terraform resources.

use meridian_billing_cli::quota;
use meridian_sdk::{Admin, Resource, v1};
use meridian_terminal::exit::Failure;
use meridian_types::TenantName;

use super::hcl::{Block, Document, Value};

/// A resource with a Terraform representation.
trait Export: Resource {
    fn add_to(self, document: &mut Document);
}

macro_rules! define_add_billing {
    ($($key:ident: $kind:ident,)*) => {
        /// Adds all resources, or only those that belong to `tenant`.
        pub(super) async fn add_billing(
            document: &mut Document,
            tenant: Option<&TenantName>,
            admin: &Admin,
        ) -> Result<(), Failure> {
            $(for row in v1::$kind::list_if_supported(admin).await?.unwrap_or_default() {
                if tenant.is_none_or(|tenant| row.owning_tenant() == Some(tenant.as_str())) {
                    row.add_to(document);
                }
            })*
            Ok(())
        }
    };
}

meridian_sdk::with_resources!(define_add_billing);

fn name_ref(document: &Document, kind: &str, name: &str) -> Option<Value> {
    (!name.is_empty()).then(|| document.reference(kind, name, "name", name, ""))
}

fn principal_ref(document: &Document, name: &str) -> Option<Value> {
    let account = name.trim_start_matches("service:");
    (!name.is_empty()).then(|| document.reference("meridian_service_account", account, "principal", name, ""))
}

impl Export for v1::RateCard {
    fn add_to(self, document: &mut Document) {
        let block =
            Block::new().with("name", Value::text(&self.name)).with("text", Value::Multiline(self.text));
        document.add("meridian_rate_card", &self.name, &self.name, block);
    }
}

impl Export for v1::Organisation {
    fn add_to(self, document: &mut Document) {
        let owners: Vec<Value> =
            self.owners.iter().filter_map(|owner| principal_ref(document, owner)).collect();
        let tenant = |tenant: v1::OrganisationTenant| {
            Some((name_ref(document, "meridian_tenant", &tenant.name)?, tenant.labels.into_iter().collect()))
        };
        let tenants: Vec<_> = self.tenants.into_iter().filter_map(tenant).collect();
        let block = Block::new()
            .with("name", Value::text(&self.name))
            .with_some(
                "display_name",
                (!self.display_name.is_empty()).then(|| Value::text(&self.display_name)),
            )
            .with_some("owners", (!owners.is_empty()).then_some(Value::List(owners)))
            .with_some("rate_card", name_ref(document, "meridian_rate_card", &self.rate_card))
            .with_some(
                "labels",
                (!self.labels.is_empty()).then(|| Value::Map(self.labels.into_iter().collect())),
            )
            .with_some("tenants", (!tenants.is_empty()).then_some(Value::Labelled(tenants)));
        document.add("meridian_organisation", &self.name, &self.name, block);
    }
}

impl Export for v1::Budget {
    fn add_to(self, document: &mut Document) {
        let v1::Budget { organisation, name, amount, labels, thresholds } = self;
        let thresholds: Vec<Value> =
            thresholds.into_iter().map(|percent| Value::Number(percent.into())).collect();
        let block = Block::new()
            .with_some("organisation", name_ref(document, "meridian_organisation", &organisation))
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
}

impl Export for v1::Quota {
    fn add_to(self, document: &mut Document) {
        let mut block = Block::new()
            .with_some("tenant", name_ref(document, "meridian_tenant", &self.tenant))
            .with_some("principal", principal_ref(document, &self.principal));
        for limit in quota::fields(&self) {
            block = block.with_some(
                limit.name,
                limit.value.map(|value| Value::Number(i64::try_from(value).unwrap_or(i64::MAX))),
            );
        }
        let holder = quota::subject_name(&self);
        document.add("meridian_quota", &holder, &holder, block);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_reference_their_dependencies() {
        let mut document = Document::default();
        document.add("meridian_tenant", "shop", "shop", Block::new());
        document.add("meridian_service_account", "erp", "erp", Block::new());
        let labels = || [("team".to_owned(), "web".to_owned())].into();
        let tenants = vec![
            v1::OrganisationTenant { name: "default".into(), ..Default::default() },
            v1::OrganisationTenant { name: "shop".into(), labels: labels(), id: 7 },
        ];
        let owners = vec!["service:erp".into(), "user:ada".into()];
        v1::Organisation { name: "acme".into(), owners, tenants, ..Default::default() }.add_to(&mut document);
        let (organisation, name, amount) = ("acme".into(), "web".into(), "99.50".into());
        v1::Budget { organisation, name, amount, labels: labels(), thresholds: vec![80, 100] }
            .add_to(&mut document);
        v1::Quota { tenant: "shop".into(), streams: Some(0), ..Default::default() }.add_to(&mut document);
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
