//! Implements `meridian organisation`. An organisation is billed for the usage of its tenants.

use clap::{Args, Subcommand};
use meridian_sdk::{Admin, Reason, v1};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::{self, TextPage};
use meridian_terminal::suggest::HasReason as _;
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{announce, human, table, timestamp};
use serde_json::{Value, json};

use super::common::{ConnectionArgs, IgnoreNotFoundArgs, ResourceName, add_name_suggestions, to_failure};
use super::text::{self, unknown_item_error};

/// Maximum number of attempts at an update that conflicts with concurrent changes.
const MAX_UPDATE_ATTEMPTS: usize = 5;

/// Subcommands of `meridian organisation`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create an organisation. Creating the first organisation enables metering permanently. Safe to repeat.
    Create(CreateOrganisationArgs),
    /// Update an organisation. Fields that you do not specify are unchanged.
    Update(UpdateOrganisationArgs),
    /// List the organisations you can access.
    List(ListOrganisationsArgs),
    /// Show an organisation with its owners, tenants and labels.
    #[command(aliases = ["get", "describe"])]
    Show(DescribeOrganisationArgs),
    /// Delete an organisation and its budgets. Its tenants and invoices are not deleted.
    Delete(DeleteOrganisationArgs),
}

/// Options that add or set fields of an organisation.
#[derive(Debug, Args)]
struct OrganisationFieldArgs {
    /// Name to print on invoices. Default: the organisation's name.
    #[arg(long, value_name = "TEXT")]
    display_name: Option<String>,
    /// Add a tenant to the organisation. The organisation pays for the tenant's usage. To add several tenants, separate
    /// them with commas or repeat the option.
    #[arg(long, value_name = "TENANT", value_delimiter = ',')]
    tenant: Vec<String>,
    /// Add an owner: user:NAME@example.com or service:NAME. Owners can see usage, costs and invoices, and set budgets.
    /// Can be repeated.
    #[arg(long, value_name = "PRINCIPAL")]
    owner: Vec<String>,
    /// Set a label that applies to all of the organisation's tenants, such as cost-centre=4711. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = human::parse_label)]
    label: Vec<(String, String)>,
    /// Set a label on one tenant, such as shop:team=web. Can be repeated.
    #[arg(long, value_name = "TENANT:KEY=VALUE", value_parser = parse_tenant_label)]
    tenant_label: Vec<(String, (String, String))>,
    /// Rate card that prices the organisation's usage. Without a rate card, usage is reported but not billed.
    #[arg(long, value_name = "CARD")]
    rate_card: Option<String>,
}

/// Options that remove items from an organisation.
#[derive(Debug, Args)]
struct OrganisationRemovalArgs {
    /// Remove a tenant. From today onwards, the tenant's usage is not billed to this organisation.
    #[arg(long, value_name = "TENANT", value_delimiter = ',')]
    remove_tenant: Vec<String>,
    /// Remove an owner.
    #[arg(long, value_name = "PRINCIPAL")]
    remove_owner: Vec<String>,
    /// Remove a label.
    #[arg(long, value_name = "KEY")]
    remove_label: Vec<String>,
    /// Remove a label from one tenant.
    #[arg(long, value_name = "TENANT:KEY", value_parser = parse_tenant_prefix)]
    remove_tenant_label: Vec<(String, String)>,
    /// Remove the rate card from the organisation.
    #[arg(long, conflicts_with = "rate_card")]
    no_rate_card: bool,
}

