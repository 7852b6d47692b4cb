"""Tests tiered storage with real nodes and a real SeaweedFS. Run them with test.sh."""
