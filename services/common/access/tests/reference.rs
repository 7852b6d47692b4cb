//! Generates and checks docs/reference/permissions.md. Regenerate it with `MERIDIAN_BLESS=1 cargo test -p
//! meridian-access --test reference`.

use meridian_access::{AccessRequirement, CALLS, Permission, PermissionScope, Role};

const PAGE_PREAMBLE: &str = "\
# Permissions

<!-- Generated from services/common/access/src by `MERIDIAN_BLESS=1 cargo test -p meridian-access --test reference`. Do not edit. -->

This page lists the permissions of each role, and the permission that each API call requires. To grant roles, see the role-based access
control (RBAC) guide in [Security](../operate/security.md).

- Reading a stream of the `system` tenant requires `audit` instead of `consume`. `manage-billing` also allows reading `system/usage`.
- No principal can publish to or change a system stream.
- Calls marked as *audited* are recorded in the [audit stream](../operate/audit.md). Denied requests are always recorded.

";

fn markdown_row(permission_cells: impl IntoIterator<Item = String>) -> String {
    format!("| {} |\n", permission_cells.into_iter().collect::<Vec<_>>().join(" | "))
}

fn roles_table() -> String {
    let permission_columns = Permission::ALL.iter().map(|permission| format!("`{permission}`"));
    let mut table_markdown = markdown_row(["role".to_owned()].into_iter().chain(permission_columns));
    table_markdown += &markdown_row(vec!["---".to_owned(); Permission::ALL.len() + 1]);
    for role in Role::ALL {
        let permission_cells = Permission::ALL
            .iter()
            .map(|permission| if role.allows(*permission) { "yes" } else { "" }.to_owned());
        table_markdown += &markdown_row([format!("`{role}`")].into_iter().chain(permission_cells));
    }
    table_markdown
}

fn render_calls_table() -> String {
    let mut text = markdown_row(["call", "permission", "resource", "audited"].map(str::to_owned));
    text += &markdown_row(["---"; 4].map(str::to_owned));
    for call in CALLS {
        let (permission, resource) = match call.requirement {
            AccessRequirement::Authenticated => ("any authenticated principal".to_owned(), ""),
            AccessRequirement::Permission(permission, scope) => (
                format!("`{permission}`"),
                match scope {
                    PermissionScope::Cluster => "the cluster",
                    PermissionScope::Tenant => "the tenant",
                    PermissionScope::Stream => "the stream",
                    PermissionScope::Group => "the group",
                    PermissionScope::Subject => {
                        "the stream that the subject is named after, or else the tenant"
                    }
                    PermissionScope::Grant => "the grant's resource",
                    PermissionScope::Rows => "each listed item; items without the permission are omitted",
                    PermissionScope::Owned => {
                        "the cluster; not required for owners accessing their own organisation"
                    }
                    PermissionScope::Used => {
                        "the cluster; not required for an organisation's owners or a tenant's viewers accessing its data"
                    }
                },
            ),
        };
        let audited_cell = if call.is_audited_change { "yes" } else { "" };
        text += &markdown_row([
            format!("`{}`", call.display_name()),
            permission,
            resource.to_owned(),
            audited_cell.to_owned(),
        ]);
    }
    text
}

#[test]
fn permissions_page_is_up_to_date() {
    // Use a relative path: Cargo runs tests in the crate's directory, but they may have been compiled in another
    // checkout.
    let page_path = "../../../docs/reference/permissions.md";
    let generated_page =
        format!("{PAGE_PREAMBLE}## Roles\n\n{}\n## Calls\n\n{}", roles_table(), render_calls_table());
    if std::env::var("MERIDIAN_BLESS").is_ok_and(|bless| bless == "1") {
        std::fs::write(page_path, &generated_page).expect("the page can be written");
    }
    let page_on_disk = std::fs::read_to_string(page_path).unwrap_or_default();
    assert!(
        page_on_disk == generated_page,
        "docs/reference/permissions.md is out of date; regenerate it with the command at its top"
    );
}
