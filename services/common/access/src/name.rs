//! Names of principals: users, service accounts, groups and nodes.

use std::fmt;
use std::str::FromStr;

/// Maximum length of a name, including its kind prefix.
const MAX_PRINCIPAL_NAME_BYTES: usize = 255;

/// Error for an invalid principal name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid principal {0:?}: expected user:NAME@example.com, service:NAME or node:ID, with at most \
     {MAX_PRINCIPAL_NAME_BYTES} characters from a-z A-Z 0-9 . _ - @ +, or group:NAME"
)]
pub struct PrincipalNameError(String);

/// The kind of a principal, given by the prefix of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrincipalKind {
    /// A person.
    User,
    /// An application with a service account in the catalog.
    Service,
    /// A group that access tokens name. It cannot authenticate.
    UserGroup,
    /// A node of the cluster.
    Node,
}

const PRINCIPAL_KIND_PREFIXES: [(&str, PrincipalKind); 4] = [
    ("user:", PrincipalKind::User),
    ("service:", PrincipalKind::Service),
    ("node:", PrincipalKind::Node),
    ("group:", PrincipalKind::UserGroup),
];

/// A validated principal name, such as `user:ada@example.com`, `service:billing` or `node:3`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PrincipalName(String);

impl PrincipalName {
    /// Validates a name.
    ///
    /// # Errors
    /// [`PrincipalNameError`], whose message describes the valid forms.
    pub fn new(name: impl Into<String>) -> Result<Self, PrincipalNameError> {
        let name = name.into();
        let kind_and_name = PRINCIPAL_KIND_PREFIXES
            .iter()
            .find_map(|(prefix, kind)| Some((*kind, name.strip_prefix(prefix)?)));
        let is_valid = kind_and_name.is_some_and(|(kind, bare_name)| match kind {
            PrincipalKind::Node => {
                bare_name.parse().is_ok_and(|id: u32| id > 0 && id.to_string() == bare_name)
            }
            PrincipalKind::User => has_valid_name_chars(bare_name, "@+"),
            PrincipalKind::Service => has_valid_name_chars(bare_name, ""),
            // The identity provider chooses group names, such as `/payments` or `Domain Admins`, so allow almost any
            // text.
            PrincipalKind::UserGroup => {
                !bare_name.is_empty()
                    && bare_name.trim() == bare_name
                    && !bare_name.contains(char::is_control)
            }
        });
        if is_valid && name.len() <= MAX_PRINCIPAL_NAME_BYTES {
            Ok(Self(name))
        } else {
            Err(PrincipalNameError(name))
        }
    }

    /// Returns the name, including its kind prefix.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn kind(&self) -> PrincipalKind {
        let prefix_entry = PRINCIPAL_KIND_PREFIXES.iter().find(|(prefix, _)| self.0.starts_with(prefix));
        prefix_entry.map_or(PrincipalKind::User, |(_, kind)| *kind)
    }
}

fn has_valid_name_chars(name: &str, extra_chars: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c) || extra_chars.contains(c);
    name.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_') && name.chars().all(is_allowed)
}

impl fmt::Display for PrincipalName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for PrincipalName {
    type Err = PrincipalNameError;

    fn from_str(name: &str) -> Result<Self, PrincipalNameError> {
        Self::new(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kind_and_rejects_invalid_names() {
        for (name, kind) in [
            ("user:ada@example.com", PrincipalKind::User),
            ("user:ada+ops", PrincipalKind::User),
            ("service:billing.eu-1", PrincipalKind::Service),
            ("node:3", PrincipalKind::Node),
            ("group:/Ventes à distance", PrincipalKind::UserGroup),
        ] {
            assert_eq!(PrincipalName::new(name).map(|name| name.kind()), Ok(kind), "{name}");
        }
        let too_long_name = format!("service:{}", "x".repeat(MAX_PRINCIPAL_NAME_BYTES));
        for invalid_name in [
            "",
            "ada",
            "user:",
            "service:a b",
            "service:a@b",
            "service:-x",
            "group:",
            "group:a ",
            "group:a\tb",
            "node:0",
            "node:03",
            "node:x",
            &too_long_name,
        ] {
            assert!(PrincipalName::new(invalid_name).is_err(), "{invalid_name:?}");
        }
    }
}
