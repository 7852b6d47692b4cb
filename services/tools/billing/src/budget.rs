//! Implements `meridian budget`, which manages the monthly spending targets of organisations.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use meridian_sdk::{Admin, v1};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output::{self, Page};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, table};
use serde_json::{Value, json};

use super::asking::{Asked, IfThere, Name, about, check_listed, failure, missing};
use super::words::{self, not_among};

/// Subcommands of `meridian budget`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create or update a budget. Fields that you omit are unchanged. A budget only warns; it does not limit usage.
    Set(Set),
    /// List the budgets you can access, with this month's spend.
    List(List),
    /// Delete a budget.
    Delete(Delete),
}

/// Arguments that identify a budget.
#[derive(Debug, Args)]
struct Which {
    /// Organisation that owns the budget.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    organisation: String,
    /// Name of the budget.
    budget: String,
}

/// Arguments for `budget set`.
#[derive(Debug, Args)]
pub struct Set {
    #[command(flatten)]
    which: Which,
    /// Monthly amount in the currency of the organisation's rate card, such as 2500 or 99.50. Required for a new
    /// budget.
    #[arg(long, value_name = "AMOUNT")]
    amount: Option<String>,
    /// Count only the cost of tenants that have this label. Repeat to require several labels.
    #[arg(long, value_name = "KEY=VALUE", value_parser = human::parse_label)]
    label: Vec<(String, String)>,
    /// Remove a label from the budget's filter.
    #[arg(long, value_name = "KEY")]
    remove_label: Vec<String>,
    /// Comma-separated percentages of the amount at which to warn. Default for a new budget: 80,100.
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', value_parser = parse_percent)]
    thresholds: Vec<u32>,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `budget list`.
#[derive(Debug, Args)]
pub struct List {
    /// List only the budgets of this organisation.
    organisation: Option<String>,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `budget delete`.
#[derive(Debug, Args)]
pub struct Delete {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    if_there: IfThere,
    #[command(flatten)]
    asked: Asked,
}

fn parse_percent(text: &str) -> Result<u32, String> {
    text.trim()
        .trim_end_matches('%')
        .parse()
        .map_err(|_| format!("invalid percentage {text:?}: expected whole numbers, such as 50,80,100"))
}

impl Which {
    /// Lists all budgets of this budget's organisation.
    async fn siblings(&self, admin: &Admin) -> Result<Vec<v1::Budget>, Failure> {
        let all = of(admin, &self.organisation, true).await?;
        Ok(all.into_iter().filter_map(|row| row.budget).collect())
    }

