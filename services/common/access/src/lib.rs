//! Authentication and authorization: principals, API keys, grants and access decisions.
//!
//! A denial names the missing permission. This crate does no I/O, reads no clock and generates no random numbers:
//! callers pass in the time and key material.

mod audit;
mod calls;
mod denial;
mod grant;
mod grants;
mod home_tenant;
mod identity;
mod key;
mod name;
mod name_tree;
mod permission;
mod resource;
mod scram;
mod session;

pub use audit::{AUDIT_STREAM_NAME, AuditEvent, AuditStage, RESTORED_AUDIT_STREAM_NAME, USAGE_STREAM_NAME};
pub use calls::{AccessRequirement, CALLS, PermissionScope, RpcMethod, access_requirement_for};
pub use denial::AccessDenied;
pub use grant::{Grant, GrantScopeError, ParseGrantError};
pub use grants::Grants;
pub use home_tenant::HomeTenant;
pub use identity::{
    AuthorizationSubject, CertificateIdentity, Identity, MAX_ACCESS_TOKEN_BYTES, looks_like_jwt,
};
pub use key::{ApiKey, ApiKeyAuthError, ApiKeyHash, KeyError, KeyId, StoredApiKey, redact_api_key_secrets};
pub use name::{PrincipalKind, PrincipalName, PrincipalNameError, shell_word};
pub use permission::{Permission, Role, UnknownRoleOrPermissionError};
pub use resource::{Resource, ResourceError};
pub use scram::{
    SCRAM_ITERATIONS, Salt, ScramHash, ScramProof, ScramServerSignature, ScramVerifier, ScramVerifiers,
};
pub use session::{InvalidSessionTokenError, Session, SessionToken, Sessions};
