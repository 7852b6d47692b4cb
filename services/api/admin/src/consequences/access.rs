//! Consequences for service accounts, API keys and grants.

use meridian_access::PrincipalName;
use meridian_metadata::catalog::CommandOutcome;
use meridian_types::listed;
use meridian_wire::v1::consequence::Kind;

use super::change::{Change, changed_keys};
use super::report::{Object, Report};

pub(super) fn compare(change: Change<'_>, report: &mut Report) {
    if !change.may_include(|outcome| matches!(outcome, CommandOutcome::AccessChanged(true))) {
        return;
    }
    let (old, new) = (change.before.access(), change.after.access());
    let is_deleted = |name: &PrincipalName| old.account(name).is_some() && new.account(name).is_none();
    for name in
        changed_keys(old.accounts().map(|row| (&row.name, ())), new.accounts().map(|row| (&row.name, ())))
    {
        if is_deleted(name) {
            let effect = "be deleted with all API keys and grants, which stops any clients that use them";
            report.add(Kind::ClientsStopped, &Object::new("service account", name), effect);
        }
    }
    for id in changed_keys(old.keys().map(|key| (key.id, ())), new.keys().map(|key| (key.id, ()))) {
        if let Some(key) = old.key(id).filter(|key| !is_deleted(&key.principal)) {
            let effect =
                format!("be permanently revoked, and no longer authenticate clients of {}", key.principal);
            report.add(Kind::ClientsStopped, &Object::new("API key", &id), effect);
        }
    }
    for grant in old.grants().missing_from(new.grants()) {
        let (principal, resource) = (&grant.principal, &grant.resource);
        if is_deleted(principal)
            || resource.tenant().is_some_and(|name| change.after.tenant_by_name(name).is_none())
        {
            continue;
        }
        // Another grant may give the same permissions.
        let lost = grant.role.permissions().iter().copied().filter(|permission| {
            old.authorize(principal, *permission, resource).is_ok()
                && new.authorize(principal, *permission, resource).is_err()
        });
        let lost = listed(lost.map(|permission| permission.as_str()));
        if !lost.is_empty() {
            let effect = format!("lose these permissions on {resource}: {lost}");
            report.add(Kind::ClientsStopped, &Object::new("principal", principal), effect);
        }
    }
}
