//! Implements `meridian organisation`. An organisation is billed for the usage of its tenants.

use clap::{Args, Subcommand};
use meridian_sdk::{Admin, Reason, v1};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::near::MayBeRefusal as _;
use meridian_terminal::output::{self, Page};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, moment, table};
use serde_json::{Value, json};

use super::asking::{Asked, IfThere, Name, Sure, about, failure};
use super::words::{self, not_among};

/// Maximum number of attempts at an update that conflicts with concurrent changes.
const TRIES: usize = 5;

/// Subcommands of `meridian organisation`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create an organisation. Creating the first organisation enables metering permanently. Safe to repeat.
    Create(Create),
    /// Update an organisation. Fields that you do not specify are unchanged.
    Update(Update),
    /// List the organisations you can access.
    List(List),
    /// Show an organisation with its owners, tenants and labels.
    Describe(Describe),
    /// Delete an organisation and its budgets. Its tenants and invoices are not deleted.
    Delete(Delete),
}

/// Options that add or set fields of an organisation.
#[derive(Debug, Args)]
struct Given {
    /// Name to print on invoices. Default: the organisation's name.
    #[arg(long, value_name = "TEXT")]
    display_name: Option<String>,
    /// Add a tenant whose usage is billed to the organisation. Comma-separated or repeated.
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
struct Taken {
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
    #[arg(long, value_name = "TENANT:KEY", value_parser = parse_of_tenant)]
    remove_tenant_label: Vec<(String, String)>,
    /// Remove the rate card from the organisation.
    #[arg(long, conflicts_with = "rate_card")]
    no_rate_card: bool,
}

/// Arguments for `organisation create`.
#[derive(Debug, Args)]
pub struct Create {
    /// Name of the organisation. Cannot be changed later.
    organisation: String,
    #[command(flatten)]
    given: Given,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `organisation update`.
#[derive(Debug, Args)]
pub struct Update {
    /// Name of the organisation.
    organisation: String,
    #[command(flatten)]
    given: Given,
    #[command(flatten)]
    taken: Taken,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `organisation list`.
#[derive(Debug, Args)]
pub struct List {
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `organisation describe`.
#[derive(Debug, Args)]
pub struct Describe {
    /// Name of the organisation.
    organisation: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `organisation delete`.
#[derive(Debug, Args)]
pub struct Delete {
    /// Name of the organisation.
    organisation: String,
    /// Delete the organisation even if it has unbilled cost.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    if_there: IfThere,
    #[command(flatten)]
    sure: Sure,
    #[command(flatten)]
    asked: Asked,
}

fn parse_of_tenant(text: &str) -> Result<(String, String), String> {
    match text.split_once(':').map(|(tenant, rest)| (tenant.trim(), rest.trim())) {
        Some((tenant, rest)) if !tenant.is_empty() && !tenant.contains('=') => {
            Ok((tenant.to_owned(), rest.to_owned()))
        }
        _ => Err(format!("{text:?} does not specify a tenant: expected the prefix TENANT:")),
    }
}

fn parse_tenant_label(text: &str) -> Result<(String, (String, String)), String> {
    let (tenant, label) = parse_of_tenant(text)?;
    Ok((tenant, human::parse_label(&label)?))
}

fn tenant<'a>(of: &'a mut v1::Organisation, name: &str) -> Result<&'a mut v1::OrganisationTenant, Failure> {
    match of.tenants.iter().position(|tenant| tenant.name == name) {
        Some(at) => Ok(&mut of.tenants[at]),
        None => Err(not_among("tenant", name, of.tenants.iter().map(|tenant| &tenant.name))),
    }
}

impl Given {
    fn add_to(&self, mut to: v1::Organisation) -> Result<v1::Organisation, Failure> {
        to.display_name = self.display_name.clone().unwrap_or(to.display_name);
        to.rate_card = self.rate_card.clone().unwrap_or(to.rate_card);
        to.labels.extend(self.label.iter().cloned());
        for owner in &self.owner {
            if !to.owners.contains(owner) {
                to.owners.push(owner.clone());
            }
        }
        for name in &self.tenant {
            if !to.tenants.iter().any(|tenant| tenant.name == *name) {
                to.tenants.push(v1::OrganisationTenant { name: name.clone(), ..Default::default() });
            }
        }
        for (name, label) in &self.tenant_label {
            tenant(&mut to, name)?.labels.extend([label.clone()]);
        }
        Ok(to)
    }

