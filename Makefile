# `make help` lists the targets.
# The build directory is outside the checkout, so that a clean clone reuses the compiled dependencies.
MERIDIAN_BUILD ?= $(HOME)/.cache/meridian
export MERIDIAN_BUILD
export CARGO_TARGET_DIR := $(MERIDIAN_BUILD)/target
# The directory has only static libraries. Setting ROCKSDB_STATIC would also copy them into a crate's archive.
export ROCKSDB_LIB_DIR := $(MERIDIAN_BUILD)/rocksdb-dev
release package bench bench-full: export ROCKSDB_LIB_DIR := $(MERIDIAN_BUILD)/rocksdb

RUNNER := exec python3 -B -m infra.runner

.DEFAULT_GOAL := help
.PHONY: help setup build release demo check test rotation test-full lint fmt sim sim-nodes sim-cores sim-mutants chaos bench bench-full package image provider sdk clean

help: ## Lists the targets.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-11s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Installs missing build tools, RocksDB and the test runner.
	@infra/setup.sh
	@infra/rocksdb-dev.sh
	@infra/cargo-tools.sh

build: ## Builds a development binary, and symlinks it as bin/meridian.
	@infra/build.sh

release: ## Builds an optimised binary, and symlinks it as bin/meridian.
	@infra/build.sh release

demo: build ## Kills one of three regions under load, with and then without --survive region. EVENTS=file.ndjson [KEY=field] runs the second part with your events.
	@$(if $(EVENTS),,infra/demo.sh bin/meridian)
	@bin/meridian demo $(if $(EVENTS),--events "$(EVENTS)") $(if $(KEY),--key-field "$(KEY)")

check: setup ## Lints and tests your changes, without the scenarios. BASE=commit sets the commit to compare against.
	@$(RUNNER) check $(if $(BASE),--base "$(BASE)")

test: setup ## Runs all linters, the unit and API tests, and the shortest scenarios.
	@$(RUNNER) test

rotation: setup ## Runs the failed, affected and least recently passed scenarios that fit into MINUTES (default 30).
	@$(RUNNER) rotation $(if $(MINUTES),--minutes "$(MINUTES)")

test-full: setup ## Runs `make test` and all scenarios, and resumes an unfinished run. SUITE=name runs one suite or scenario; SUITE=list lists them.
	@$(RUNNER) test-full $(if $(SUITE),--suite "$(SUITE)")

lint: setup ## Runs all linters and type checkers.
	@$(RUNNER) lint

fmt: ## Formats the Rust code.
	cargo fmt --all

sim: sim-cores sim-nodes ## Runs both simulations, and reports the seeds that violate an invariant. FROM=first seed (default random).

sim-nodes: build ## Simulates whole nodes for MINUTES (default 10), or until SEEDS seeds have run.
	MERIDIAN_BIN="$(or $(MERIDIAN_BIN),$(CARGO_TARGET_DIR)/debug/meridian)" cargo run --locked -p meridian-sim-nodes -- run \
		--minutes $(or $(MINUTES),10) --seeds $(or $(SEEDS),10000) $(if $(FROM),--from $(FROM))

sim-cores: setup ## Simulates the log, the mirrors and placement. SEEDS=count (default 10000).
	cargo run --locked --profile sim -p meridian-sim -- run --seeds $(or $(SEEDS),10000) $(if $(FROM),--from $(FROM))

sim-mutants: build ## Injects one deliberate bug at a time into each simulation, and shows which checker detects it.
	cargo run --locked --profile sim -p meridian-sim -- mutants --seeds $(or $(SEEDS),3000)
	MERIDIAN_BIN="$(CARGO_TARGET_DIR)/debug/meridian" cargo run --locked -p meridian-sim-nodes -- mutants

chaos: build ## Runs every network, disk and clock fault on real processes. Resumes an unfinished run.
	MERIDIAN_BIN="$(CARGO_TARGET_DIR)/debug/meridian" cargo run --locked -p meridian-chaos-live -- run --resume --state "$(or $(STATE),$(MERIDIAN_BUILD)/chaos.jsonl)"

bench: release ## Compares Meridian with JetStream and Kafka, in under 15 minutes and 15 GB of disk. Writes benches/RESULTS.md.
	cargo run --locked --release -p meridian-benches

bench-full: release ## Runs all benchmarks, which takes about an hour. Resumes an unfinished run.
	cargo run --locked --release -p meridian-benches -- --full

package: release ## Builds a .deb, a tarball and the debug symbols in dist/.
	@infra/console.sh release
	@infra/package/package.sh "$(CARGO_TARGET_DIR)/release/meridian" dist

image: package ## Builds the packages and the OCI images of the node and the operator, without a container engine.
	cargo build --locked --release -p meridian-operator
	@infra/package/image.sh dist "$(CARGO_TARGET_DIR)/release/meridian-operator"

provider: ## Builds the Terraform provider in dist/terraform, for a filesystem_mirror. TARGETS="linux_arm64 darwin_arm64" adds platforms.
	@terraform/provider/package.sh dist/terraform

sdk: ## Builds the Python, TypeScript and Java clients and their reference docs in dist/sdk.
	services/sdk/python/test.sh package "$(CURDIR)/dist/sdk/python"
	services/sdk/typescript/test.sh package "$(CURDIR)/dist/sdk/typescript"
	services/sdk/java/test.sh package "$(CURDIR)/dist/sdk/java"

clean: ## Removes build output, except for RocksDB and downloaded tools.
	rm -rf "$(CARGO_TARGET_DIR)" bin dist services/console/web/dist