/// Arguments for `organisation create`.
#[derive(Debug, Args)]
pub struct CreateOrganisationArgs {
    /// Name of the organisation. Cannot be changed later.
    organisation: String,
    #[command(flatten)]
    updates: OrganisationFieldArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `organisation update`.
#[derive(Debug, Args)]
pub struct UpdateOrganisationArgs {
    /// Name of the organisation.
    organisation: String,
    #[command(flatten)]
    updates: OrganisationFieldArgs,
    #[command(flatten)]
    removals: OrganisationRemovalArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `organisation list`.
#[derive(Debug, Args)]
pub struct ListOrganisationsArgs {
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `organisation show`.
#[derive(Debug, Args)]
pub struct DescribeOrganisationArgs {
    /// Name of the organisation.
    organisation: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `organisation delete`.
#[derive(Debug, Args)]
pub struct DeleteOrganisationArgs {
    /// Name of the organisation.
    organisation: String,
    /// Delete the organisation even if some of its usage has not been invoiced yet.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    ignore_not_found: IgnoreNotFoundArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

fn parse_tenant_prefix(text: &str) -> Result<(String, String), String> {
    match text.split_once(':').map(|(tenant, rest)| (tenant.trim(), rest.trim())) {
        Some((tenant, rest)) if !tenant.is_empty() && !tenant.contains('=') => {
            Ok((tenant.to_owned(), rest.to_owned()))
        }
        _ => Err(format!(
            "missing tenant in {text:?}: start the value with the tenant's name and a colon (TENANT:)"
        )),
    }
}

fn parse_tenant_label(text: &str) -> Result<(String, (String, String)), String> {
    let (tenant, label) = parse_tenant_prefix(text)?;
    Ok((tenant, human::parse_label(&label)?))
}

fn tenant_mut<'a>(
    organisation: &'a mut v1::Organisation,
    name: &str,
) -> Result<&'a mut v1::OrganisationTenant, CommandFailure> {
    match organisation.tenants.iter().position(|tenant| tenant.name == name) {
        Some(index) => Ok(&mut organisation.tenants[index]),
        None => {
            Err(unknown_item_error("tenant", name, organisation.tenants.iter().map(|tenant| &tenant.name)))
        }
    }
}

impl OrganisationFieldArgs {
    fn apply_to(&self, mut organisation: v1::Organisation) -> Result<v1::Organisation, CommandFailure> {
        organisation.display_name = self.display_name.clone().unwrap_or(organisation.display_name);
        organisation.rate_card = self.rate_card.clone().unwrap_or(organisation.rate_card);
        organisation.labels.extend(self.label.iter().cloned());
        for owner in &self.owner {
            if !organisation.owners.contains(owner) {
                organisation.owners.push(owner.clone());
            }
        }
        for name in &self.tenant {
            if !organisation.tenants.iter().any(|tenant| tenant.name == *name) {
                organisation
                    .tenants
                    .push(v1::OrganisationTenant { name: name.clone(), ..Default::default() });
            }
        }
        for (name, label) in &self.tenant_label {
            tenant_mut(&mut organisation, name)?.labels.extend([label.clone()]);
        }
        Ok(organisation)
    }

    fn referenced_resources(&self) -> impl Iterator<Item = ResourceName<'_>> {
        self.tenant
            .iter()
            .map(|name| ResourceName::Tenant(name))
            .chain(self.rate_card.as_deref().map(ResourceName::RateCard))
    }
}

impl OrganisationRemovalArgs {
    /// Fails if an item to remove does not exist. Otherwise a misspelt name could silently leave an owner in place.
    fn check_removals_exist(&self, organisation: &v1::Organisation) -> Result<(), CommandFailure> {
        let mut organisation = organisation.clone();
        if let Some(owner) = self.remove_owner.iter().find(|owner| !organisation.owners.contains(owner)) {
            return Err(unknown_item_error("owner", owner, &organisation.owners));
        }
        if let Some(key) = self.remove_label.iter().find(|key| !organisation.labels.contains_key(*key)) {
            return Err(unknown_item_error("label", key, organisation.labels.keys()));
        }
        for (name, key) in &self.remove_tenant_label {
            let labels = &tenant_mut(&mut organisation, name)?.labels;
            if !labels.contains_key(key) {
                return Err(unknown_item_error(&format!("tenant {name}'s label"), key, labels.keys()));
            }
        }
        self.remove_tenant.iter().try_for_each(|name| tenant_mut(&mut organisation, name).map(drop))
    }

