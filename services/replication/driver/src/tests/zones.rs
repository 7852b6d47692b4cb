//! Tests of spreading replicas over zones.
