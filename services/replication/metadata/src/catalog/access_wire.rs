//! Converts access control types to and from their protobuf form in the log and in snapshots.

use std::fmt::Display;
use std::str::FromStr;

use meridian_access::{
    ApiKeyHash, Grant, HomeTenant, KeyId, PrincipalName, ScramVerifier, ScramVerifiers, StoredApiKey,
};
use meridian_types::Timestamp;
use meridian_wire::v1;
use meridian_wire::v1::catalog_change_access::Change as WireChange;

use super::access::AccessControlState;
use super::command::AccessChange;
use super::error::{CatalogError, CatalogErrorCode};
use super::rows::ServiceAccountRow;

fn parse_field<T: FromStr<Err: Display>>(text: &str) -> Result<T, CatalogError> {
    text.parse().map_err(|error: T::Err| CatalogError::new(CatalogErrorCode::Malformed, error.to_string()))
}

fn nonzero_timestamp(ms: u64) -> Option<Timestamp> {
    (ms > 0).then_some(Timestamp(ms))
}

impl From<&AccessChange> for v1::CatalogChangeAccess {
    fn from(change: &AccessChange) -> Self {
        let change = match change {
            AccessChange::CreateTenant(name) => WireChange::CreateTenant(name.to_string()),
            AccessChange::DeleteTenant(name) => WireChange::DeleteTenant(name.to_string()),
            AccessChange::CreateServiceAccount(row) => WireChange::CreateServiceAccount(row.into()),
            AccessChange::DeleteServiceAccount(name) => WireChange::DeleteServiceAccount(name.to_string()),
            AccessChange::CreateApiKey(key) => WireChange::CreateApiKey(key_to_wire(key)),
            AccessChange::RevokeApiKey(id) => WireChange::RevokeApiKey(id.0),
            AccessChange::CreateGrant(grant) => WireChange::CreateGrant(grant_to_wire(grant)),
            AccessChange::DeleteGrant(grant) => WireChange::DeleteGrant(grant_to_wire(grant)),
            AccessChange::RecordKeyUse(ids) => {
                WireChange::NoteKeysUsed(v1::CatalogKeysUsed { ids: ids.iter().map(|id| id.0).collect() })
            }
            AccessChange::SetHomeTenant(principal, home) => {
                WireChange::SetHomeTenant(home_tenant_to_wire(principal, home.as_ref()))
            }
            AccessChange::ClearAccountDescription(name) => WireChange::ClearDescription(name.to_string()),
        };
        Self { change: Some(change) }
    }
}

impl TryFrom<v1::CatalogChangeAccess> for AccessChange {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogChangeAccess) -> Result<Self, CatalogError> {
        let empty_change_error = || {
            CatalogError::new(
                CatalogErrorCode::Malformed,
                "invalid access control request: it does not specify an operation",
            )
        };
        Ok(match wire.change.ok_or_else(empty_change_error)? {
            WireChange::CreateTenant(name) => Self::CreateTenant(parse_field(&name)?),
            WireChange::DeleteTenant(name) => Self::DeleteTenant(parse_field(&name)?),
            WireChange::CreateServiceAccount(row) => Self::CreateServiceAccount(row.try_into()?),
            WireChange::DeleteServiceAccount(name) => Self::DeleteServiceAccount(parse_field(&name)?),
            WireChange::CreateApiKey(key) => Self::CreateApiKey(key_from_wire(&key)?),
            WireChange::RevokeApiKey(id) => Self::RevokeApiKey(KeyId(id)),
            WireChange::CreateGrant(grant) => Self::CreateGrant(grant_from_wire(&grant)?),
            WireChange::DeleteGrant(grant) => Self::DeleteGrant(grant_from_wire(&grant)?),
            WireChange::NoteKeysUsed(used_keys) => {
                Self::RecordKeyUse(used_keys.ids.into_iter().map(KeyId).collect())
            }
            WireChange::SetHomeTenant(row) if row.tenant.is_empty() => {
                Self::SetHomeTenant(parse_field(&row.principal)?, None)
            }
            WireChange::SetHomeTenant(row) => {
                let (principal, home) = home_tenant_from_wire(&row)?;
                Self::SetHomeTenant(principal, Some(home))
            }
            WireChange::ClearDescription(name) => Self::ClearAccountDescription(parse_field(&name)?),
        })
    }
}

impl From<&ServiceAccountRow> for v1::CatalogServiceAccount {
    fn from(row: &ServiceAccountRow) -> Self {
        Self {
            name: row.name.to_string(),
            description: row.description.clone(),
            created_at_ms: row.created_at.0,
        }
    }
}

impl TryFrom<v1::CatalogServiceAccount> for ServiceAccountRow {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogServiceAccount) -> Result<Self, CatalogError> {
        let created_at = Timestamp(wire.created_at_ms);
        Ok(Self { name: parse_field(&wire.name)?, description: wire.description, created_at })
    }
}

