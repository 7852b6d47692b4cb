"""A Kubernetes cluster for tests, and the operator's scenarios. See docs/internals/testing.md."""
