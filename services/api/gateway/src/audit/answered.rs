//! Whether a change changed anything, read from its answer. Pure.

use bytes::Bytes;
use meridian_access::Call;
use meridian_wire::{ApiError, decode, v1};

/// Whether the answer says that there was nothing to do: what was to be made is there already, or what was to go was not.
///
/// # Errors
/// It is no answer to this call.
pub(crate) fn was_so_before(call: &Call, answer: Bytes) -> Result<bool, ApiError> {
    let has_changed = match call.method() {
        "CreateStream" => decode::<v1::CreateStreamResponse>(answer)?.created,
        "CreateGroup" => !decode::<v1::CreateGroupResponse>(answer)?.existed,
        "CreateTenant" => decode::<v1::CreateTenantResponse>(answer)?.created,
        "DeleteTenant" => decode::<v1::DeleteTenantResponse>(answer)?.deleted,
        "CreateServiceAccount" => decode::<v1::CreateServiceAccountResponse>(answer)?.changed,
        "DeleteServiceAccount" => decode::<v1::DeleteServiceAccountResponse>(answer)?.deleted,
        "SetHomeTenant" => decode::<v1::SetHomeTenantResponse>(answer)?.changed,
        "RevokeApiKey" => decode::<v1::RevokeApiKeyResponse>(answer)?.revoked,
        "CreateGrant" => decode::<v1::CreateGrantResponse>(answer)?.created,
        "DeleteGrant" => decode::<v1::DeleteGrantResponse>(answer)?.deleted,
        "StartMetering" => decode::<v1::StartMeteringResponse>(answer)?.started,
        "PutOrganisation" => decode::<v1::PutOrganisationResponse>(answer)?.changed,
        "DeleteOrganisation" => decode::<v1::DeleteOrganisationResponse>(answer)?.deleted,
        "PutQuota" => decode::<v1::PutQuotaResponse>(answer)?.changed,
        "DeleteQuota" => decode::<v1::DeleteQuotaResponse>(answer)?.deleted,
        "PutBudget" => decode::<v1::PutBudgetResponse>(answer)?.changed,
        "DeleteBudget" => decode::<v1::DeleteBudgetResponse>(answer)?.deleted,
        "PutRateCard" => decode::<v1::PutRateCardResponse>(answer)?.changed,
        "DeleteRateCard" => decode::<v1::DeleteRateCardResponse>(answer)?.deleted,
        "CreateCreditNote" => decode::<v1::CreateCreditNoteResponse>(answer)?.created,
        "SealInvoices" => !decode::<v1::SealInvoicesResponse>(answer)?.sealed.is_empty(),
        // The others refuse what is not there, or do not tell.
        _ => true,
    };
    Ok(!has_changed)
}

#[cfg(test)]
mod tests {
    use meridian_access::CALLS;
    use meridian_wire::Message as _;

    use super::*;

    /// Whoever adds a call that makes or drops a thing says how its answer tells that there was nothing to do.
    #[test]
    fn what_makes_and_drops_things_tells_whether_it_did() {
        /// A key is always a new one, and a stream or group that is not there is an error. The answer for a group says if it was there, that
        /// for a queue does not tell.
        const ALWAYS_DO: [&str; 5] =
            ["CreateApiKey", "DeleteStream", "CreateGroup", "DeleteGroup", "PutQueue"];
        for call in CALLS.iter().filter(|call| call.is_change) {
            let makes_or_drops = ["Create", "Delete", "Revoke", "Put", "Start", "Seal", "SetHome"]
                .iter()
                .any(|verb| call.method().starts_with(verb));
            // What has no field says false.
            let is_told = was_so_before(call, Bytes::new()).unwrap();
            assert_eq!(is_told, makes_or_drops && !ALWAYS_DO.contains(&call.method()), "{}", call.name());
        }
        let create = Call::of("/meridian.v1.GroupService/CreateGroup").unwrap();
        let existed = v1::CreateGroupResponse { group: None, existed: true };
        assert_eq!(was_so_before(create, existed.encode_to_vec().into()).ok(), Some(true));
    }
}
