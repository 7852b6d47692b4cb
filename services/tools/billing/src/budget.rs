//! Implements `meridian budget`, which manages the monthly spending targets of organisations.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use meridian_sdk::{Admin, v1};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::{self, TextPage};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{announce, human, table};
use serde_json::{Value, json};

use super::common::{
    ConnectionArgs, IgnoreNotFoundArgs, ResourceName, add_name_suggestions,
    check_organisation_exists_if_list_empty, not_found_error, to_failure,
};
use super::text::{self, unknown_item_error};

/// Subcommands of `meridian budget`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create or update a budget. Fields that you omit are unchanged. A budget only warns; it does not limit usage.
    Set(SetBudgetArgs),
    /// List the budgets you can access, with this month's spend.
    List(ListBudgetsArgs),
    /// Delete a budget.
    Delete(DeleteBudgetArgs),
}

/// Arguments that identify a budget.
#[derive(Debug, Args)]
struct BudgetRef {
    /// Organisation that owns the budget.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    organisation: String,
    /// Name of the budget.
    budget: String,
}

/// Arguments for `budget set`.
#[derive(Debug, Args)]
pub struct SetBudgetArgs {
    #[command(flatten)]
    budget_ref: BudgetRef,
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
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `budget list`.
#[derive(Debug, Args)]
pub struct ListBudgetsArgs {
    /// List only the budgets of this organisation.
    organisation: Option<String>,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `budget delete`.
#[derive(Debug, Args)]
pub struct DeleteBudgetArgs {
    #[command(flatten)]
    budget_ref: BudgetRef,
    #[command(flatten)]
    ignore_not_found: IgnoreNotFoundArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

fn parse_percent(argument: &str) -> Result<u32, String> {
    argument
        .trim()
        .trim_end_matches('%')
        .parse()
        .map_err(|_| format!("invalid percentage {argument:?}: expected whole numbers, such as 50,80,100"))
}

impl BudgetRef {
    /// Lists all budgets of this budget's organisation.
    async fn list_organisation_budgets(&self, admin: &Admin) -> Result<Vec<v1::Budget>, CommandFailure> {
        let budgets = fetch_budgets(admin, &self.organisation, true).await?;
        Ok(budgets.into_iter().filter_map(|row| row.budget).collect())
    }

