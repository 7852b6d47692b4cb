//! The identity of a caller: its principal, and the groups that its access token names.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::Timestamp;

use crate::{PrincipalKind, PrincipalName};

/// Maximum length of an access token. A token with 500 groups whose names are UUIDs has about 27 KiB.
pub const MAX_ACCESS_TOKEN_BYTES: usize = 48 * 1024;

static NO_GROUPS: BTreeSet<PrincipalName> = BTreeSet::new();

/// The parts of a verified client certificate that authentication uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// The principal that the certificate names, or else a description of its subject.
    pub name: String,
    /// Start of the certificate's validity period.
    pub valid_from: Timestamp,
}

/// Whether `text` has the form of a JSON Web Token (JWT), as opposed to an API key.
pub fn looks_like_jwt(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    // A JSON object starts with `{` and a quote or white space, which base64 encodes as `ey` or `ew`.
    (text.starts_with("ey") || text.starts_with("ew"))
        && text.split('.').count() == 3
        && text.bytes().all(is_allowed)
}

/// Someone whose permissions can be checked. The grants of the principal and of all its groups apply.
pub trait AuthorizationSubject {
    fn principal(&self) -> &PrincipalName;

    fn groups(&self) -> &BTreeSet<PrincipalName> {
        &NO_GROUPS
    }
}

impl AuthorizationSubject for PrincipalName {
    fn principal(&self) -> &PrincipalName {
        self
    }
}

/// A principal with its groups. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    principal: PrincipalName,
    groups: Option<Arc<BTreeSet<PrincipalName>>>,
}

impl Identity {
    /// Creates an identity. Ignores the names in `groups` that are not those of groups.
    pub fn new(principal: PrincipalName, groups: impl IntoIterator<Item = PrincipalName>) -> Self {
        let groups: BTreeSet<_> =
            groups.into_iter().filter(|name| name.kind() == PrincipalKind::UserGroup).collect();
        Self { principal, groups: (!groups.is_empty()).then(|| Arc::new(groups)) }
    }
}

impl From<PrincipalName> for Identity {
    fn from(principal: PrincipalName) -> Self {
        Self { principal, groups: None }
    }
}

impl AuthorizationSubject for Identity {
    fn principal(&self) -> &PrincipalName {
        &self.principal
    }

    fn groups(&self) -> &BTreeSet<PrincipalName> {
        self.groups.as_deref().unwrap_or(&NO_GROUPS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Grant, Grants, HomeTenant, Permission};

    /// Returns the candidates for the default tenant of `user:ada`, who is in the group `team`.
    fn candidates(grant_texts: &[&str], home: Option<&HomeTenant>) -> Option<String> {
        let mut grants = Grants::default();
        for text in grant_texts {
            grants.insert(&text.parse().unwrap());
        }
        let member = Identity::new("user:ada".parse().unwrap(), ["group:team".parse().unwrap()]);
        let tenants = grants.default_tenant_candidates(&member, home)?;
        Some(tenants.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn new_grant_never_replaces_a_group_members_default_tenant() {
        for (old_grant, new_grant, before, after) in [
            ("user:ada viewer shop/*", "group:team viewer cluster", "shop", "default shop"),
            ("group:team viewer shop/*", "group:team viewer cluster", "shop", "default shop"),
            ("group:team viewer shop/*", "user:ada viewer cluster", "shop", "default shop"),
            ("group:team viewer shop/*", "user:ada viewer lab/*", "shop", "lab shop"),
            ("group:team viewer cluster", "user:ada viewer lab/*", "default", "default lab"),
            ("group:team viewer cluster", "user:ada viewer default/*", "default", "default"),
            ("user:ada viewer shop/*", "group:team viewer shop/*", "shop", "shop"),
            ("user:ada viewer shop/*", "group:other viewer cluster", "shop", "shop"),
        ] {
            assert_eq!(candidates(&[old_grant], None).unwrap(), before, "{old_grant}");
            assert_eq!(candidates(&[old_grant, new_grant], None).unwrap(), after, "{old_grant}, {new_grant}");
        }
        assert_eq!(candidates(&["user:ada viewer shop/*", "user:ada viewer cluster"], None), None);
    }

    #[test]
    fn only_an_explicit_home_tenant_overrules_groups() {
        let home = |is_automatic| HomeTenant { tenant: "lab".parse().unwrap(), is_automatic };
        let grants = ["user:ada viewer lab/*", "user:ada viewer bank/*", "group:team viewer shop/*"];
        assert_eq!(candidates(&grants[..2], Some(&home(true))).unwrap(), "lab");
        assert_eq!(candidates(&grants, Some(&home(true))).unwrap(), "lab shop");
        assert_eq!(candidates(&grants, Some(&home(false))).unwrap(), "lab");
    }

    #[test]
    fn grants_of_groups_apply_to_their_members() {
        let mut grants = Grants::default();
        let group_grant: Grant = "group:Domain Admins publisher shop/orders".parse().unwrap();
        grants.insert(&group_grant);
        grants.insert(&"user:ada consumer lab/*".parse().unwrap());
        grants.insert(&"user:owner owner cluster".parse().unwrap());
        let names = (0..500)
            .map(|number| format!("group:{number}"))
            .chain(["group:Domain Admins".into(), "user:owner".into()]);
        let ada: PrincipalName = "user:ada".parse().unwrap();
        let member = Identity::new(ada.clone(), names.map(|name| name.parse().unwrap()));
        assert_eq!(grants.authorize(&member, Permission::Publish, &group_grant.resource), Ok(()));
        assert!(grants.authorize(&ada, Permission::Publish, &group_grant.resource).is_err());
        assert_eq!(
            grants.authorize(&member, Permission::Consume, &group_grant.resource).unwrap_err().principal,
            ada
        );
        assert_eq!(
            grants.tenants_with_grants_for(&member),
            Some(vec!["lab".parse().unwrap(), "shop".parse().unwrap()])
        );
        assert_eq!(grants.iter_after(None).next().as_ref(), Some(&group_grant));
        let denial =
            grants.authorize(&group_grant.principal, Permission::Consume, &group_grant.resource).unwrap_err();
        assert!(denial.to_string().contains("grant create 'group:Domain Admins' consumer"), "{denial}");
        grants.remove(&group_grant);
        assert_eq!(grants.user_groups_with_grants_for(&member).count(), 0);
        assert!(!grants.has_role_in_tenant(&member, &"shop".parse().unwrap()));
    }
}