    fn remove_from(&self, mut organisation: v1::Organisation) -> v1::Organisation {
        organisation.tenants.retain(|tenant| !self.remove_tenant.contains(&tenant.name));
        organisation.owners.retain(|owner| !self.remove_owner.contains(owner));
        organisation.labels.retain(|key, _| !self.remove_label.contains(key));
        for (name, key) in &self.remove_tenant_label {
            if let Ok(tenant) = tenant_mut(&mut organisation, name) {
                tenant.labels.remove(key);
            }
        }
        if self.no_rate_card {
            organisation.rate_card.clear();
        }
        organisation
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(args) => {
            let admin = args.connection.admin()?;
            args.change
                .run(&admin, Confirm::IfHarmful, async |admin| create_organisation(admin, &args).await)
                .await?;
        }
        Command::Update(args) => {
            let admin = args.connection.admin()?;
            args.change
                .run(&admin, Confirm::IfHarmful, async |admin| update_organisation(admin, &args).await)
                .await?;
        }
        Command::Delete(args) => return delete_organisation(&args).await,
        Command::List(ListOrganisationsArgs { json, connection }) => {
            let organisations = connection.admin()?.list_organisations().await.map_err(to_failure)?;
            match json {
                true => {
                    organisations.iter().try_for_each(|row| output::print_json(&organisation_to_json(row)))?
                }
                false => output::print_text(render_organisation_list(&organisations).as_str())?,
            }
        }
        Command::Show(DescribeOrganisationArgs { organisation, json, connection }) => {
            let details = fetch_organisation(&connection.admin()?, &organisation).await?;
            if json {
                output::print_json(&organisation_to_json(&details))
            } else {
                output::print_text(render_organisation_details(&details).as_str())
            }?;
        }
    }
    Ok(CommandExitCode::Ok)
}

async fn fetch_organisation(admin: &Admin, name: &str) -> Result<v1::Organisation, CommandFailure> {
    match admin.organisation(name).await.map_err(to_failure)? {
        Some(organisation) => Ok(organisation),
        None => Err(ResourceName::Organisation(name).build_not_found_error(admin).await),
    }
}

async fn create_organisation(
    admin: &Admin,
    CreateOrganisationArgs { organisation: name, updates, .. }: &CreateOrganisationArgs,
) -> Result<(), CommandFailure> {
    let new_organisation = updates.apply_to(v1::Organisation { name: name.clone(), ..Default::default() })?;
    let is_new = match admin.put_organisation(new_organisation, Some(0)).await {
        Err(error) if error.reason() == Some(Reason::VersionConflict) => {
            let existing_organisation = fetch_organisation(admin, name).await?;
            if updates.apply_to(existing_organisation.clone())? != existing_organisation {
                let message = format!(
                    "organisation {name} already exists with different settings; use `meridian \
                     organisation update` to change it"
                );
                return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
            }
            false
        }
        result => add_name_suggestions(admin, updates.referenced_resources(), result).await?.changed,
    };
    match is_new {
        true => announce!("created organisation {name}"),
        false => announce!("organisation {name} already exists"),
    }
    Ok(())
}

async fn update_organisation(
    admin: &Admin,
    UpdateOrganisationArgs { organisation: name, updates, removals, .. }: &UpdateOrganisationArgs,
) -> Result<(), CommandFailure> {
    let mut existing_organisation = fetch_organisation(admin, name).await?;
    removals.check_removals_exist(&existing_organisation)?;
    let mut attempts = 1;
    let is_changed = loop {
        let version = existing_organisation.version;
        match admin
            .put_organisation(updates.apply_to(removals.remove_from(existing_organisation))?, Some(version))
            .await
        {
            Err(error)
                if error.reason() == Some(Reason::VersionConflict) && attempts < MAX_UPDATE_ATTEMPTS =>
            {
                attempts += 1
            }
            result => {
                break add_name_suggestions(admin, updates.referenced_resources(), result).await?.changed;
            }
        }
        existing_organisation = fetch_organisation(admin, name).await?;
    };
    announce!("organisation {name} {}", if is_changed { "updated" } else { "is unchanged" });
    Ok(())
}

async fn delete_organisation(
    DeleteOrganisationArgs { organisation: name, force, ignore_not_found, change, connection }: &DeleteOrganisationArgs,
) -> CommandOutcome {
    let admin = connection.admin()?;
    if admin.organisation(name).await.map_err(to_failure)?.is_none() {
        return ignore_not_found
            .handle_missing(ResourceName::Organisation(name).build_not_found_error(&admin).await);
    }
    let confirm =
        Confirm::Always(format!("delete organisation {name} and its budgets, without any further invoice?"));
    change
        .run(&admin, confirm, async |admin| admin.delete_organisation(name, *force).await.map_err(to_failure))
        .await?;
    eprintln!("deleted organisation {name}");
    Ok(CommandExitCode::Ok)
}

fn render_organisation_list(organisations: &[v1::Organisation]) -> TextPage {
    let rows = organisations.iter().map(|row| {
        let tenant_count_text = human::format_count(row.tenants.len() as u64);
        vec![
            row.name.clone(),
            tenant_count_text,
            row.rate_card.clone(),
            text::format_labels(&row.labels),
            row.display_name.clone(),
        ]
    });
    table::table_page(
        &[Text("organisation"), Number("tenants"), Text("rate card"), Text("labels"), Text("display name")],
        rows,
    )
}

fn render_organisation_details(organisation: &v1::Organisation) -> TextPage {
    let mut page = TextPage::default();
    for (name, value) in [
        ("organisation:", organisation.name.clone()),
        ("display name:", organisation.display_name.clone()),
        ("created:", timestamp::format_utc(organisation.created_at_ms)),
        ("version:", organisation.version.to_string()),
        ("rate card:", organisation.rate_card.clone()),
        ("owners:", organisation.owners.join(", ")),
        ("labels:", text::format_labels(&organisation.labels)),
    ] {
        page.append_line(format_args!(
            "{name:<13} {}",
            if value.is_empty() { "-".to_owned() } else { human::escape_control_chars(&value) }
        ));
    }
    page.append_line("");
    let rows = organisation
        .tenants
        .iter()
        .map(|tenant| vec![tenant.name.clone(), text::format_labels(&tenant.labels)]);
    table::append_table(&mut page, &[Text("tenant"), Text("labels")], rows);
    page
}

fn organisation_to_json(organisation: &v1::Organisation) -> Value {
    let tenants =
        organisation.tenants.iter().map(|tenant| json!({ "name": tenant.name, "labels": tenant.labels }));
    json!({
        "name": organisation.name, "display_name": organisation.display_name, "owners": organisation.owners, "labels": organisation.labels,
        "tenants": tenants.collect::<Value>(), "rate_card": organisation.rate_card, "id": organisation.id, "version": organisation.version,
        "created_at_ms": organisation.created_at_ms,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        update: UpdateOrganisationArgs,
    }

    fn apply_update(original: v1::Organisation, args: &str) -> Result<v1::Organisation, String> {
        let UpdateOrganisationArgs { updates, removals, .. } =
            TestCli::parse_from(format!("update acme {args}").split(' ')).update;
        let updated_organisation = removals
            .check_removals_exist(&original)
            .and_then(|()| updates.apply_to(removals.remove_from(original)));
        updated_organisation.map_err(|failure| failure.message)
    }

    fn sample_organisation() -> v1::Organisation {
        let args = "--tenant shop,lab --owner user:ada --label centre=1 --tenant-label shop:team=a:b --rate-card list";
        apply_update(v1::Organisation::default(), args).unwrap()
    }

    #[test]
    fn update_changes_only_given_fields() {
        assert_eq!(
            apply_update(sample_organisation(), "--tenant shop --owner user:ada"),
            Ok(sample_organisation())
        );
        let updated_organisation = organisation_to_json(
            &apply_update(
                sample_organisation(),
                "--remove-tenant lab --tenant-label shop:project=web --no-rate-card",
            )
            .unwrap(),
        );
        assert_eq!(
            updated_organisation["tenants"],
            json!([{ "name": "shop", "labels": { "project": "web", "team": "a:b" } }])
        );
        assert_eq!(
            [
                &updated_organisation["owners"][0],
                &updated_organisation["labels"]["centre"],
                &updated_organisation["rate_card"]
            ],
            ["user:ada", "1", ""]
        );
    }

    #[test]
    fn rejects_removal_of_unknown_items() {
        for (args, suggestion) in [
            ("--remove-owner user:adaa", "user:ada"),
            ("--remove-tenant shpo", "shop"),
            ("--remove-label center", "centre"),
            ("--remove-tenant-label shop:taem", "team"),
            ("--tenant-label shpo:team=a", "shop"),
        ] {
            let message = apply_update(sample_organisation(), args).unwrap_err();
            assert!(
                message.ends_with(&format!("(did you mean {suggestion}?); nothing was changed")),
                "{message}"
            );
        }
        assert!(parse_tenant_label("team=a:b").is_err() && parse_tenant_label("shop:team").is_err());
    }

    #[test]
    fn escapes_control_characters_in_display_name() {
        let organisation =
            v1::Organisation { display_name: "Acme\nowners: \u{9b}2J".into(), ..sample_organisation() };
        for page in [
            render_organisation_details(&organisation),
            render_organisation_list(std::slice::from_ref(&organisation)),
        ] {
            assert!(page.as_str().contains(r"Acme\nowners: \u{9b}2J"), "{}", page.as_str());
        }
    }
}