    fn display_name(&self) -> String {
        format!("budget {} of {}", self.budget, self.organisation)
    }
}

impl SetBudgetArgs {
    fn build_budget(&self, organisation_budgets: Vec<v1::Budget>) -> Result<v1::Budget, CommandFailure> {
        let BudgetRef { organisation, budget: name } = &self.budget_ref;
        let mut budget = match organisation_budgets.iter().find(|budget| budget.name == *name) {
            Some(existing) => existing.clone(),
            None if self.amount.is_some() => {
                v1::Budget { organisation: organisation.clone(), name: name.clone(), ..Default::default() }
            }
            None => {
                let suggestion = meridian_terminal::suggest::did_you_mean(
                    name,
                    organisation_budgets.iter().map(|budget| budget.name.as_str()),
                );
                return Err(CommandFailure::bad_input(format!(
                    "{} does not exist{suggestion}; add --amount to create it",
                    self.budget_ref.display_name()
                )));
            }
        };
        for key in &self.remove_label {
            budget
                .labels
                .remove(key)
                .ok_or_else(|| unknown_item_error("label", key, budget.labels.keys()))?;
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

async fn fetch_budgets(
    admin: &Admin,
    organisation: &str,
    without_spend: bool,
) -> Result<Vec<v1::BudgetStanding>, CommandFailure> {
    let request =
        v1::ListBudgetsRequest { organisation: organisation.to_owned(), without_spend, ..Default::default() };
    let budgets = admin.list_budgets(request).await.map_err(to_failure)?;
    check_organisation_exists_if_list_empty(admin, organisation, &budgets).await?;
    Ok(budgets)
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Set(args) => {
            let admin = args.connection.admin()?;
            let budget = args.build_budget(args.budget_ref.list_organisation_budgets(&admin).await?)?;
            let update = args.change.run(&admin, Confirm::IfHarmful, async |admin| {
                let names = [ResourceName::Organisation(&budget.organisation)];
                add_name_suggestions(admin, names, admin.put_budget(budget.clone()).await).await
            });
            let response = update.await?;
            eprintln!(
                "{} {}",
                args.budget_ref.display_name(),
                if response.changed { "was saved" } else { "is unchanged" }
            );
            if let Ok(Some(organisation)) = admin.organisation(&budget.organisation).await
                && labels_match_no_tenant(&budget.labels, &organisation)
            {
                let warning = format!(
                    "this budget matches no tenant, so it tracks no cost: no tenant of organisation {} \
                     has the labels {}. Run `meridian organisation show` to see the existing labels",
                    organisation.name,
                    text::format_labels(&budget.labels)
                );
                eprintln!("meridian: {}", human::escape_control_chars(&warning));
            }
        }
        Command::List(ListBudgetsArgs { organisation, json, connection }) => {
            let budgets =
                fetch_budgets(&connection.admin()?, &organisation.unwrap_or_default(), false).await?;
            match json {
                true => budgets.iter().try_for_each(|row| output::print_json(&budget_to_json(row)))?,
                false => output::print_text(render_budget_list(&budgets).as_str())?,
            }
            if !json && budgets.iter().any(|row| !row.spent.is_empty() && row.forecast.is_empty()) {
                eprintln!("a forecast is available once a full day of the month has been metered");
            }
        }
        Command::Delete(DeleteBudgetArgs { budget_ref, ignore_not_found, connection, change }) => {
            let admin = connection.admin()?;
            let deletion = change.run(&admin, Confirm::IfHarmful, async |admin| {
                if !admin
                    .delete_budget(&budget_ref.organisation, &budget_ref.budget)
                    .await
                    .map_err(to_failure)?
                {
                    let organisation_budgets =
                        budget_ref.list_organisation_budgets(admin).await.unwrap_or_default();
                    let budget_names: Vec<String> =
                        organisation_budgets.into_iter().map(|budget| budget.name).collect();
                    return ignore_not_found.handle_missing(not_found_error(
                        &budget_ref.display_name(),
                        &budget_ref.budget,
                        &budget_names,
                        "budget",
                    ));
                }
                announce!("deleted {}", budget_ref.display_name());
                Ok(CommandExitCode::Ok)
            });
            return deletion.await;
        }
    }
    Ok(CommandExitCode::Ok)
}

/// Returns whether `labels` is non-empty and no tenant of `organisation` has all of the labels. A tenant inherits the
/// organisation's labels, and its `project` label defaults to its name.
fn labels_match_no_tenant(labels: &text::Labels, organisation: &v1::Organisation) -> bool {
    let has_all_labels = |tenant: &v1::OrganisationTenant| {
        labels.iter().all(|(key, value)| {
            let label = tenant.labels.get(key).or_else(|| organisation.labels.get(key));
            label.or_else(|| (key == "project").then_some(&tenant.name)) == Some(value)
        })
    };
    !labels.is_empty() && !organisation.tenants.iter().any(has_all_labels)
}

fn render_budget_list(budgets: &[v1::BudgetStanding]) -> TextPage {
    let rows = budgets.iter().cloned().map(|row| {
        let budget = row.budget.unwrap_or_default();
        let reached_threshold = if row.reached == 0 { String::new() } else { format!("{}%", row.reached) };
        let labels = text::format_labels(&budget.labels);
        vec![
            budget.organisation,
            budget.name,
            budget.amount,
            row.spent,
            row.forecast,
            row.currency,
            reached_threshold,
            labels,
        ]
    });
    let amount_columns =
        [Number("amount"), Number("spent"), Number("forecast"), Text("currency"), Number("reached")];
    table::table_page(
        &[&[Text("organisation"), Text("budget")], &amount_columns[..], &[Text("labels")]].concat(),
        rows,
    )
}

fn budget_to_json(row: &v1::BudgetStanding) -> Value {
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
    struct TestCli {
        #[command(flatten)]
        set: SetBudgetArgs,
    }

    fn build_from_args(args: &str, existing: &[v1::Budget]) -> Result<v1::Budget, String> {
        let cli = TestCli::parse_from(format!("set acme {args}").split(' '));
        cli.set.build_budget(existing.to_vec()).map_err(|failure| failure.message)
    }

    #[test]
    fn set_preserves_omitted_fields() {
        let existing_budgets =
            [build_from_args("monthly --amount 100 --label team=web --thresholds 100%,50", &[]).unwrap()];
        assert_eq!(existing_budgets[0].thresholds, [50, 100]);
        assert_eq!(
            build_from_args("monthly --amount 200", &existing_budgets),
            Ok(v1::Budget { amount: "200".into(), ..existing_budgets[0].clone() })
        );
        assert!(build_from_args("monthly --remove-label team", &existing_budgets).unwrap().labels.is_empty());
        let message = build_from_args("montly --thresholds 90", &existing_budgets).unwrap_err();
        assert!(message.contains("did you mean monthly?") && message.contains("--amount"), "{message}");
    }

    #[test]
    fn detects_labels_that_match_no_tenant() {
        let make_labels = |key: &str, value: &str| text::Labels::from([(key.to_owned(), value.to_owned())]);
        let shop_tenant = v1::OrganisationTenant {
            name: "shop".into(),
            labels: make_labels("team", "web"),
            ..Default::default()
        };
        let acme = v1::Organisation {
            tenants: vec![shop_tenant],
            labels: make_labels("team", "all"),
            ..Default::default()
        };
        let filters = [
            make_labels("team", "web"),
            make_labels("project", "shop"),
            text::Labels::new(),
            make_labels("team", "all"),
        ];
        assert_eq!(
            filters.map(|filters| labels_match_no_tenant(&filters, &acme)),
            [false, false, false, true]
        );
    }

    #[test]
    fn shows_no_spend_without_rate_card() {
        let budget = build_from_args("monthly --amount 100", &[]).ok();
        let page = render_budget_list(&[v1::BudgetStanding { budget, ..Default::default() }]);
        let row: Vec<&str> = page.as_str().lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["acme", "monthly", "100", "-", "-", "-", "-", "-"]);
    }
}
