//! Suggests corrections for a mistyped name.

/// The minimum similarity, from 0 to 1, of a suggested name.
const MIN_SUGGESTION_SIMILARITY: f64 = 0.65;
const MAX_SUGGESTIONS: usize = 3;

/// Suggests the `names` that resemble `name`, as in ` (did you mean flights?)`. The result is empty if none does.
pub fn did_you_mean<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let lowercase_name = name.to_lowercase();
    let score_similarity = |candidate: &str| {
        let candidate = candidate.to_lowercase();
        let is_prefix = lowercase_name.len().min(candidate.len()) > 1
            && (candidate.starts_with(&lowercase_name) || lowercase_name.starts_with(&candidate));
        strsim::normalized_damerau_levenshtein(&lowercase_name, &candidate).max(if is_prefix {
            MIN_SUGGESTION_SIMILARITY
        } else {
            0.0
        })
    };
    let mut scored_names: Vec<(f64, &str)> =
        names.into_iter().map(|candidate| (score_similarity(candidate), candidate)).collect();
    scored_names
        .retain(|(similarity, candidate)| *similarity >= MIN_SUGGESTION_SIMILARITY && *candidate != name);
    scored_names
        .sort_by(|(left_similarity, a), (candidate, b)| candidate.total_cmp(left_similarity).then(a.cmp(b)));
    let scored_names: Vec<&str> =
        scored_names.into_iter().take(MAX_SUGGESTIONS).map(|(_, candidate)| candidate).collect();
    if scored_names.is_empty() {
        String::new()
    } else {
        format!(" (did you mean {}?)", scored_names.join(" or "))
    }
}
