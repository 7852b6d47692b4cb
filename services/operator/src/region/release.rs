//! Stops the operator from deploying a Meridian release that does not support the cluster's feature level.

use meridian_types::feature_level::FeatureLevel;

use super::crd::RegionSpec;
use super::observation::ConditionProblem;

/// The highest feature level of each release, as in docs/operate/upgrading.md. Later releases support them all.
const FEATURE_LEVEL_BY_RELEASE: [((u32, u32), FeatureLevel); 4] = [
    ((0, 1), FeatureLevel::NodeMembershipChanges),
    ((0, 2), FeatureLevel::Billing),
    ((0, 3), FeatureLevel::V0_3),
    ((0, 4), FeatureLevel::V0_4),
];
/// The lowest level of any cluster that the operator bootstraps or joins.
const MIN_FEATURE_LEVEL: u32 = FeatureLevel::V0_3.number();

/// Checks `spec.version`, or else the image's tag. A tag that is not a release number passes.
pub fn check_release_feature_level(
    spec: &RegionSpec,
    cluster_level: Option<u32>,
) -> Result<(), ConditionProblem> {
    let image = spec.image.split('@').next().unwrap_or_default();
    let Some(version) = spec.version.as_deref().or(image.rsplit_once(':').map(|(_, tag)| tag)) else {
        return Ok(());
    };
    let Some(release) = parse_major_minor_version(version) else { return Ok(()) };
    let cluster_level = cluster_level.unwrap_or(MIN_FEATURE_LEVEL);
    match FEATURE_LEVEL_BY_RELEASE
        .iter()
        .find(|(known, _)| release <= *known)
        .map(|(_, level)| level.number())
    {
        Some(level) if level < cluster_level => Err(ConditionProblem {
            reason: "DowngradeRefused",
            message: format!(
                "release {version} supports only feature level {level}, but the cluster needs level \
                 {cluster_level}; set spec.image and spec.version to a newer release"
            ),
        }),
        _ => Ok(()),
    }
}

fn parse_major_minor_version(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.trim_start_matches('v').split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(image: &str, version: Option<&str>, level: u32) -> Result<(), ConditionProblem> {
        let spec = json!({"image": image, "version": version, "storage": {"size": "1Gi"}});
        check_release_feature_level(&serde_json::from_value(spec).unwrap(), Some(level))
    }

    #[test]
    fn refuses_a_release_below_the_feature_level() {
        let message = check("registry:5000/meridian:v0.2.0@sha256:00", None, 13).unwrap_err().message;
        assert!(message.contains("only feature level 12, but the cluster needs level 13"), "{message}");
        assert!(check("meridian:latest", Some("0.2.0"), 13).is_err());
        assert!(check("meridian:0.3.1", None, 14).is_err());
    }

    #[test]
    fn accepts_supported_and_unknown_releases() {
        for image in ["meridian:0.3.0-rc1", "meridian:1.0.0", "meridian:main", "registry:5000/meridian"] {
            assert_eq!(check(image, None, 13), Ok(()), "{image}");
        }
        assert_eq!(check("meridian:0.4.0", None, 14), Ok(()));
    }

    #[test]
    fn lists_this_release() {
        let release = parse_major_minor_version(env!("CARGO_PKG_VERSION"));
        assert_eq!(
            FEATURE_LEVEL_BY_RELEASE.last().map(|(release, _)| *release),
            release,
            "add it to FEATURE_LEVEL_BY_RELEASE"
        );
    }
}
