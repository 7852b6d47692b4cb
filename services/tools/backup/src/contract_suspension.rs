//! Suspends a stream's schema enforcement during a restore, because old events may violate the stream's contract.
//! Violations are only reported.
//!
//! The suspension is recorded in the contract itself, so if a restore is interrupted, the next run can end the
//! suspension.

use meridian_sdk::{Client, SdkError, v1};

use crate::BackupError;
use crate::schemas::read_contract;

/// Suffix added to the description of a suspended contract. `meridian apply` and the operator do not change a stream
/// whose contract has this suffix.
const CONTRACT_SUSPENSION_MARKER: &str = " (suspended by backup restore)";

/// Returns the contract in report-only mode, marked as suspended. Returns `None` if it already rejects no events.
fn to_suspended_contract(contract: v1::StreamContract) -> Option<v1::StreamContract> {
    let is_enforced =
        !contract.report_only && (contract.key_enforcement != 0 || contract.value_enforcement != 0);
    let description = format!(
        "{}{CONTRACT_SUSPENSION_MARKER}",
        contract.description.trim_end_matches(CONTRACT_SUSPENSION_MARKER)
    );
    is_enforced.then_some(v1::StreamContract { description, report_only: true, ..contract })
}

/// Returns a suspended contract with its enforcement turned back on, or `None` if no restore has suspended it.
fn to_resumed_contract(contract: v1::StreamContract) -> Option<v1::StreamContract> {
    let description = contract.description.strip_suffix(CONTRACT_SUSPENSION_MARKER)?.to_owned();
    Some(v1::StreamContract { description, report_only: false, ..contract })
}

pub(crate) async fn suspend_contract_enforcement(
    client: &Client,
    tenant: &str,
    name: &str,
) -> Result<(), BackupError> {
    update_contract(client, tenant, name, to_suspended_contract).await
}

pub(crate) async fn resume_contract_enforcement(
    client: &Client,
    tenant: &str,
    name: &str,
) -> Result<(), BackupError> {
    update_contract(client, tenant, name, to_resumed_contract).await
}

async fn update_contract(
    client: &Client,
    tenant: &str,
    name: &str,
    change: fn(v1::StreamContract) -> Option<v1::StreamContract>,
) -> Result<(), BackupError> {
    let admin = client.admin();
    let Some(contract) = change(read_contract(&admin, name).await?) else { return Ok(()) };
    let report_only = contract.report_only;
    match admin.put_stream_contract(name, contract).await {
        Ok(_) => Ok(()),
        Err(SdkError::Refused(reason)) => Err(BackupError::InvalidInput(format!(
            "cannot change the contract of {tenant}/{name}, which must be report-only while events are restored: \
             {reason}. Run `meridian schema contract {name} --tenant {tenant} --report-only={report_only}`, then \
             run the restore again to resume"
        ))),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumes_only_contracts_that_it_suspended() {
        let enforced = v1::StreamContract {
            description: "Orders".into(),
            value_enforcement: v1::SchemaEnforcement::Payload.into(),
            ..Default::default()
        };
        let during_restore = to_suspended_contract(enforced.clone()).unwrap();
        assert!(during_restore.report_only);
        assert_eq!(to_suspended_contract(during_restore.clone()), None);
        assert_eq!(to_resumed_contract(during_restore), Some(enforced.clone()));

        for contract in [v1::StreamContract { report_only: true, ..enforced }, v1::StreamContract::default()]
        {
            assert_eq!(
                (to_suspended_contract(contract.clone()), to_resumed_contract(contract)),
                (None, None)
            );
        }
    }
}
