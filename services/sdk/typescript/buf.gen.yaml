# Generates TypeScript from the public API in proto/. The output is part of the package, but is not committed.
version: v2
clean: true
inputs:
  - directory: ../../../proto
    paths:
      - ../../../proto/meridian/v1/access.proto
      - ../../../proto/meridian/v1/billing.proto
      - ../../../proto/meridian/v1/cluster.proto
      - ../../../proto/meridian/v1/common.proto
      - ../../../proto/meridian/v1/dry_run.proto
      - ../../../proto/meridian/v1/events.proto
      - ../../../proto/meridian/v1/groups.proto
      - ../../../proto/meridian/v1/invoice.proto
      - ../../../proto/meridian/v1/links.proto
      - ../../../proto/meridian/v1/queues.proto
      - ../../../proto/meridian/v1/schemas.proto
      - ../../../proto/meridian/v1/search.proto
      - ../../../proto/meridian/v1/stats.proto
      - ../../../proto/meridian/v1/streams.proto
      - ../../../proto/meridian/v1/terms.proto
      - ../../../proto/meridian/v1/tiering.proto
      - ../../../proto/meridian/v1/topology.proto
      - ../../../proto/meridian/v1/usage.proto
plugins:
  - local: protoc-gen-es
    out: src/gen
    opt: [target=ts, import_extension=js]
