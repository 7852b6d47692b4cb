//! The registry's state for all tenants, and its size limits.

use std::sync::{Arc, LazyLock};

use meridian_types::{StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use rpds::RedBlackTreeMapSync;

use crate::changes::TenantSchemasDraft;
use crate::error::{ErrorCode, RegistryError};
use crate::rows::Version;
use crate::tenant::TenantSchemas;

const MIB: usize = 1024 * 1024;
/// Size limit of one tenant's schemas, settings and contracts.
const MAX_SCHEMA_BYTES_PER_TENANT: usize = 256 * MIB;
/// Size limit of all tenants together. A snapshot of the whole catalog must stay below 1 GiB.
const MAX_TOTAL_SCHEMA_BYTES: usize = 640 * MIB;

static EMPTY_TENANT_SCHEMAS: LazyLock<TenantSchemas> = LazyLock::new(TenantSchemas::default);

/// The schemas, settings and stream contracts of all tenants. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchemaStore {
    tenants: RedBlackTreeMapSync<TenantId, TenantSchemas>,
    revision: u64,
    stored_bytes: usize,
}

impl SchemaStore {
    /// Returns a tenant's schemas, settings and contracts, which are empty if the tenant is unknown.
    pub fn tenant(&self, tenant: TenantId) -> &TenantSchemas {
        self.tenants.get(&tenant).unwrap_or(&EMPTY_TENANT_SCHEMAS)
    }

    /// The revision of the last version that was added. Deletions, settings and contracts do not change it.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Iterates over the stored versions with a higher revision, in the order in which they were added. A version comes
    /// after those that it references.
    pub fn versions_added_after(&self, revision: u64) -> impl Iterator<Item = v1::StoredSchemaVersion> {
        let mut versions: Vec<(TenantId, &Arc<Version>)> = Vec::new();
        for (tenant, schemas) in &self.tenants {
            versions.extend(schemas.versions_added_after(revision).map(|version| (*tenant, version)));
        }
        versions.sort_by_key(|(_, version)| version.revision);
        versions.into_iter().map(|(tenant, version)| version.to_wire(tenant, true))
    }

    /// Adds a row from another store's [`SchemaStore::versions_added_after`] without checking any rule or limit, and
    /// advances the revision to the row's. Never call it on the catalog's own store.
    ///
    /// # Errors
    /// The row is malformed.
    pub fn insert_mirrored_version(&mut self, row: v1::StoredSchemaVersion) -> Result<(), RegistryError> {
        let (tenant, revision) = (TenantId(row.tenant_id), row.revision);
        let mut schemas = self.tenant(tenant).clone();
        schemas.insert_row(row)?;
        self.set_tenant(tenant, schemas);
        self.revision = self.revision.max(revision);
        Ok(())
    }

    /// Applies a command. The caller has checked that its tenant and stream exist.
    ///
    /// # Errors
    /// The command is rejected. The state is then unchanged.
    pub fn apply(
        &mut self,
        command: v1::SchemaCommand,
        now: Timestamp,
    ) -> Result<v1::SchemaReply, RegistryError> {
        let tenant = TenantId(command.tenant_id);
        let Some(change) = command.change else { return Ok(v1::SchemaReply::default()) };
        let mut draft =
            TenantSchemasDraft { schemas: self.tenant(tenant).clone(), revision: self.revision, now };
        let reply = draft.apply(change)?;
        self.check_size_limits(self.tenant(tenant).stored_bytes(), draft.schemas.stored_bytes())?;
        self.revision = draft.revision;
        self.set_tenant(tenant, draft.schemas);
        Ok(reply)
    }

    /// Checks the size limits for a tenant whose size changes from `old_bytes` to `new_bytes`.
    fn check_size_limits(&self, old_bytes: usize, new_bytes: usize) -> Result<(), RegistryError> {
        let total_bytes = self.stored_bytes - old_bytes + new_bytes;
        for (holder, bytes, limit) in [
            ("tenant", new_bytes, MAX_SCHEMA_BYTES_PER_TENANT),
            ("cluster", total_bytes, MAX_TOTAL_SCHEMA_BYTES),
        ] {
            if new_bytes > old_bytes && bytes > limit {
                return Err(ErrorCode::OperationNotPermitted.error(format!(
                    "the {holder}'s schemas have reached their size limit of {} MiB; permanently delete \
                     unused versions with `meridian schema delete`",
                    limit / MIB
                )));
            }
        }
        Ok(())
    }

    pub fn remove_tenant(&mut self, tenant: TenantId) {
        self.set_tenant(tenant, TenantSchemas::default());
    }

    /// Removes the contract of a deleted stream. Its subjects remain.
    pub fn remove_stream(&mut self, tenant: TenantId, stream: StreamId) {
        let mut schemas = self.tenant(tenant).clone();
        schemas.set_contract(stream, v1::StreamContract::default());
        self.set_tenant(tenant, schemas);
    }

    fn set_tenant(&mut self, tenant: TenantId, schemas: TenantSchemas) {
        self.stored_bytes = self.stored_bytes - self.tenant(tenant).stored_bytes() + schemas.stored_bytes();
        if schemas.stored_bytes() == 0 {
            self.tenants.remove_mut(&tenant);
        } else {
            self.tenants.insert_mut(tenant, schemas);
        }
    }

    /// Encodes the state for a snapshot. Returns `None` if the registry was never used, so that the snapshot is the
    /// same as in earlier releases.
    pub fn to_snapshot(&self) -> Option<v1::SchemaState> {
        (self.revision > 0 || !self.tenants.is_empty()).then(|| v1::SchemaState {
            revision: self.revision,
            tenants: self.tenants.iter().map(|(tenant, schemas)| schemas.to_wire(*tenant)).collect(),
        })
    }

    /// The inverse of [`SchemaStore::to_snapshot`].
    ///
    /// # Errors
    /// The snapshot is malformed.
    pub fn from_snapshot(state: Option<v1::SchemaState>) -> Result<Self, RegistryError> {
        let state = state.unwrap_or_default();
        let mut store = Self { revision: state.revision, ..Self::default() };
        for tenant in state.tenants {
            store.set_tenant(TenantId(tenant.tenant_id), TenantSchemas::from_wire(tenant)?);
        }
        Ok(store)
    }
}
