//! What is agreed with those who use the cluster: rate cards, organisations, budgets, quotas, and that usage is metered.
//!
//! Usage and invoices are in the stream system/usage, which is copied like any other. A restore never changes a row that is there, as
//! an old price would become a card's newest version.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_sdk::{Admin, Client, ClientOptions, SdkError, v1};
use meridian_types::TenantName;
use meridian_types::settings::{MeteringWindow, Setting};
use serde::{Deserialize, Serialize};

use crate::BackupError;

/// What a backup knows of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// None: usage is not metered.
    window_ms: Option<u64>,
    #[serde(with = "encoded")]
    rate_cards: Vec<v1::RateCard>,
    #[serde(with = "encoded")]
    organisations: Vec<v1::Organisation>,
    #[serde(with = "encoded")]
    budgets: Vec<v1::Budget>,
    #[serde(with = "encoded")]
    quotas: Vec<v1::Quota>,
    /// The backup that has read them, if whoever made this one might not see them all; 0: none has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    as_of: Option<u64>,
}

/// Rows as protobuf in base64, as the settings of streams are kept.
mod encoded {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use meridian_wire::Message;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer, T: Message>(rows: &[T], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(rows.iter().map(|row| STANDARD.encode(row.encode_to_vec())))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>, T: Message + Default>(
        from: D,
    ) -> Result<Vec<T>, D::Error> {
        let row = |text: String| {
            T::decode(&STANDARD.decode(text).map_err(D::Error::custom)?[..]).map_err(D::Error::custom)
        };
        Vec::<String>::deserialize(from)?.into_iter().map(row).collect()
    }
}

/// How many of each come back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TermsBack {
    /// Rate cards.
    pub rate_cards: usize,
    /// Organisations.
    pub organisations: usize,
    /// Budgets.
    pub budgets: usize,
    /// Quotas.
    pub quotas: usize,
    /// Usage was metered and is not now: metering starts again.
    pub begins_metering: bool,
}

/// How long windows are, as the row of system/usage says. None: this client sees no such stream. GetMetering would have a node read all
/// usage, and fail where it cannot.
async fn window_ms(client: &Client, patience: Duration) -> Result<Option<u64>, SdkError> {
    let tenant = TenantName::system();
    let tenants = client.admin().list_tenants().await?;
    if !tenants.iter().any(|row| row.name == tenant.as_str()) {
        return Ok(None);
    }
    let system =
        client.with_options(ClientOptions { tenant, retry_for: patience, ..ClientOptions::default() })?;
    let streams = system.admin().list_streams().await?;
    let is_usage = |row: &v1::Stream| row.name.as_ref().is_some_and(|name| name.stream == "usage");
    let settings = streams.into_iter().find(is_usage).and_then(|row| row.settings);
    Ok(settings.and_then(|settings| MeteringWindow::get(&settings.labels)).map(MeteringWindow::as_millis))
}

impl Terms {
    /// Those that this client sees. A node of a release before them has none.
    async fn seen(client: &Client, patience: Duration) -> Result<Self, SdkError> {
        let admin = client.admin();
        let quotas = match admin.list_quotas(v1::ListQuotasRequest::default()).await {
            Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => return Ok(Self::default()),
            answer => answer?.quotas,
        };
        let budgets =
            admin.list_budgets(v1::ListBudgetsRequest { without_spend: true, ..Default::default() }).await?;
        Ok(Self {
            window_ms: window_ms(client, patience).await?,
            rate_cards: admin.list_rate_cards().await?,
            organisations: admin.list_organisations().await?,
            budgets: budgets.into_iter().filter_map(|row| row.budget).collect(),
            quotas: quotas.into_iter().filter_map(|row| row.quota).collect(),
            as_of: None,
        })
    }

    /// For the backup after the one of number `last`, which has `before`. None: there are none.
    pub async fn read(
        client: &Client,
        patience: Duration,
        last: u64,
        before: Option<Self>,
    ) -> Result<Option<Self>, BackupError> {
        let seen = Self::seen(client, patience).await?;
        if seen == Self::default() && before.is_none() {
            return Ok(None);
        }
        let sees_all = client.admin().check_access(None, "manage-billing", "cluster").await?.allowed;
        Ok(Some(if sees_all { seen } else { Self::unread_since(last, before) }))
    }

    /// A part of them would pass for all, and the others for deleted.
    fn unread_since(last: u64, before: Option<Self>) -> Self {
        match before {
            Some(before) => Self { as_of: before.as_of.or(Some(last)), ..before },
            None => Self { as_of: Some(0), ..Self::default() },
        }
    }

    /// What is lacking of them, and why.
    pub fn unseen(&self) -> Option<String> {
        let (what, why) = (
            "organisations, quotas, budgets and rate cards",
            "listing them all requires the billing or owner role on the cluster",
        );
        Some(match self.as_of? {
            0 => format!("{what}: {why}"),
            backup => format!("changes to {what} since backup {backup}: {why}"),
        })
    }

    /// The tenants that they name.
    pub fn tenants(&self) -> impl Iterator<Item = &String> {
        let members = self.organisations.iter().flat_map(|row| &row.tenants).map(|tenant| &tenant.name);
        members.chain(self.quotas.iter().map(|quota| &quota.tenant).filter(|tenant| !tenant.is_empty()))
    }

    /// What is of one tenant alone: its quota.
    pub fn of_tenant(mut self, tenant: &str) -> Self {
        self.quotas.retain(|quota| quota.tenant == tenant);
        let window_ms = self.window_ms.filter(|_| self.has_metered_quota());
        Self { quotas: self.quotas, window_ms, ..Self::default() }
    }

