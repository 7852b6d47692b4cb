//! The schema registry's replicated state and the commands that change it.
