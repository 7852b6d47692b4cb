//! Restores the tenants' settings, with the calls that `meridian apply` makes for them.

use meridian_resources::TenantSpec;
use meridian_sdk::{Admin, v1};
use meridian_wire::Rpc as _;

use crate::BackupError;
use crate::cluster_settings::to_rejection;
use crate::manifest::Manifest;

/// Restores each setting that a tenant lacks, except survival, which needs the streams. Returns the rejections.
pub(crate) async fn restore_tenant_settings(
    admin: &Admin,
    manifest: &Manifest,
) -> Result<Vec<String>, BackupError> {
    let mut rejections = Vec::new();
    for tenant in admin.list_tenants().await? {
        let Some((name, saved)) = manifest.tenant_settings.get_key_value(&tenant.name) else { continue };
        let saved = v1::Tenant { survival: None, ..saved.0.clone() };
        let calls = TenantSpec::calls_to_restore(&saved, &tenant).map_err(|error| {
            BackupError::Damaged(format!("cannot read the settings of tenant {name}: {error}"))
        })?;
        for call in calls {
            let mut result = admin.execute_change(&call).await.map(drop);
            // A cluster that is too small for automatic failover can still have the other defaults.
            if result.is_err()
                && call.method == v1::SetKafkaDefaultsRequest::PATH
                && let Some(mut defaults) = saved.kafka_defaults.filter(|row| row.automatic_failover)
            {
                let setting = format!("automatic failover for the Kafka topics of tenant {name}");
                rejections.extend(to_rejection(&setting, result)?);
                defaults.automatic_failover = false;
                result = Box::pin(admin.set_kafka_defaults(name, defaults)).await.map(drop);
            }
            let method = call.method.rsplit('/').next().unwrap_or_default();
            rejections.extend(to_rejection(&format!("a setting of tenant {name} ({method})"), result)?);
        }
    }
    Ok(rejections)
}
