//! Exports consumer groups and work queues as Terraform resources.

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use meridian_sdk::v1::{Group, GroupScope};
use meridian_sdk::{Admin, Reason, SdkError};
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::suggest::HasReason as _;
use meridian_types::TenantName;

use super::hcl::{HclDocument, HclValue, ResourceBlock};

/// Maximum number of groups fetched concurrently.
const MAX_CONCURRENT_GROUP_LOOKUPS: usize = 16;

/// Adds a tenant's global groups, and its regional groups if `include_regional` is set. Returns `false` if regional
/// groups were skipped.
pub(super) async fn add_group_resources(
    document: &mut HclDocument,
    tenant: &TenantName,
    admin: &Admin,
    include_regional: bool,
) -> Result<bool, CommandFailure> {
    let summaries = match admin.list_groups(None).await {
        // Older nodes do not support groups.
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => return Ok(true),
        // The tenant is restricted to other regions, so only those regions can list its groups.
        Err(error) if error.allowed_regions().is_some() => return Ok(false),
        summaries => summaries?,
    };
    let (selected_groups, skipped_groups): (Vec<_>, Vec<_>) =
        summaries.into_iter().partition(|group| include_regional || is_global_scope(group.scope));
    let lookups = selected_groups.into_iter().map(|row| async move {
        let stream = row.stream.unwrap_or_default().stream;
        match admin.get_group(&stream, &row.group).await {
            // The group was deleted after it was listed.
            Err(error) if error.reason() == Some(Reason::GroupNotFound) => Ok(None),
            result => result.map(Some),
        }
    });
    let groups: Vec<Option<Group>> =
        stream::iter(lookups).buffered(MAX_CONCURRENT_GROUP_LOOKUPS).try_collect().await?;
    groups.iter().flatten().for_each(|group| add_group_resource(document, tenant, group));
    Ok(skipped_groups.is_empty())
}

fn is_global_scope(scope: i32) -> bool {
    scope == GroupScope::Global as i32
}

fn add_group_resource(document: &mut HclDocument, tenant: &TenantName, group: &Group) {
    let stream = group.stream.clone().unwrap_or_default().stream;
    let stream_ref = |name: &str| {
        document.reference_or_literal("meridian_stream", &format!("{tenant}/{name}"), "name", name, "")
    };
    let tenant_ref =
        document.reference_or_literal("meridian_tenant", tenant.as_str(), "name", tenant.as_str(), "");
    let block = ResourceBlock::new()
        .with_attribute("tenant", tenant_ref)
        .with_attribute("stream", stream_ref(&stream))
        .with_attribute("name", HclValue::text(&group.group));
    let to_hcl_number = |value: u64| HclValue::Number(i64::try_from(value).unwrap_or(i64::MAX));
    let (kind, block) = match &group.queue {
        Some(queue) => {
            let block = block
                .with_attribute("lease_ms", to_hcl_number(queue.lease_ms))
                .with_attribute("max_tries", to_hcl_number(queue.max_tries.into()))
                .with_attribute("retry_after_ms", to_hcl_number(queue.retry_after_ms))
                .with_attribute("delay_ms", to_hcl_number(queue.delay_ms))
                .with_attribute("dead_letters", stream_ref(&queue.dead_letters))
                .with_attribute("ordered_by_key", HclValue::Bool(queue.ordered_by_key))
                .with_optional("scope", is_global_scope(group.scope).then(|| HclValue::text("global")));
            ("meridian_queue", block)
        }
        None => {
            let scope = if is_global_scope(group.scope) { "global" } else { "region" };
            ("meridian_consumer_group", block.with_attribute("scope", HclValue::text(scope)))
        }
    };
    let block = block.with_optional("majority_lease", group.majority_lease.then_some(HclValue::Bool(true)));
    let resource_name = format!("{stream}_{}", group.group);
    let resource_name =
        if *tenant == TenantName::default() { resource_name } else { format!("{tenant}_{resource_name}") };
    document.add(kind, &resource_name, &format!("{tenant}/{stream}@{}", group.group), block);
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{QueueSettings, StreamRef};

    use super::*;

    #[test]
    fn groups_and_queues_refer_to_their_streams() {
        let mut document = HclDocument::default();
        let tenant = TenantName::default();
        document.add("meridian_stream", "orders", "default/orders", ResourceBlock::new());
        let billing_group = Group {
            stream: Some(StreamRef { tenant: tenant.to_string(), stream: "orders".into() }),
            group: "billing".into(),
            scope: GroupScope::Global.into(),
            ..Group::default()
        };
        let queue = QueueSettings {
            lease_ms: 30_000,
            max_tries: 5,
            dead_letters: "orders.mails.dead".into(),
            retry_after_ms: 1_000,
            ordered_by_key: true,
            ..QueueSettings::default()
        };
        add_group_resource(&mut document, &tenant, &billing_group);
        add_group_resource(
            &mut document,
            &tenant,
            &Group { group: "mails".into(), queue: Some(queue), ..billing_group },
        );
        let text = document.into_text();
        let (_, groups) = text.split_once("}\n\nimport {\n  to = meridian_consumer_group").unwrap();
        let expected = r#".orders_billing
  id = "default/orders@billing"
}

resource "meridian_consumer_group" "orders_billing" {
  tenant = "default"
  stream = meridian_stream.orders.name
  name   = "billing"
  scope  = "global"
}

import {
  to = meridian_queue.orders_mails
  id = "default/orders@mails"
}

resource "meridian_queue" "orders_mails" {
  tenant         = "default"
  stream         = meridian_stream.orders.name
  name           = "mails"
  lease_ms       = 30000
  max_tries      = 5
  retry_after_ms = 1000
  delay_ms       = 0
  dead_letters   = "orders.mails.dead"
  ordered_by_key = true
  scope          = "global"
}
"#;
        assert_eq!(groups, expected);
    }
}
