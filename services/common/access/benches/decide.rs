//! Measures the time of an access decision with 10,000 accounts and 100,000 grants: `cargo bench -p meridian-access`.

use std::hint::black_box;
use std::time::Instant;

use meridian_access::{Grant, Grants, Permission, PrincipalName, Resource, Role};

const ACCOUNT_COUNT: usize = 10_000;
const GRANT_COUNT: usize = 100_000;
const DECISION_COUNT: usize = 1_000_000;

fn account_name(number: usize) -> PrincipalName {
    format!("service:account-{number:05}").parse().expect("a name")
}

fn stream(number: usize, suffix: &str) -> Resource {
    format!("default/team-{}.orders-{number}{suffix}", number % 100).parse().expect("a resource")
}

fn measure_decisions(label: &str, grants: &Grants, principals: &[PrincipalName], resources: &[Resource]) {
    let start = Instant::now();
    let mut allowed_count = 0;
    for iteration in 0..DECISION_COUNT {
        // A large stride keeps consecutive lookups from hitting the same cached entries.
        let index = iteration * 7919;
        let (principal, resource) =
            (&principals[index % principals.len()], &resources[index % resources.len()]);
        allowed_count +=
            usize::from(black_box(grants.authorize(principal, Permission::Publish, resource)).is_ok());
    }
    let time_per_decision =
        start.elapsed() / u32::try_from(DECISION_COUNT).expect("DECISION_COUNT fits in u32");
    println!("{label}: {time_per_decision:?} a decision, {allowed_count} of {DECISION_COUNT} allowed");
}

fn main() {
    let principals: Vec<PrincipalName> = (0..ACCOUNT_COUNT).map(account_name).collect();
    let resources: Vec<Resource> = (0..GRANT_COUNT).map(|number| stream(number, "")).collect();
    let mut grants = Grants::default();
    for number in 0..GRANT_COUNT {
        let resource = if number % 2 == 0 { resources[number].clone() } else { stream(number, "*") };
        let principal = principals[number % ACCOUNT_COUNT].clone();
        grants.insert(&Grant { principal, resource, role: Role::Publisher });
    }
    measure_decisions("10 grants an account", &grants, &principals, &resources);
    let mut single_account_grants = Grants::default();
    for grant in grants.iter_after(None) {
        single_account_grants.insert(&Grant { principal: principals[0].clone(), ..grant });
    }
    measure_decisions("all grants on one account", &single_account_grants, &principals[..1], &resources);
}
