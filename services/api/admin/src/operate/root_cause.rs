//! Finds the cause of a transport error, whose own message says little.

pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut innermost_error = error;
    while let Some(cause) = innermost_error.source() {
        innermost_error = cause;
    }
    innermost_error.to_string()
}
