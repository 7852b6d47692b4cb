"""Compares each Meridian client with the usual Kafka client of its language. See ../README.md."""
