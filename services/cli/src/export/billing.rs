//! Exports rate cards, organisations, budgets and quotas as Terraform resources.

use meridian_billing_cli::quota;
use meridian_sdk::{Admin, Resource, v1};
use meridian_terminal::exit::CommandFailure;
use meridian_types::TenantName;

use super::hcl::{HclDocument, HclValue, ResourceBlock};

/// A resource with a Terraform representation.
trait TerraformExport: Resource {
    fn add_to(self, document: &mut HclDocument);
}

macro_rules! define_add_billing {
    ($($key:ident: $kind:ident,)*) => {
        /// Adds the billing resources to `document`. If `tenant` is set, adds only that tenant's resources.
        pub(super) async fn add_billing(
            document: &mut HclDocument,
            tenant: Option<&TenantName>,
            admin: &Admin,
        ) -> Result<(), CommandFailure> {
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

fn resource_name_reference(document: &HclDocument, kind: &str, name: &str) -> Option<HclValue> {
    (!name.is_empty()).then(|| document.reference_or_literal(kind, name, "name", name, ""))
}

fn principal_reference(document: &HclDocument, name: &str) -> Option<HclValue> {
    let account = name.trim_start_matches("service:");
    (!name.is_empty())
        .then(|| document.reference_or_literal("meridian_service_account", account, "principal", name, ""))
}

impl TerraformExport for v1::RateCard {
    fn add_to(self, document: &mut HclDocument) {
        let block = ResourceBlock::new()
            .with_attribute("name", HclValue::text(&self.name))
            .with_attribute("text", HclValue::MultilineText(self.text));
        document.add("meridian_rate_card", &self.name, &self.name, block);
    }
}

impl TerraformExport for v1::Organisation {
    fn add_to(self, document: &mut HclDocument) {
        let owners: Vec<HclValue> =
            self.owners.iter().filter_map(|owner| principal_reference(document, owner)).collect();
        let export_tenant = |tenant: v1::OrganisationTenant| {
            Some((
                resource_name_reference(document, "meridian_tenant", &tenant.name)?,
                tenant.labels.into_iter().collect(),
            ))
        };
        let tenants: Vec<_> = self.tenants.into_iter().filter_map(export_tenant).collect();
        let block = ResourceBlock::new()
            .with_attribute("name", HclValue::text(&self.name))
            .with_optional(
                "display_name",
                (!self.display_name.is_empty()).then(|| HclValue::text(&self.display_name)),
            )
            .with_optional("owners", (!owners.is_empty()).then_some(HclValue::List(owners)))
            .with_optional(
                "rate_card",
                resource_name_reference(document, "meridian_rate_card", &self.rate_card),
            )
            .with_optional(
                "labels",
                (!self.labels.is_empty()).then(|| HclValue::Map(self.labels.into_iter().collect())),
            )
            .with_optional("tenants", (!tenants.is_empty()).then_some(HclValue::LabelsByName(tenants)));
        document.add("meridian_organisation", &self.name, &self.name, block);
    }
}

impl TerraformExport for v1::Budget {
    fn add_to(self, document: &mut HclDocument) {
        let v1::Budget { organisation, name, amount, labels, thresholds } = self;
        let thresholds: Vec<HclValue> =
            thresholds.into_iter().map(|percent| HclValue::Number(percent.into())).collect();
        let block = ResourceBlock::new()
            .with_optional(
                "organisation",
                resource_name_reference(document, "meridian_organisation", &organisation),
            )
            .with_attribute("name", HclValue::text(&name))
            .with_attribute("amount", HclValue::Text(amount))
            .with_optional("thresholds", (!thresholds.is_empty()).then_some(HclValue::List(thresholds)))
            .with_optional(
                "labels",
                (!labels.is_empty()).then(|| HclValue::Map(labels.into_iter().collect())),
            );
        document.add(
            "meridian_budget",
            &format!("{organisation}_{name}"),
            &format!("{organisation}/{name}"),
            block,
        );
    }
}

impl TerraformExport for v1::Quota {
    fn add_to(self, document: &mut HclDocument) {
        let mut block = ResourceBlock::new()
            .with_optional("tenant", resource_name_reference(document, "meridian_tenant", &self.tenant))
            .with_optional("principal", principal_reference(document, &self.principal));
        for limit in quota::quota_fields(&self) {
            block = block.with_optional(
                limit.api_name,
                limit.limit.map(|value| HclValue::Number(i64::try_from(value).unwrap_or(i64::MAX))),
            );
        }
        let quota_subject = quota::quota_subject_name(&self);
        document.add("meridian_quota", &quota_subject, &quota_subject, block);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_reference_their_dependencies() {
        let mut document = HclDocument::default();
        document.add("meridian_tenant", "shop", "shop", ResourceBlock::new());
        document.add("meridian_service_account", "erp", "erp", ResourceBlock::new());
        let team_labels = || [("team".to_owned(), "web".to_owned())].into();
        let tenants = vec![
            v1::OrganisationTenant { name: "default".into(), ..Default::default() },
            v1::OrganisationTenant { name: "shop".into(), labels: team_labels(), id: 7 },
        ];
        let owners = vec!["service:erp".into(), "user:ada".into()];
        v1::Organisation { name: "acme".into(), owners, tenants, ..Default::default() }.add_to(&mut document);
        let (organisation, name, amount) = ("acme".into(), "web".into(), "99.50".into());
        v1::Budget { organisation, name, amount, labels: team_labels(), thresholds: vec![80, 100] }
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
        let text = document.into_text();
        assert!(text.ends_with(expected), "{text}");
    }
}
