//! Backs up and restores the billing configuration: rate cards, organisations, budgets, quotas and metering.
//!
//! Usage and invoices are in the stream `system/usage`, which is backed up like any other stream. A restore never
//! overwrites existing configuration. Otherwise, an old rate card from the backup would become that card's newest
//! version.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_invoice::RateCard;
use meridian_sdk::{Admin, Client, ClientOptions, Resource, SdkError, v1};
use meridian_types::TenantName;
use meridian_types::settings::{MeteringWindow, Setting};
use serde::{Deserialize, Serialize};

use crate::BackupError;

/// Defines `BillingConfig` and `BillingRestoreCounts` with one field for each kind of [`Resource`], and the methods
/// that loop over those fields.
macro_rules! define_billing_types {
    ($($field:ident: $kind:ident,)*) => {
        /// The billing configuration in a backup: the billing resources and the length of the usage window.
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        pub(crate) struct BillingConfig {
            /// The length of a usage window, or `None` if usage is not metered.
            window_ms: Option<u64>,
            $(#[serde(default, with = "encoded")] $field: Vec<v1::$kind>,)*
            /// Set if the backup's credentials could not list the whole billing configuration. The value is the number
            /// of the earlier backup from which the configuration was copied, or 0 if there is no such backup. `None`
            /// if the configuration is current.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            as_of: Option<u64>,
        }

        /// The number of resources of each kind that a restore creates.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
        pub struct BillingRestoreCounts {
            $(#[doc = concat!("The number of `", stringify!($kind), "` resources.")] pub $field: usize,)*
            /// Whether the restore starts metering, because the backed-up cluster was metered and this one is not.
            pub begins_metering: bool,
        }

        impl BillingRestoreCounts {
            /// Returns the count and the name of each kind of billing resource, such as `(2, "rate card")`.
            pub fn counts(&self) -> Vec<(usize, &'static str)> {
                vec![$((self.$field, v1::$kind::KIND),)*]
            }
        }

        impl BillingConfig {
            /// Reads the billing resources that the client can see. The result is empty if the nodes run a release that
            /// predates billing.
            async fn list(client: &Client, timeout: Duration) -> Result<Self, SdkError> {
                let (admin, mut terms, mut has_billing) = (client.admin(), Self::default(), false);
                $(if let Some(rows) = v1::$kind::list_if_supported(&admin).await? {
                    (terms.$field, has_billing) = (rows, true);
                })*
                if has_billing {
                    terms.window_ms = metering_window_ms(client, timeout).await?;
                }
                Ok(terms)
            }

            /// Retains only the resources that belong to `tenant`.
            pub fn of_tenant(mut self, tenant: &str) -> Self {
                $(self.$field.retain(|row| row.owning_tenant() == Some(tenant));)*
                Self { window_ms: self.window_ms.filter(|_| self.has_storage_or_mirror_quota()), as_of: None, ..self }
            }

            /// Removes the resources that also exist in `existing`.
            fn without(mut self, existing: &Self) -> Self {
                $(let names: BTreeSet<String> = existing.$field.iter().map(Resource::describe).collect();
                self.$field.retain(|row| !names.contains(&row.describe()));)*
                // Metering is also known to be enabled if a quota limits stored or mirrored bytes. Check for such a
                // quota too, because a tenant's owner can see quotas but not the usage stream.
                let is_metered = existing.window_ms.is_some() || existing.has_storage_or_mirror_quota();
                Self { window_ms: self.window_ms.filter(|_| !is_metered), ..self }
            }

            /// Counts the billing resources of each kind, and reports whether restoring them starts metering.
            pub fn count(&self) -> BillingRestoreCounts {
                BillingRestoreCounts {
                    $($field: self.$field.len(),)*
                    begins_metering: self.window_ms.is_some(),
                }
            }

            /// Creates the resources in dependency order. Continues if the cluster rejects one, and returns the
            /// rejection messages.
            pub async fn put(&self, admin: &Admin) -> Result<Vec<String>, BackupError> {
                let mut rejections = Vec::new();
                if let Some(window) = self.window_ms.map(Duration::from_millis) {
                    rejections.extend(to_rejection_message("metering", admin.start_metering(window).await.map(drop))?);
                }
                $(for row in &self.$field {
                    rejections.extend(to_rejection_message(&row.describe(), row.create(admin).await)?);
                })*
                Ok(rejections)
            }
        }
    };
}

meridian_sdk::with_resources!(define_billing_types);

/// Turns the cluster's rejection of a resource into a message, and passes other errors on.
pub(crate) fn to_rejection_message(
    resource: &str,
    result: Result<(), SdkError>,
) -> Result<Option<String>, SdkError> {
    match result {
        Err(SdkError::Refused(reason)) => Ok(Some(format!("cannot restore {resource}: {reason}"))),
        result => result.map(|()| None),
    }
}

/// Serialises a list of protobuf messages as base64 strings, the same encoding that a backup uses for stream settings.
pub(crate) mod encoded {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use meridian_wire::Message;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer, T: Message>(rows: &[T], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(rows.iter().map(|row| STANDARD.encode(row.encode_to_vec())))
    }

    pub fn deserialize<'a, D: Deserializer<'a>, T: Message + Default>(
        deserializer: D,
    ) -> Result<Vec<T>, D::Error> {
        let decode_message = |text: String| {
            T::decode(&STANDARD.decode(text).map_err(D::Error::custom)?[..]).map_err(D::Error::custom)
        };
        Vec::<String>::deserialize(deserializer)?.into_iter().map(decode_message).collect()
    }
}

/// Reads the metering window from the labels of system/usage, or returns `None` if this client sees no such stream.
/// `GetMetering` is avoided because it makes a node read all usage, and fails if the node cannot.
async fn metering_window_ms(client: &Client, timeout: Duration) -> Result<Option<u64>, SdkError> {
    let tenant = TenantName::system();
    let tenants = client.admin().list_tenants().await?;
    if !tenants.iter().any(|row| row.name == tenant.as_str()) {
        return Ok(None);
    }
    let system_client =
        client.with_options(ClientOptions { tenant, retry_for: timeout, ..ClientOptions::default() })?;
    let streams = system_client.admin().list_streams().await?;
    let is_usage_stream = |row: &v1::Stream| row.name.as_ref().is_some_and(|name| name.stream == "usage");
    let settings = streams.into_iter().find(is_usage_stream).and_then(|row| row.settings);
    Ok(settings.and_then(|settings| MeteringWindow::get(&settings.labels)).map(MeteringWindow::as_millis))
}

/// The state of a cluster just before its billing configuration is restored.
pub(crate) struct BillingTarget {
    pub tenants: BTreeSet<String>,
    /// `None` if the credentials cannot list them.
    pub service_accounts: Option<BTreeSet<String>>,
    pub organisations: Vec<v1::Organisation>,
}

impl BillingConfig {
    /// Returns a message for each resource that refers to something that is missing or taken.
    pub fn expected_rejections(&self, target: &BillingTarget) -> Vec<String> {
        let check_tenant = |name: &String| {
            (!name.is_empty() && !target.tenants.contains(name))
                .then(|| format!("tenant {name} does not exist"))
        };
        let check_principal = |name: &String| {
            let accounts = target.service_accounts.as_ref()?;
            (name.starts_with("service:") && !accounts.contains(name))
                .then(|| format!("{name} does not exist"))
        };
        let check_member = |v1::OrganisationTenant { name, .. }: &v1::OrganisationTenant| {
            let other = target
                .organisations
                .iter()
                .find(|other| other.tenants.iter().any(|tenant| tenant.name == *name));
            other
                .map(|other| format!("tenant {name} belongs to organisation {}", other.name))
                .or_else(|| check_tenant(name))
        };
        let mut messages = Vec::new();
        for row in &self.organisations {
            let reason = row
                .owners
                .iter()
                .find_map(check_principal)
                .or_else(|| row.tenants.iter().find_map(check_member));
            messages.extend(
                reason.map(|reason| format!("cannot restore {} or its budgets: {reason}", row.describe())),
            );
        }
        for row in &self.quotas {
            let reason = check_tenant(&row.tenant).or_else(|| check_principal(&row.principal));
            messages.extend(reason.map(|reason| format!("cannot restore {}: {reason}", row.describe())));
        }
        messages
    }

    /// Returns a message for each budget that a caller without a billing role may not create.
    pub fn denied_budgets(
        &self,
        caller: &v1::WhoAmIResponse,
        organisations: &[v1::Organisation],
    ) -> Vec<String> {
        let owns = |name: &str| {
            organisations.iter().any(|row| row.name == name && row.owners.contains(&caller.principal))
        };
        let reason = "that needs an owner of the organisation, or the billing role on the cluster";
        let denied = self.budgets.iter().filter(|budget| !owns(&budget.organisation));
        denied.map(|budget| format!("cannot restore {}: {reason}", budget.describe())).collect()
    }

    /// Reads the billing configuration for the next backup, or returns `None` if there is none. `previous` is the
    /// previous backup's configuration.
    pub async fn read(
        client: &Client,
        timeout: Duration,
        previous_number: u64,
        previous: Option<Self>,
    ) -> Result<Option<Self>, BackupError> {
        let visible_config = Self::list(client, timeout).await?;
        if visible_config == Self::default() && previous.is_none() {
            return Ok(None);
        }
        let can_list_all = client.admin().check_access(None, "manage-billing", "cluster").await?.allowed;
        Ok(Some(if can_list_all {
            visible_config
        } else {
            Self::carry_over_from_previous(previous_number, previous)
        }))
    }

    /// Reuses the previous backup's billing configuration when the credentials cannot list all of it. With a partial
    /// listing, the hidden entries would look deleted.
    fn carry_over_from_previous(previous_number: u64, previous: Option<Self>) -> Self {
        match previous {
            Some(previous) => Self { as_of: previous.as_of.or(Some(previous_number)), ..previous },
            None => Self { as_of: Some(0), ..Self::default() },
        }
    }

    /// Returns whether this backup has read the configuration, or `None` if no backup has.
    pub fn is_current(&self) -> Option<bool> {
        (self.as_of != Some(0)).then_some(self.as_of.is_none())
    }

    /// Returns a message that says which billing data the backup omits for lack of permission, if any.
    pub fn omitted_data_message(&self) -> Option<String> {
        let (subject, reason) = (
            "organisations, quotas, budgets and rate cards",
            "listing them all requires the billing or owner role on the cluster",
        );
        Some(match self.as_of? {
            0 => format!("{subject}: {reason}"),
            backup => format!("changes to {subject} since backup {backup}: {reason}"),
        })
    }

    /// Returns the tenants that the configuration refers to.
    pub fn tenants(&self) -> impl Iterator<Item = &String> {
        let member_tenants =
            self.organisations.iter().flat_map(|row| &row.tenants).map(|tenant| &tenant.name);
        member_tenants
            .chain(self.quotas.iter().map(|quota| &quota.tenant).filter(|tenant| !tenant.is_empty()))
    }

    /// Returns a warning for each region that a rate card prices, but that is not among the cluster's `regions`.
    pub fn unknown_region_warnings(&self, regions: &[v1::Region]) -> Vec<String> {
        let mut warnings = Vec::new();
        for row in &self.rate_cards {
            let Ok(card) = RateCard::parse(&row.text) else { continue };
            for region in card.regions() {
                if regions.iter().all(|known| known.name != region) {
                    warnings.push(format!(
                        "rate card {} has a price for region {region}, which this cluster does not have; check \
                         that the card also prices this cluster's regions, because usage without a price is free",
                        row.name
                    ));
                }
            }
        }
        warnings
    }

    fn has_storage_or_mirror_quota(&self) -> bool {
        self.quotas.iter().any(|quota| quota.stored_bytes.or(quota.mirrored_bytes).is_some())
    }

    /// Returns this billing configuration without the resources that the cluster already has. The cluster is not
    /// changed.
    pub async fn missing_from_cluster(self, client: &Client, timeout: Duration) -> Result<Self, BackupError> {
        Ok(self.without(&Self::list(client, timeout).await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(price: &str) -> BillingConfig {
        let tenants = vec![v1::OrganisationTenant { name: "lab".into(), ..Default::default() }];
        let tenant_quota =
            |tenant: &str| v1::Quota { tenant: tenant.into(), streams: Some(0), ..Default::default() };
        BillingConfig {
            window_ms: Some(1000),
            rate_cards: vec![v1::RateCard { name: "list".into(), text: price.into(), ..Default::default() }],
            organisations: vec![v1::Organisation { name: "acme".into(), tenants, ..Default::default() }],
            budgets: vec![v1::Budget {
                organisation: "acme".into(),
                name: "all".into(),
                ..Default::default()
            }],
            quotas: vec![tenant_quota("shop"), tenant_quota("lab")],
            as_of: None,
        }
    }

    #[test]
    fn predicts_rejections_for_missing_and_taken_tenants() {
        let tenants = ["lab", "shop"].map(str::to_owned).into();
        let mut target = BillingTarget { tenants, service_accounts: None, organisations: Vec::new() };
        assert!(config("1").expected_rejections(&target).is_empty());
        target.tenants.remove("shop");
        target
            .organisations
            .push(v1::Organisation { name: "other".into(), ..config("1").organisations[0].clone() });
        let messages = config("1").expected_rejections(&target);
        assert!(messages[0].ends_with("tenant lab belongs to organisation other"), "{messages:?}");
        assert!(messages[1].ends_with("tenant shop does not exist"), "{messages:?}");
    }

    #[test]
    fn only_an_owner_restores_budgets_without_a_billing_role() {
        let caller = v1::WhoAmIResponse { principal: "service:ada".into(), ..Default::default() };
        let mut organisations = config("1").organisations;
        assert_eq!(config("1").denied_budgets(&caller, &organisations).len(), 1);
        organisations[0].owners.push(caller.principal.clone());
        assert!(config("1").denied_budgets(&caller, &organisations).is_empty());
    }

    #[test]
    fn round_trips_through_json() {
        let text = serde_json::to_string(&config("1")).unwrap();
        assert_eq!(serde_json::from_str::<BillingConfig>(&text).unwrap(), config("1"));
    }

    #[test]
    fn restores_only_missing_entries() {
        let mut existing_config = config("2");
        existing_config.quotas.remove(0);
        assert_eq!(
            config("1").without(&existing_config).count(),
            BillingRestoreCounts { quotas: 1, ..Default::default() }
        );
        assert_eq!(config("1").without(&BillingConfig::default()), config("1"));
        assert_eq!(
            config("1").of_tenant("lab").count(),
            BillingRestoreCounts { quotas: 1, ..Default::default() }
        );
    }

    #[test]
    fn warns_about_price_for_unknown_region() {
        let terms = config(
            "currency = \"EUR\"\n[[period]]\nfrom = 2020-01-01\n[[period.price]]\nmeter = \"ingress\"\n\
             region = \"eu\"\nunit = \"B\"\nprice = 0.01\n",
        );
        let warnings_in = |name: &str| {
            terms.unknown_region_warnings(&[v1::Region { name: name.into(), ..Default::default() }])
        };
        assert!(warnings_in("eu").is_empty());
        assert!(warnings_in("us")[0].starts_with("rate card list has a price for region eu,"));
    }

    #[test]
    fn stored_bytes_quota_implies_metering() {
        let mut shop_config = config("1");
        shop_config.quotas[0].stored_bytes = Some(1);
        let shop_config = shop_config.of_tenant("shop");
        assert!(shop_config.clone().without(&BillingConfig::default()).count().begins_metering);
        let visible_config = BillingConfig { window_ms: None, ..shop_config.clone() };
        assert_eq!(shop_config.without(&visible_config).count(), BillingRestoreCounts::default());
    }

    #[test]
    fn carries_over_previous_config_without_permission() {
        assert_eq!(config("1").omitted_data_message(), None);
        let twice_carried_terms = BillingConfig::carry_over_from_previous(
            4,
            Some(BillingConfig::carry_over_from_previous(3, Some(config("1")))),
        );
        assert_eq!(twice_carried_terms.count(), config("1").count());
        assert!(twice_carried_terms.omitted_data_message().unwrap().contains("since backup 3"));
        let never_backed_up_terms = BillingConfig::carry_over_from_previous(
            2,
            Some(BillingConfig::carry_over_from_previous(1, None)),
        );
        assert!(never_backed_up_terms.omitted_data_message().unwrap().starts_with("organisations, quotas"));
    }
}