    fn has_metered_quota(&self) -> bool {
        self.quotas.iter().any(|quota| quota.stored_bytes.or(quota.mirrored_bytes).is_some())
    }

    /// Those that the cluster does not have.
    pub async fn missing(self, client: &Client, patience: Duration) -> Result<Self, BackupError> {
        Ok(self.less(&Self::seen(client, patience).await?))
    }

    fn less(mut self, there: &Self) -> Self {
        fn less<T, K: Ord>(rows: &mut Vec<T>, there: &[T], key: impl Fn(&T) -> K) {
            let there: BTreeSet<K> = there.iter().map(&key).collect();
            rows.retain(|row| !there.contains(&key(row)));
        }
        less(&mut self.rate_cards, &there.rate_cards, |row| row.name.clone());
        less(&mut self.organisations, &there.organisations, |row| row.name.clone());
        less(&mut self.budgets, &there.budgets, |row| (row.organisation.clone(), row.name.clone()));
        less(&mut self.quotas, &there.quotas, |row| (row.tenant.clone(), row.principal.clone()));
        // Who owns one tenant sees its quota, and not the stream of usage.
        self.window_ms = self.window_ms.filter(|_| there.window_ms.is_none() && !there.has_metered_quota());
        self
    }

    /// How many they are.
    pub fn count(&self) -> TermsBack {
        TermsBack {
            rate_cards: self.rate_cards.len(),
            organisations: self.organisations.len(),
            budgets: self.budgets.len(),
            quotas: self.quotas.len(),
            begins_metering: self.window_ms.is_some(),
        }
    }

    /// Makes them, each after what it names. Gives those that the cluster refuses, and why: the others come back all the same.
    pub async fn put(&self, admin: &Admin) -> Result<Vec<String>, BackupError> {
        let mut refused = Vec::new();
        let mut note = |what: String, answer: Result<(), SdkError>| match answer {
            Err(SdkError::Refused(why)) => {
                refused.push(format!("cannot restore {what}: {why}"));
                Ok(())
            }
            answer => answer,
        };
        if let Some(window) = self.window_ms.map(Duration::from_millis) {
            note("metering".to_owned(), admin.start_metering(window).await.map(drop))?;
        }
        for v1::RateCard { name, text, .. } in &self.rate_cards {
            note(format!("rate card {name}"), admin.put_rate_card(name, text, false).await.map(drop))?;
        }
        for row in &self.organisations {
            note(
                format!("organisation {}", row.name),
                admin.put_organisation(row.clone(), Some(0)).await.map(drop),
            )?;
        }
        for row in &self.budgets {
            note(
                format!("budget {} of {}", row.name, row.organisation),
                admin.put_budget(row.clone()).await.map(drop),
            )?;
        }
        for row in &self.quotas {
            note(
                format!("the quota of {}{}", row.tenant, row.principal),
                admin.put_quota(row.clone()).await.map(drop),
            )?;
        }
        Ok(refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(price: &str) -> Terms {
        let tenants = vec![v1::OrganisationTenant { name: "lab".into(), ..Default::default() }];
        let quota =
            |tenant: &str| v1::Quota { tenant: tenant.into(), streams: Some(0), ..Default::default() };
        Terms {
            window_ms: Some(1000),
            rate_cards: vec![v1::RateCard { name: "list".into(), text: price.into(), ..Default::default() }],
            organisations: vec![v1::Organisation { name: "acme".into(), tenants, ..Default::default() }],
            budgets: vec![v1::Budget {
                organisation: "acme".into(),
                name: "all".into(),
                ..Default::default()
            }],
            quotas: vec![quota("shop"), quota("lab")],
            as_of: None,
        }
    }

    #[test]
    fn they_are_read_as_they_were_written() {
        let text = serde_json::to_string(&terms("1")).unwrap();
        assert_eq!(serde_json::from_str::<Terms>(&text).unwrap(), terms("1"));
    }

    #[test]
    fn only_what_is_missing_comes_back() {
        let mut there = terms("2");
        there.quotas.remove(0);
        assert_eq!(terms("1").less(&there).count(), TermsBack { quotas: 1, ..Default::default() });
        assert_eq!(terms("1").less(&Terms::default()), terms("1"));
        assert_eq!(terms("1").of_tenant("lab").count(), TermsBack { quotas: 1, ..Default::default() });
    }

    #[test]
    fn a_quota_on_stored_bytes_shows_that_usage_is_metered() {
        let mut shop = terms("1");
        shop.quotas[0].stored_bytes = Some(1);
        let shop = shop.of_tenant("shop");
        assert!(shop.clone().less(&Terms::default()).count().begins_metering);
        let seen = Terms { window_ms: None, ..shop.clone() };
        assert_eq!(shop.less(&seen).count(), TermsBack::default());
    }

    #[test]
    fn a_key_that_does_not_see_them_all_keeps_those_of_the_backup_before() {
        assert_eq!(terms("1").unseen(), None);
        let kept = Terms::unread_since(4, Some(Terms::unread_since(3, Some(terms("1")))));
        assert_eq!(kept.count(), terms("1").count());
        assert!(kept.unseen().unwrap().contains("since backup 3"));
        let never = Terms::unread_since(2, Some(Terms::unread_since(1, None)));
        assert!(never.unseen().unwrap().starts_with("organisations, quotas"));
    }
}
