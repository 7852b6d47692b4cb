//! Restores the tenants' defaults for the topics and groups that Kafka clients create.

use meridian_sdk::{Admin, SdkError};

use crate::manifest::{Base64Protobuf, Manifest};

/// Restores the defaults of each tenant that has none in the cluster. Returns a message for each rejection.
pub(crate) async fn restore_kafka_defaults(
    admin: &Admin,
    manifest: &Manifest,
) -> Result<Vec<String>, SdkError> {
    let mut rejections = Vec::new();
    if manifest.kafka_defaults.is_empty() {
        return Ok(rejections);
    }
    for tenant in admin.list_tenants().await?.into_iter().filter(|tenant| tenant.kafka_defaults.is_none()) {
        let Some(&Base64Protobuf(mut defaults)) = manifest.kafka_defaults.get(&tenant.name) else { continue };
        let name = &tenant.name;
        let mut result = admin.set_kafka_defaults(name, defaults).await;
        if let Err(SdkError::Refused(reason)) = &result
            && defaults.automatic_failover
        {
            // Retry without automatic failover, because a cluster that is too small for it can still have the other
            // defaults.
            rejections.push(format!(
                "cannot restore automatic failover for the Kafka topics of tenant {name}: {reason}"
            ));
            defaults.automatic_failover = false;
            result = admin.set_kafka_defaults(name, defaults).await;
        }
        match result {
            Ok(_) => {}
            Err(SdkError::Refused(reason)) => {
                rejections.push(format!("cannot restore the Kafka defaults of tenant {name}: {reason}"));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(rejections)
}