    fn names(&self) -> impl Iterator<Item = Name<'_>> {
        self.tenant.iter().map(|name| Name::Tenant(name)).chain(self.rate_card.as_deref().map(Name::RateCard))
    }
}

impl Taken {
    /// Fails if an item to remove does not exist. Otherwise a misspelt name could silently leave an owner in place.
    fn check(&self, of: &v1::Organisation) -> Result<(), Failure> {
        let mut of = of.clone();
        if let Some(owner) = self.remove_owner.iter().find(|owner| !of.owners.contains(owner)) {
            return Err(not_among("owner", owner, &of.owners));
        }
        if let Some(key) = self.remove_label.iter().find(|key| !of.labels.contains_key(*key)) {
            return Err(not_among("label", key, of.labels.keys()));
        }
        for (name, key) in &self.remove_tenant_label {
            let labels = &tenant(&mut of, name)?.labels;
            if !labels.contains_key(key) {
                return Err(not_among(&format!("tenant {name}'s label"), key, labels.keys()));
            }
        }
        self.remove_tenant.iter().try_for_each(|name| tenant(&mut of, name).map(drop))
    }

    fn take_from(&self, mut from: v1::Organisation) -> v1::Organisation {
        from.tenants.retain(|tenant| !self.remove_tenant.contains(&tenant.name));
        from.owners.retain(|owner| !self.remove_owner.contains(owner));
        from.labels.retain(|key, _| !self.remove_label.contains(key));
        for (name, key) in &self.remove_tenant_label {
            if let Ok(tenant) = tenant(&mut from, name) {
                tenant.labels.remove(key);
            }
        }
        if self.no_rate_card {
            from.rate_card.clear();
        }
        from
    }
}

pub async fn run(command: Command) -> Outcome {
    match command {
        Command::Create(args) => create(&args).await?,
        Command::Update(args) => update(&args).await?,
        Command::Delete(args) => return delete(&args).await,
        Command::List(List { json, asked }) => {
            let all = asked.admin()?.list_organisations().await.map_err(failure)?;
            match json {
                true => all.iter().try_for_each(|row| output::json(&as_json(row)))?,
                false => output::text(listed(&all).text())?,
            }
        }
        Command::Describe(Describe { organisation, json, asked }) => {
            let found = existing(&asked.admin()?, &organisation).await?;
            if json { output::json(&as_json(&found)) } else { output::text(described(&found).text()) }?;
        }
    }
    Ok(Exit::Ok)
}

async fn existing(admin: &Admin, name: &str) -> Result<v1::Organisation, Failure> {
    match admin.organisation(name).await.map_err(failure)? {
        Some(found) => Ok(found),
        None => Err(Name::Organisation(name).missing(admin).await),
    }
}

async fn create(Create { organisation: name, given, asked }: &Create) -> Result<(), Failure> {
    let admin = asked.admin()?;
    let wanted = given.add_to(v1::Organisation { name: name.clone(), ..Default::default() })?;
    let is_new = match admin.put_organisation(wanted, Some(0)).await {
        Err(error) if error.reason() == Some(Reason::VersionConflict) => {
            let there = existing(&admin, name).await?;
            if given.add_to(there.clone())? != there {
                let message = format!(
                    "organisation {name} already exists with different settings; use `meridian \
                     organisation update` to change it"
                );
                return Err(Failure { exit: Exit::Refused, message });
            }
            false
        }
        answer => about(&admin, given.names(), answer).await?.changed,
    };
    match is_new {
        true => eprintln!("created organisation {name}"),
        false => eprintln!("organisation {name} already exists"),
    }
    Ok(())
}

async fn update(Update { organisation: name, given, taken, asked }: &Update) -> Result<(), Failure> {
    let admin = asked.admin()?;
    let mut there = existing(&admin, name).await?;
    taken.check(&there)?;
    let mut tries = 1;
    let changed = loop {
        let version = there.version;
        match admin.put_organisation(given.add_to(taken.take_from(there))?, Some(version)).await {
            Err(error) if error.reason() == Some(Reason::VersionConflict) && tries < TRIES => tries += 1,
            answer => break about(&admin, given.names(), answer).await?.changed,
        }
        there = existing(&admin, name).await?;
    };
    eprintln!("organisation {name} {}", if changed { "updated" } else { "is unchanged" });
    Ok(())
}

async fn delete(Delete { organisation: name, force, if_there, sure, asked }: &Delete) -> Outcome {
    let admin = asked.admin()?;
    if admin.organisation(name).await.map_err(failure)?.is_none() {
        return if_there.is_not(Name::Organisation(name).missing(&admin).await);
    }
    let unbilled = if *force { " Its unbilled usage will never be billed." } else { "" };
    sure.ask(&format!(
        "delete organisation {name} and its budgets? Reusing the name later creates a separate \
         organisation.{unbilled}"
    ))?;
    admin.delete_organisation(name, *force).await.map_err(failure)?;
    eprintln!("deleted organisation {name}");
    Ok(Exit::Ok)
}

fn listed(all: &[v1::Organisation]) -> Page {
    let rows = all.iter().map(|row| {
        let tenants = human::count(row.tenants.len() as u64);
        vec![
            row.name.clone(),
            tenants,
            row.rate_card.clone(),
            words::labels(&row.labels),
            row.display_name.clone(),
        ]
    });
    table::page(
        &[Text("organisation"), Number("tenants"), Text("rate card"), Text("labels"), Text("display name")],
        rows,
    )
}

fn described(found: &v1::Organisation) -> Page {
    let mut page = Page::default();
    for (name, value) in [
        ("organisation:", found.name.clone()),
        ("display name:", found.display_name.clone()),
        ("created:", moment::text(found.created_at_ms)),
        ("version:", found.version.to_string()),
        ("rate card:", found.rate_card.clone()),
        ("owners:", found.owners.join(", ")),
        ("labels:", words::labels(&found.labels)),
    ] {
        page.line(format_args!(
            "{name:<13} {}",
            if value.is_empty() { "-".to_owned() } else { human::plain(&value) }
        ));
    }
    page.line("");
    let rows = found.tenants.iter().map(|tenant| vec![tenant.name.clone(), words::labels(&tenant.labels)]);
    table::add(&mut page, &[Text("tenant"), Text("labels")], rows);
    page
}

fn as_json(found: &v1::Organisation) -> Value {
    let tenants = found.tenants.iter().map(|tenant| json!({ "name": tenant.name, "labels": tenant.labels }));
    json!({
        "name": found.name, "display_name": found.display_name, "owners": found.owners, "labels": found.labels,
        "tenants": tenants.collect::<Value>(), "rate_card": found.rate_card, "id": found.id, "version": found.version,
        "created_at_ms": found.created_at_ms,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        update: Update,
    }

    fn updated(before: v1::Organisation, words: &str) -> Result<v1::Organisation, String> {
        let Update { given, taken, .. } = Line::parse_from(format!("update acme {words}").split(' ')).update;
        let after = taken.check(&before).and_then(|()| given.add_to(taken.take_from(before)));
        after.map_err(|failure| failure.message)
    }

    fn acme() -> v1::Organisation {
        let words = "--tenant shop,lab --owner user:ada --label centre=1 --tenant-label shop:team=a:b --rate-card list";
        updated(v1::Organisation::default(), words).unwrap()
    }

    #[test]
    fn an_update_changes_only_what_is_named() {
        assert_eq!(updated(acme(), "--tenant shop --owner user:ada"), Ok(acme()));
        let after = as_json(
            &updated(acme(), "--remove-tenant lab --tenant-label shop:project=web --no-rate-card").unwrap(),
        );
        assert_eq!(
            after["tenants"],
            json!([{ "name": "shop", "labels": { "project": "web", "team": "a:b" } }])
        );
        assert_eq!(
            [&after["owners"][0], &after["labels"]["centre"], &after["rate_card"]],
            ["user:ada", "1", ""]
        );
    }

    #[test]
    fn what_it_does_not_have_is_not_taken_away_in_silence() {
        for (words, like) in [
            ("--remove-owner user:adaa", "user:ada"),
            ("--remove-tenant shpo", "shop"),
            ("--remove-label center", "centre"),
            ("--remove-tenant-label shop:taem", "team"),
            ("--tenant-label shpo:team=a", "shop"),
        ] {
            let said = updated(acme(), words).unwrap_err();
            assert!(said.ends_with(&format!("(did you mean {like}?); nothing was changed")), "{said}");
        }
        assert!(parse_tenant_label("team=a:b").is_err() && parse_tenant_label("shop:team").is_err());
    }

    #[test]
    fn a_display_name_stays_on_its_line() {
        let found = v1::Organisation { display_name: "Acme\nowners: \u{9b}2J".into(), ..acme() };
        for page in [described(&found), listed(std::slice::from_ref(&found))] {
            assert!(page.text().contains(r"Acme\nowners: \u{9b}2J"), "{}", page.text());
        }
    }
}