    fn title(&self) -> String {
        format!("budget {} of {}", self.budget, self.organisation)
    }
}

impl Set {
    fn among(&self, siblings: Vec<v1::Budget>) -> Result<v1::Budget, Failure> {
        let Which { organisation, budget: name } = &self.which;
        let mut budget = match siblings.iter().find(|budget| budget.name == *name) {
            Some(there) => there.clone(),
            None if self.amount.is_some() => {
                v1::Budget { organisation: organisation.clone(), name: name.clone(), ..Default::default() }
            }
            None => {
                let like =
                    meridian_terminal::near::among(name, siblings.iter().map(|budget| budget.name.as_str()));
                return Err(Failure::input(format!(
                    "{} does not exist{like}; add --amount to create it",
                    self.which.title()
                )));
            }
        };
        for key in &self.remove_label {
            budget.labels.remove(key).ok_or_else(|| not_among("label", key, budget.labels.keys()))?;
        }
        budget.labels.extend(self.label.iter().cloned());
        budget.amount = self.amount.clone().unwrap_or(budget.amount);
        if !self.thresholds.is_empty() {
            budget.thresholds.clone_from(&self.thresholds);
            budget.thresholds.sort_unstable();
            budget.thresholds.dedup();
        }
        Ok(budget)
    }
}

async fn of(
    admin: &Admin,
    organisation: &str,
    without_spend: bool,
) -> Result<Vec<v1::BudgetStanding>, Failure> {
    let request =
        v1::ListBudgetsRequest { organisation: organisation.to_owned(), without_spend, ..Default::default() };
    let all = admin.list_budgets(request).await.map_err(failure)?;
    check_listed(admin, organisation, &all).await?;
    Ok(all)
}

pub async fn run(command: Command) -> Outcome {
    match command {
        Command::Set(args) => {
            let admin = args.asked.admin()?;
            let budget = args.among(args.which.siblings(&admin).await?)?;
            let put = admin.put_budget(budget.clone()).await;
            let put = about(&admin, [Name::Organisation(&args.which.organisation)], put).await?;
            eprintln!("{} {}", args.which.title(), if put.changed { "was saved" } else { "is unchanged" });
            if let Ok(Some(organisation)) = admin.organisation(&budget.organisation).await
                && fits_nobody(&budget.labels, &organisation)
            {
                let warning = format!(
                    "the budget tracks no cost, because no tenant of {} has the labels {}; run `meridian \
                     organisation describe` to see the existing labels",
                    organisation.name,
                    words::labels(&budget.labels)
                );
                eprintln!("meridian: {}", human::plain(&warning));
            }
        }
        Command::List(List { organisation, json, asked }) => {
            let all = of(&asked.admin()?, &organisation.unwrap_or_default(), false).await?;
            match json {
                true => all.iter().try_for_each(|row| output::json(&as_json(row)))?,
                false => output::text(listed(&all).text())?,
            }
            if !json && all.iter().any(|row| !row.spent.is_empty() && row.forecast.is_empty()) {
                eprintln!("a forecast is available once a full day of the month has been metered");
            }
        }
        Command::Delete(Delete { which, if_there, asked }) => {
            let admin = asked.admin()?;
            if !admin.delete_budget(&which.organisation, &which.budget).await.map_err(failure)? {
                let siblings = which.siblings(&admin).await.unwrap_or_default();
                let others: Vec<String> = siblings.into_iter().map(|budget| budget.name).collect();
                return if_there.is_not(missing(&which.title(), &which.budget, &others, "budget"));
            }
            eprintln!("deleted {}", which.title());
        }
    }
    Ok(Exit::Ok)
}

/// Returns whether `labels` is non-empty and no tenant has all of them.
fn fits_nobody(labels: &words::Labels, organisation: &v1::Organisation) -> bool {
    let has_all = |tenant: &v1::OrganisationTenant| {
        labels.iter().all(|(key, value)| {
            let its = tenant.labels.get(key).or_else(|| organisation.labels.get(key));
            its.or_else(|| (key == "project").then_some(&tenant.name)) == Some(value)
        })
    };
    !labels.is_empty() && !organisation.tenants.iter().any(has_all)
}

fn listed(all: &[v1::BudgetStanding]) -> Page {
    let rows = all.iter().cloned().map(|row| {
        let budget = row.budget.unwrap_or_default();
        let reached = if row.reached == 0 { String::new() } else { format!("{}%", row.reached) };
        let labels = words::labels(&budget.labels);
        vec![
            budget.organisation,
            budget.name,
            budget.amount,
            row.spent,
            row.forecast,
            row.currency,
            reached,
            labels,
        ]
    });
    let amounts =
        [Number("amount"), Number("spent"), Number("forecast"), Text("currency"), Number("reached")];
    table::page(&[&[Text("organisation"), Text("budget")], &amounts[..], &[Text("labels")]].concat(), rows)
}

fn as_json(row: &v1::BudgetStanding) -> Value {
    let v1::Budget { organisation, name, amount, labels, thresholds } =
        row.budget.clone().unwrap_or_default();
    json!({
        "organisation": organisation, "name": name, "amount": amount, "labels": labels, "thresholds": thresholds, "month": row.month,
        "currency": row.currency, "spent": row.spent, "forecast": row.forecast, "reached": row.reached,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        set: Set,
    }

    fn set(words: &str, there: &[v1::Budget]) -> Result<v1::Budget, String> {
        let line = Line::parse_from(format!("set acme {words}").split(' '));
        line.set.among(there.to_vec()).map_err(|failure| failure.message)
    }

    #[test]
    fn a_budget_keeps_what_is_not_named() {
        let there = [set("monthly --amount 100 --label team=web --thresholds 100%,50", &[]).unwrap()];
        assert_eq!(there[0].thresholds, [50, 100]);
        assert_eq!(
            set("monthly --amount 200", &there),
            Ok(v1::Budget { amount: "200".into(), ..there[0].clone() })
        );
        assert!(set("monthly --remove-label team", &there).unwrap().labels.is_empty());
        let said = set("montly --thresholds 90", &there).unwrap_err();
        assert!(said.contains("did you mean monthly?") && said.contains("--amount"), "{said}");
    }

    #[test]
    fn labels_that_no_tenant_has_are_noticed() {
        let labels = |key: &str, value: &str| words::Labels::from([(key.to_owned(), value.to_owned())]);
        let shop = v1::OrganisationTenant {
            name: "shop".into(),
            labels: labels("team", "web"),
            ..Default::default()
        };
        let acme =
            v1::Organisation { tenants: vec![shop], labels: labels("team", "all"), ..Default::default() };
        let asked =
            [labels("team", "web"), labels("project", "shop"), words::Labels::new(), labels("team", "all")];
        assert_eq!(asked.map(|asked| fits_nobody(&asked, &acme)), [false, false, false, true]);
    }

    #[test]
    fn one_without_prices_has_spent_nothing_that_can_be_said() {
        let budget = set("monthly --amount 100", &[]).ok();
        let page = listed(&[v1::BudgetStanding { budget, ..Default::default() }]);
        let row: Vec<&str> = page.text().lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["acme", "monthly", "100", "-", "-", "-", "-", "-"]);
    }
}