fn key_to_wire(key: &StoredApiKey) -> v1::CatalogApiKey {
    let encode_verifier = |verifier: &ScramVerifier| v1::CatalogScramVerifier {
        stored_key: verifier.stored_key.clone().into(),
        server_key: verifier.server_key.clone().into(),
    };
    v1::CatalogApiKey {
        id: key.id.0,
        principal: key.principal.to_string(),
        blake3: key.hash.0.to_vec().into(),
        created_at_ms: key.created_at.0,
        expires_at_ms: key.expires_at.map_or(0, |at| at.0),
        last_used_ms: key.last_used_at.map_or(0, |at| at.0),
        scram_sha256: key.scram_verifiers.as_ref().map(|scram| encode_verifier(&scram.sha256)),
        scram_sha512: key.scram_verifiers.as_ref().map(|scram| encode_verifier(&scram.sha512)),
    }
}

fn key_from_wire(wire: &v1::CatalogApiKey) -> Result<StoredApiKey, CatalogError> {
    let key_hash = wire.blake3.as_ref().try_into();
    let key_hash = key_hash
        .map_err(|_| CatalogError::new(CatalogErrorCode::Malformed, "an API key hash must have 32 bytes"))?;
    let verifier_from_wire = |wire_verifier: &Option<v1::CatalogScramVerifier>| {
        let wire_verifier = wire_verifier.as_ref()?;
        Some(ScramVerifier {
            stored_key: wire_verifier.stored_key.to_vec(),
            server_key: wire_verifier.server_key.to_vec(),
        })
    };
    let scram_verifiers = verifier_from_wire(&wire.scram_sha256).zip(verifier_from_wire(&wire.scram_sha512));
    Ok(StoredApiKey {
        id: KeyId(wire.id),
        principal: parse_field(&wire.principal)?,
        hash: ApiKeyHash(key_hash),
        scram_verifiers: scram_verifiers.map(|(sha256, sha512)| Box::new(ScramVerifiers { sha256, sha512 })),
        created_at: Timestamp(wire.created_at_ms),
        expires_at: nonzero_timestamp(wire.expires_at_ms),
        last_used_at: nonzero_timestamp(wire.last_used_ms),
    })
}

fn grant_to_wire(grant: &Grant) -> v1::CatalogGrant {
    v1::CatalogGrant {
        principal: grant.principal.to_string(),
        role: grant.role.to_string(),
        resource: grant.resource.to_string(),
    }
}

fn grant_from_wire(wire: &v1::CatalogGrant) -> Result<Grant, CatalogError> {
    Ok(Grant {
        principal: parse_field(&wire.principal)?,
        role: parse_field(&wire.role)?,
        resource: parse_field(&wire.resource)?,
    })
}

fn home_tenant_to_wire(principal: &PrincipalName, home: Option<&HomeTenant>) -> v1::CatalogHomeTenant {
    v1::CatalogHomeTenant {
        principal: principal.to_string(),
        tenant: home.map(|home| home.tenant.to_string()).unwrap_or_default(),
        automatic: home.is_some_and(|home| home.is_automatic),
    }
}

fn home_tenant_from_wire(wire: &v1::CatalogHomeTenant) -> Result<(PrincipalName, HomeTenant), CatalogError> {
    Ok((
        parse_field(&wire.principal)?,
        HomeTenant { tenant: parse_field(&wire.tenant)?, is_automatic: wire.automatic },
    ))
}

/// Writes all access control rows into a snapshot.
pub(super) fn write_access_to_snapshot(access: &AccessControlState, state: &mut v1::CatalogState) {
    state.service_accounts = access.accounts().map(|row| row.as_ref().into()).collect();
    state.api_keys = access.keys().map(|key| key_to_wire(key)).collect();
    state.grants = access.grants().iter_after(None).map(|grant| grant_to_wire(&grant)).collect();
    state.home_tenants =
        access.home_tenants_after(None).map(|(name, home)| home_tenant_to_wire(name, Some(home))).collect();
}

/// Reads the access control rows from a snapshot.
pub(super) fn read_access_from_snapshot(
    state: &mut v1::CatalogState,
) -> Result<AccessControlState, CatalogError> {
    let accounts = std::mem::take(&mut state.service_accounts).into_iter().map(TryInto::try_into);
    let accounts: Vec<_> = accounts.collect::<Result<_, _>>()?;
    let keys: Vec<_> = state.api_keys.iter().map(key_from_wire).collect::<Result<_, _>>()?;
    let grants: Vec<_> = state.grants.iter().map(grant_from_wire).collect::<Result<_, _>>()?;
    let home_tenants: Vec<_> =
        state.home_tenants.iter().map(home_tenant_from_wire).collect::<Result<_, _>>()?;
    Ok(AccessControlState::from_rows(accounts, keys, grants, home_tenants))
}
