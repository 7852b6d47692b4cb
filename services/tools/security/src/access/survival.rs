//! The options of `meridian tenant create` and `update` that make a tenant survive the loss of a region.

use clap::{Args, ValueEnum};
use meridian_sdk::v1::survival::Goal;
use meridian_sdk::{Admin, SdkError, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure};
use meridian_types::{RegionName, TenantName, counted, listed};

use super::ConnectionArgs;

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
    /// needs three regions, or two and a witness. It permanently converts ordered streams to home streams, unless they
    /// are excluded. With `none`, a failover can lose acknowledged writes.
    #[arg(long, value_name = "GOAL", group = "change")]
    survive: Option<SurvivalGoal>,
    /// The regions that take over first, in order, such as `eu,us`. An empty value removes the preference.
    #[arg(long, value_name = "REGIONS", value_delimiter = ',', group = "change")]
    prefer_regions: Option<Vec<String>>,
    /// Existing streams that `--survive region` does not cover. Streams without a home, or with regions of their own,
    /// must be listed.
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

    /// Returns the names of the ordered streams that are neither excluded nor already converted.
    fn streams_to_convert(&self, mut streams: Vec<v1::Stream>) -> Vec<String> {
        streams.retain(|stream| stream.home.as_ref().is_some_and(|home| !home.voters.is_empty()));
        streams
            .into_iter()
            .filter_map(|stream| Some(stream.name?.stream))
            .filter(|name| !self.exclude_streams.contains(name))
            .collect()
    }

    /// Like [`Self::update`], for `tenant create`. An error also reports that the tenant exists.
    pub async fn update_after_create(
        &self,
        admin: &Admin,
        connection: &ConnectionArgs,
        name: &str,
    ) -> Result<(), CommandFailure> {
        let Err(mut failure) = Box::pin(self.update(admin, connection, name)).await else { return Ok(()) };
        // A failed request can still have stored the setting.
        let tenants = if failure.exit_code == CommandExitCode::Unreachable {
            Vec::new()
        } else {
            admin.list_tenants().await.unwrap_or_default()
        };
        let state = match tenants.iter().find(|tenant| tenant.name == name) {
            Some(tenant) if tenant.survival.is_some() => "with --survive region",
            Some(_) => "without --survive region",
            None => "but may not survive the loss of a region (see `meridian tenant list`)",
        };
        failure.message +=
            &format!("\ntenant {name} exists {state}; fix the cause and run the command again");
        Err(failure)
    }

    /// Updates the tenant from the given command-line options. Does nothing if none was given.
    pub async fn update(
        &self,
        admin: &Admin,
        connection: &ConnectionArgs,
        name: &str,
    ) -> Result<(), CommandFailure> {
        if *self == Self::default() {
            return Ok(());
        }
        let tenant = admin.list_tenants().await?.into_iter().find(|tenant| tenant.name == name);
        if self.survive == Some(SurvivalGoal::Region)
            && tenant.as_ref().is_some_and(|tenant| tenant.survival.is_none())
        {
            match Box::pin(list_streams(connection, name))
                .await
                .map(|streams| self.streams_to_convert(streams))
            {
                Ok(names) if names.is_empty() => {}
                Ok(names) => eprintln!(
                    "--survive region permanently converts these ordered streams to home streams: {}",
                    listed(names)
                ),
                Err(failure) => eprintln!(
                    "--survive region permanently converts ordered streams to home streams; cannot list them: {}",
                    failure.message
                ),
            }
        }
        let survival = self.apply_to(tenant.and_then(|tenant| tenant.survival).unwrap_or_default());
        let home = self.home.as_ref().map(ToString::to_string).unwrap_or_default();
        let response =
            admin.set_survival(v1::SetSurvivalRequest { tenant: name.to_owned(), survival, home }).await?;
        match response.status {
            Some(status) if !status.in_sync => eprintln!(
                "the home of tenant {name} is {}, but the tenant is out of sync and cannot fail over; see `meridian check`",
                status.home
            ),
            Some(status) => {
                eprintln!("tenant {name} survives the loss of a region; its home is {}", status.home)
            }
            None => eprintln!(
                "tenant {name} does not survive the loss of a region: a failover can lose acknowledged writes"
            ),
        }
        Ok(())
    }
}

async fn list_streams(args: &ConnectionArgs, tenant: &str) -> Result<Vec<v1::Stream>, CommandFailure> {
    let connection = args.connection.with_tenant(TenantName::new(tenant).map_err(SdkError::from)?);
    let admin = connection.any_region_client(args.timeout)?.admin();
    Ok(admin.list_streams().await?)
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
    fn only_covered_ordered_streams_are_converted() {
        let streams = [("ordered", 3), ("excluded", 3), ("home", 0)].map(|(name, voters)| v1::Stream {
            name: Some(v1::StreamRef { stream: name.to_owned(), ..Default::default() }),
            home: Some(v1::HomeStatus { voters: vec![String::new(); voters], ..Default::default() }),
            ..Default::default()
        });
        let args = SurvivalArgs { exclude_streams: vec!["excluded".to_owned()], ..Default::default() };
        assert_eq!(args.streams_to_convert(streams.into()), ["ordered"]);
    }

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
