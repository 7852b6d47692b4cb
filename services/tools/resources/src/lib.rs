//! Declarative resources, and the reconcilers that make a cluster match them.
