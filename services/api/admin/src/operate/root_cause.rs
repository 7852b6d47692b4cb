//! Extracts the root cause of a transport error, because the top-level error message has little detail.

pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut innermost_error = error;
    while let Some(cause) = innermost_error.source() {
        innermost_error = cause;
    }
    innermost_error.to_string()
}
