//! The options of `meridian tenant create` and `update` that make a tenant survive the loss of a region.

use clap::{Args, ValueEnum};
use futures::future::join_all;
use meridian_sdk::v1::survival::Goal;
use meridian_sdk::{Admin, v1};
use meridian_terminal::announce;
use meridian_terminal::exit::CommandFailure;
use meridian_types::{RegionName, counted};

const MAX_CONCURRENT_CONVERSIONS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum SurvivalGoal {
    Region,
    None,
}

/// The survival options of `tenant create` and `tenant update`.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct SurvivalArgs {
    /// The failure that the tenant survives. With `region`, a write succeeds only once it would survive the loss of any
    /// one region, and the tenant's streams, groups, queues and transactions fail over together and automatically. This
    /// needs three regions, or two and a witness. It converts ordered streams to home streams, unless they
    /// are excluded. With `none`, a failover can lose acknowledged writes.
    #[arg(long, value_name = "GOAL", group = "change")]
    survive: Option<SurvivalGoal>,
    /// The regions that take over first, in order, such as `eu,us`. An empty value removes the preference.
    #[arg(long, value_name = "REGIONS", value_delimiter = ',', group = "change")]
    prefer_regions: Option<Vec<String>>,
    /// Existing streams that `--survive region` does not cover. Streams with regions of their own must be listed, and
    /// so must ordinary streams that are not converted.
    #[arg(long, value_name = "STREAMS", value_delimiter = ',', requires = "survive")]
    exclude_streams: Vec<String>,
    /// The region that orders the writes of a tenant with `--survive region`. Changing it is a planned move: writes
    /// pause briefly, and none is lost.
    #[arg(long, value_name = "REGION", group = "change")]
    home: Option<RegionName>,
}

impl SurvivalArgs {
    pub fn removes_goal(&self) -> bool {
        self.survive == Some(SurvivalGoal::None)
    }

    /// Returns the setting to request, or `None` if only the home changes.
    fn apply_to(&self, current: v1::Survival) -> Option<v1::Survival> {
        let mut survival = match self.survive {
            Some(SurvivalGoal::Region) => v1::Survival { goal: Goal::Region.into(), ..current },
            Some(SurvivalGoal::None) => v1::Survival::default(),
            None if self.prefer_regions.is_some() => current,
            None => return None,
        };
        if let Some(regions) = &self.prefer_regions {
            survival.preferred_regions = regions.iter().filter(|name| !name.is_empty()).cloned().collect();
        }
        survival.excluded_streams.clone_from(&self.exclude_streams);
        Some(survival)
    }

    /// Converts the ordinary streams that the goal is to cover. `admin` must use the tenant `name`.
    pub async fn convert_streams(&self, admin: &Admin, name: &str) -> Result<(), CommandFailure> {
        let (Some(SurvivalGoal::Region), Some(home)) = (self.survive, &self.home) else {
            return Err(CommandFailure::bad_input("--convert-streams needs --survive region and --home"));
        };
        // If the tenant has the goal, its remaining ordinary streams are excluded.
        if admin.list_tenants().await?.iter().any(|tenant| tenant.name == name && tenant.survival.is_some()) {
            return Ok(());
        }
        let ordinary = admin.list_streams().await?.into_iter().filter(|stream| stream.home.is_none());
        let mut streams: Vec<String> = ordinary.filter_map(|stream| Some(stream.name?.stream)).collect();
        streams.retain(|stream| !self.exclude_streams.contains(stream));
        // The first goes alone, because a command makes its calls even if the dry run has refused the first one.
        let (first, others) = streams.split_at(streams.len().min(1));
        for streams in std::iter::once(first).chain(others.chunks(MAX_CONCURRENT_CONVERSIONS)) {
            let conversions = streams.iter().map(|stream| async move {
                Box::pin(admin.convert_stream(stream, v1::StreamKind::Home, home.as_str())).await?;
                announce!("stream {stream} is now a home stream");
                Ok::<(), CommandFailure>(())
            });
            join_all(conversions).await.into_iter().collect::<Result<(), CommandFailure>>()?;
        }
        Ok(())
    }

    /// Updates the tenant from the given command-line options. Does nothing if none was given.
    pub async fn update(&self, admin: &Admin, name: &str) -> Result<(), CommandFailure> {
        if *self == Self::default() {
            return Ok(());
        }
        let tenant = admin.list_tenants().await?.into_iter().find(|tenant| tenant.name == name);
        let survival = self.apply_to(tenant.and_then(|tenant| tenant.survival).unwrap_or_default());
        let home = self.home.as_ref().map(ToString::to_string).unwrap_or_default();
        let response =
            admin.set_survival(v1::SetSurvivalRequest { tenant: name.to_owned(), survival, home }).await?;
        match response.status {
            Some(status) if !status.in_sync => announce!(
                "the home of tenant {name} is {}, but the tenant is out of sync and cannot fail over; see `meridian check`",
                status.home
            ),
            Some(status) => {
                announce!("tenant {name} survives the loss of a region; its home is {}", status.home)
            }
            None => announce!(
                "tenant {name} does not survive the loss of a region: a failover can lose acknowledged writes"
            ),
        }
        Ok(())
    }
}

/// Formats a setting such as `region (home us, in sync)`.
pub fn describe_survival(survival: &v1::Survival, status: &v1::SurvivalStatus) -> String {
    let mut details = vec![format!("home {}", status.home)];
    if !status.moving_to.is_empty() {
        details.push(format!("moving to {}", status.moving_to));
    }
    details.push(if status.in_sync { "in sync" } else { "out of sync" }.to_owned());
    if !survival.preferred_regions.is_empty() {
        details.push(format!("prefers {}", survival.preferred_regions.join(",")));
    }
    if !survival.excluded_streams.is_empty() {
        details.push(counted(survival.excluded_streams.len(), "excluded stream"));
    }
    format!("region ({})", details.join(", "))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn omitted_options_keep_their_values() {
        let preferring = |regions: &[&str]| v1::Survival {
            goal: Goal::Region.into(),
            preferred_regions: regions.iter().map(ToString::to_string).collect(),
            excluded_streams: Vec::new(),
        };
        for (options, expected) in [
            ("--survive region", Some(preferring(&["eu"]))),
            ("--prefer-regions ap,us", Some(preferring(&["ap", "us"]))),
            ("--prefer-regions=", Some(preferring(&[]))),
            ("--survive none", Some(v1::Survival::default())),
            ("--home us", None),
        ] {
            let command = SurvivalArgs::augment_args(clap::Command::new("update").no_binary_name(true));
            let matches = command.try_get_matches_from(options.split(' ')).unwrap();
            let args = SurvivalArgs::from_arg_matches(&matches).unwrap();
            assert_eq!(args.apply_to(preferring(&["eu"])), expected, "{options}");
        }
    }
}
