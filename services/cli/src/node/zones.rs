//! Renders the lines of `meridian node list` that say whether each region survives a zone.

use std::time::Duration;

use meridian_sdk::Admin;
use meridian_sdk::v1::zone_survival::State;
use meridian_terminal::colour::Severity;
use meridian_terminal::output::TextPage;

pub(super) async fn render_zone_survival(admin: &Admin) -> TextPage {
    let mut page = TextPage::default();
    // Unlike the list of nodes, the overview needs a permission, so its failure must not fail the command.
    let regions = match admin.world(Duration::ZERO).await {
        Ok(overview) => overview.regions,
        Err(error) => {
            page.append_line(format_args!("cannot tell whether the regions survive a zone: {error}"));
            return page;
        }
    };
    for region in regions {
        let survival = region.zone_survival.unwrap_or_default();
        let (severity, verdict) = match survival.state() {
            State::Survives => (Severity::Normal, "survives the loss of any one zone".to_owned()),
            State::AtRisk => {
                (Severity::Warning, format!("does not survive the loss of a zone: {}", survival.remedy))
            }
            State::NoZones => (Severity::Normal, "has no zones".to_owned()),
            State::Unspecified => continue,
        };
        page.append_line(severity.paint(format_args!("region {} {verdict}", region.name)));
    }
    page
}
