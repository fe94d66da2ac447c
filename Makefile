# Builds, runs and tests kvd. "make help" lists the targets.

GO      ?= go
BIN     := bin
VERSION ?= $(shell cat VERSION)
COMMIT  ?= $(or $(shell git rev-parse --short=12 HEAD 2>/dev/null),unknown)
DIST    ?= dist
REPOSITORY ?= $(DIST)/repository
IMAGE   ?= localhost/kvd
ARCHES  ?= amd64 arm64
ARCH    ?= $(shell $(GO) env GOARCH)
LDFLAGS := -s -w -X main.version=$(VERSION) -X main.commit=$(COMMIT)
# Binaries are built with profile-guided optimization, as a plain "go build ./cmd/kvd"
# is. kvctl uses kvd's profile because it shares kvd's packages. Tests use no profile,
# which would compile every package a second time.
PGO     := cmd/kvd/default.pgo
# -trimpath lets all clones share Go's build cache.
export GOFLAGS := $(filter-out -pgo=% -trimpath,$(shell $(GO) env GOFLAGS)) -pgo=off -trimpath
# LDFLAGS sets the version and commit, so Go does not need to call git, which rejects
# a checkout that belongs to another user. The tag grpcnotrace leaves out gRPC's debug
# pages, which kvd does not serve. Their templates would make the linker keep every
# exported method, which adds 5 MB to the binary and to its resident pages.
BUILD   := $(GO) build -buildvcs=false -tags grpcnotrace -pgo=$(PGO) $(BUILDFLAGS) -ldflags '$(LDFLAGS)'

# The data directory and URLs of the member that "make run" starts.
RUN_DIR := run
CLIENT  := http://127.0.0.1:2379
PEER    := http://127.0.0.1:2380
# The socket's path is relative, because its length is limited to about 100 bytes.
RUN_SOCKET = $(shell path='$(RUN_DIR)/kvd.sock'; [ $$(printf %s "$$path" | wc -c) -lt 100 ] && echo "$$path" || echo none)
RUN_UI     = KVCTL_ENDPOINTS=unix://$(RUN_SOCKET) $(BIN)/kvctl ui

# Debian's etcdctl 3.4. "make compat" skips the tests that need it if it is unavailable.
ETCDCTL34 := test/.cache/bin/etcdctl-3.4

# The reference etcd binaries, at the paths where test/oracle caches them. ORACLE_ENV
# names those that exist, which enables the unit tests that compare kvd with etcd.
ETCD_VERSION := $(shell awk '$$1 == "go.etcd.io/etcd/server/v3" && $$2 ~ /^v/ { print substr($$2, 2) }' test/go.mod)
ORACLE := $(foreach p,etcd etcdctl etcdutl,test/.cache/bin/$(p)-$(ETCD_VERSION))
ORACLE_ENV = $(foreach b,$(shell ls $(abspath $(ORACLE)) 2>/dev/null),KVD_TEST_$(shell echo $(notdir $(b:-$(ETCD_VERSION)=)) | tr a-z A-Z)=$(b))

# CI replaces this command with one that also fails on an unexpected skip.
GOTEST  ?= $(GO) test
# Tests that start processes mostly wait for elections, leases and startup, so more of
# them run in parallel than there are CPUs. "make lint" vets the test code.
TEST     = $(GOTEST) -p 4 -parallel 8 -vet=off
# These variables make the tests use the binaries from "make build".
BUILT   := KVD_TEST_KVD=$(abspath $(BIN))/kvd KVD_TEST_KVCTL=$(abspath $(BIN))/kvctl

.DEFAULT_GOAL := build

COMMON_TARGETS := build run cluster test lint generate stress check

# describe_targets PATTERN prints the help of the targets that match a regular expression.
describe_targets = grep -hE "^($(1)):.*\#\# " $(MAKEFILE_LIST) | awk -F':.*\#\# ' '{printf "  %-21s %s\n", $$1, $$2}'

.PHONY: help
help: ## list the targets
	@echo 'For everyday work:'
	@for target in $(COMMON_TARGETS); do $(call describe_targets,$$target); done
	@printf '\nFor single test suites, packages and releases:\n'
	@$(call describe_targets,[a-z0-9-]+) | grep -v $(COMMON_TARGETS:%=-e '^  % ')

.PHONY: build
build: ## build kvd and kvctl into bin/
	@test -e $(BIN)/kvd || echo 'The first build compiles all dependencies, which takes a minute or two.'
	CGO_ENABLED=0 GOARCH=$(ARCH) $(BUILD) -o $(BIN)/ ./cmd/...

.PHONY: install
install: ## install the built binaries, systemd units and man pages; PREFIX (/usr/local), DESTDIR, SERVICE=no
	@test -x $(BIN)/kvd -a -x $(BIN)/kvctl || { echo 'nothing is built: run "make" first' >&2; exit 2; }
	@packaging/install $(BIN)

# An empty --config-file would select /etc/kvd/kvd.toml, which belongs to the installed service.
.PHONY: run
run: build ## run one member on loopback, with its data in run/
	@printf '\nStarting one member at $(CLIENT). In another terminal:\n\n'
	@printf '  $(BIN)/kvctl put greeting hello\n  $(BIN)/kvctl get greeting\n  $(BIN)/kvctl watch --prefix g\n  curl $(CLIENT)/health\n'
	@printf '  $(RUN_UI)   # prints a new link to the web UI\n\n'
	@printf 'Its data is in $(RUN_DIR)/data and its backup is in $(RUN_DIR)/backup. Press Ctrl-C to stop it.\n\n'
	@mkdir -p $(RUN_DIR)/backup
	@(while [ $(RUN_SOCKET) != none ] && sleep 0.5 && kill -0 $$$$; do link=$$($(RUN_UI)) && printf '\n%s\n\n' "$$link" && break; done 2>/dev/null &) ; \
	exec $(BIN)/kvd --config-file=/dev/null --local-socket=$(RUN_SOCKET) --name=local --data-dir=$(RUN_DIR)/data --backup=file://$(abspath $(RUN_DIR))/backup \
		--listen-client-urls=$(CLIENT) --advertise-client-urls=$(CLIENT) \
		--listen-peer-urls=$(PEER) --initial-advertise-peer-urls=$(PEER)

.PHONY: cluster
cluster: build ## run three members on loopback, with their data in run/; FIRST (2379) is the first port
	@BIN=$(BIN) DIR=$(RUN_DIR) tools/cluster 3

.PHONY: test
test: ## run the quick unit tests and a short comparison with etcd; FULL=1 runs all of both, and NIGHTLY=1 adds all seeds and variants
ifneq ($(FULL)$(NIGHTLY),)
test: oracle unit compat
else
test: GOTEST = $(GO) run -tags ci kvd/internal/testkit/gotest/run -allow-skips
test: build oracle
	@printf '\n== 1 of 2: comparing the responses of kvd and etcd\n'
	@cd test && $(BUILT) KVD_COMPAT_OPS=2000 $(TEST) -count=1 -run '^TestEveryAnswerMatchesEtcd$$' ./compat
	@printf '\n== 2 of 2: running the quick unit tests\n'
	@$(UNIT) -short $(LONGEST) $(filter-out $(LONGEST),$(UNIT_PACKAGES))
	@printf '\nThe comparison with etcd and the quick unit tests have passed. Not run:\n'
	@printf '  make test FULL=1   the slow unit tests and all compatibility tests\n'
	@printf '  .ci/run quick      also the linters, the simulators and an upgrade on booted hosts; needs root\n'
	@printf '  make check         also faults, packages and booted hosts; needs root\n'
endif

# The longest packages mostly wait, and each holds one of the -p slots meanwhile. The tests
# of cmd/kvd start whole clusters, so they belong to test-e2e.
UNIT = $(ORACLE_ENV) $(TEST) -p 7 -tags invariants
UNIT_PACKAGES = $(filter-out kvd/cmd/kvd,$(shell $(GO) list ./...))

# The longest package runs all its clusters in one process. Beside the slow tests of six other
# packages, that process can get too little CPU time even for their heartbeats.
#
# After "make race", CI names the list of the tests that it has skipped in SLOW_TESTS, and only those run.
# So do the tests of package listen, which has other code under the race detector.
slow_packages = $(filter $(file <$(SLOW_TESTS)),$(1))
slow_tests = $(if $(call slow_packages,$(1)),$(UNIT) -run "^($$(cut -d' ' -f2 $(SLOW_TESTS) | paste -sd'|'))$$" $(call slow_packages,$(1)))
.PHONY: unit
unit: ## run the unit tests with assertions enabled
ifdef SLOW_TESTS
	$(call slow_tests,$(LONGEST))
	$(call slow_tests,$(filter-out $(LONGEST),$(UNIT_PACKAGES)))
	$(UNIT) ./internal/transport/listen
else
	$(UNIT) $(if $(NIGHTLY),-timeout 30m) $(LONGEST)
	$(UNIT) $(if $(NIGHTLY),-timeout 30m) $(filter-out $(LONGEST),$(UNIT_PACKAGES))
endif

.PHONY: oracle
oracle: $(ORACLE) ## build the reference etcd, etcdctl and etcdutl that the tests compare kvd with

test/.cache/bin/etcd-$(ETCD_VERSION):    PACKAGE := server
test/.cache/bin/etcdctl-$(ETCD_VERSION): PACKAGE := etcdctl
test/.cache/bin/etcdutl-$(ETCD_VERSION): PACKAGE := etcdutl
$(ORACLE):
	@mkdir -p $(@D)
	cd test && $(GO) build -buildvcs=false -ldflags '-s -w' -o .cache/bin/$(@F).make go.etcd.io/etcd/$(PACKAGE)/v3
	@mv $@.make $@

older_etcd = test/.cache/bin/etcd-$(shell awk '$$1 == "go.etcd.io/etcd/server/v3" && $$2 ~ /^v/ { print substr($$2, 2) }' tools/$(1)/go.mod)
ETCD35 := $(call older_etcd,etcd35)
ETCD36 := $(call older_etcd,etcd36)

.PHONY: etcd35-latest etcd36
etcd35-latest: $(ETCD35)
etcd36: $(ETCD36)

$(ETCD35): MODULE := etcd35
$(ETCD36): MODULE := etcd36
$(ETCD35) $(ETCD36):
	@mkdir -p $(@D)
	cd tools/$(MODULE) && $(GO) build -buildvcs=false -ldflags '-s -w' -o $(abspath $@).make go.etcd.io/etcd/server/v3
	@mv $@.make $@

GIT = git -c safe.directory=$(CURDIR)
require_commit = $(GIT) cat-file -e '$(1)^{commit}' 2>/dev/null || { \
	echo 'commit $(1) of an earlier release is missing; run "git fetch --unshallow", or use a full clone' >&2; exit 1; }

# The latest commit that users may have, called the previous release. RELEASE.md says when to advance it.
PREVIOUS := f12fc376
# The file is named after the commit, because PREVIOUS may be given as a branch.
PREVIOUS_KVD := test/.cache/bin/kvd-$(or $(shell $(GIT) rev-parse -q --verify --short=12 '$(PREVIOUS)^{commit}' 2>/dev/null),unknown)

# The links are outside test/.cache/bin, which clones with another PREVIOUS may share.
.PHONY: previous-release
previous-release: $(PREVIOUS_KVD)
	ln -sf bin/$(<F) test/.cache/kvd-previous
	ln -sf bin/$(<F:kvd-%=kvctl-%) test/.cache/kvctl-previous

# The binaries are built like the current ones, so that they compare fairly and share the compiled dependencies.
$(PREVIOUS_KVD): test/.cache/bin/kvd-%:
	@$(call require_commit,$(PREVIOUS))
	rm -rf $@.make && mkdir -p $@.make
	$(GIT) archive $(PREVIOUS) | tar -x -C $@.make
	CGO_ENABLED=0 GOTOOLCHAIN=$$($(GO) env GOVERSION) $(GO) build -C $@.make -buildvcs=false -tags grpcnotrace -pgo=$(abspath $(PGO)) $(BUILDFLAGS) \
		-ldflags "-s -w -X main.version=$$(cat $@.make/VERSION) -X main.commit=$(PREVIOUS)" -o bin/ ./cmd/kvd ./cmd/kvctl
	mv $@.make/bin/kvctl $(@D)/kvctl-$* && mv $@.make/bin/kvd $@ && rm -rf $@.make

# A kvd with low thresholds, which takes the code paths for large data even on a small
# database. It is built outside $(BIN) so that it is never installed.
LOW := test/.cache/kvd-low

.PHONY: kvd-low
kvd-low:
	$(GO) build -buildvcs=false -tags lowthresholds -ldflags '-s -w' -o $(LOW) ./cmd/kvd

.PHONY: compat
compat: build kvd-low oracle etcdctl34 etcd34 etcd35 promtool $(if $(NIGHTLY),previous-release) ## compare kvd with etcd, and exchange data files between them
	cd test && $(BUILT) KVD_TEST_KVD_LOW=$(abspath $(LOW)) KVD_TEST_SKIP_DEBIAN=$$(test -x .cache/bin/etcdctl-3.4 || echo 1) \
		$(TEST) -parallel 12 -count=1 -timeout 30m ./compat

# ./robust takes the longest, so it starts first. The excluded packages have their own targets.
.PHONY: test-e2e
test-e2e: build oracle etcdctl34 etcd34 etcd35 previous-release ## run the tests of cmd/kvd, and the fault-injection, mixed-cluster, documentation and client tests; some need root
	status=0; $(TEST) -tags invariants -timeout 30m ./cmd/kvd || status=1; \
	cd test && $(BUILT) $(TEST) -count=1 -timeout $(if $(NIGHTLY),1h,30m) ./robust \
		$$($(GO) list ./... | grep -Ev '/(compat|system|neighbours|image)$$') && exit $$status

APPLICATIONS := test/.cache/applications
.PHONY: test-applications
test-applications: build ## run Patroni, CoreDNS and a Node.js client through a renewal and a CA rotation; needs micromamba and npm
	command -v patroni && /usr/bin/python3 -c 'import idna'
	test -d $(APPLICATIONS)/coredns || micromamba create -y -p $(abspath $(APPLICATIONS))/coredns -c conda-forge coredns=1.8.4
	test -d $(APPLICATIONS)/node || npm install --ignore-scripts --prefix $(APPLICATIONS)/node etcd3@1.1.2
	cd test && $(BUILT) KVD_TEST_APPLICATIONS=$(abspath $(APPLICATIONS)) $(GOTEST) -count=1 -timeout 20m -v -run '^TestApplications' ./patroni

.PHONY: neighbours
neighbours: build oracle ## test isolation from noisy neighbors; needs root; FULL=1 compares the latency with etcd, on an idle machine
	cd test && $(BUILT) $(GOTEST) -vet=off -count=1 -timeout 30m -v ./neighbours $(if $(FULL),-full)

# Tests opt in to the next two targets; see test/oracle/marks.go.
.PHONY: compat-proxy
compat-proxy: build oracle etcdctl34 ## repeat the API tests with a proxy in front of each kvd member
	tests=$$(tools/marked-tests oracle.AlsoViaProxy test/compat) && \
	cd test && $(BUILT) KVD_TEST_PROXY=1 KVD_COMPAT_OPS=3000 KVD_TEST_SKIP_DEBIAN=$$(test -x .cache/bin/etcdctl-3.4 || echo 1) \
		$(TEST) -count=1 -timeout 10m ./compat -run "$$tests"

.PHONY: compat-proxy-kept
compat-proxy-kept: build oracle etcdctl34 ## repeat the API tests with caching proxies and with leasing proxies
	tests=$$(tools/marked-tests oracle.AlsoViaProxy test/compat) && \
	cd test && $(BUILT) KVD_TEST_PROXY=1 KVD_TEST_PROXY_ARGS=--proxy-cache-bytes=16MiB KVD_COMPAT_OPS=3000 KVD_TEST_SKIP_DEBIAN=1 \
		$(TEST) -count=1 -timeout 10m ./compat -run "$$tests"
	tests=$$(tools/marked-tests oracle.AlsoViaLeasingProxy test/compat) && \
	cd test && $(BUILT) KVD_TEST_PROXY=1 KVD_TEST_PROXY_ARGS=--proxy-leasing-prefix=leased-below/ KVD_TEST_SKIP_DEBIAN=1 \
		$(TEST) -count=1 -timeout 10m ./compat -run "$$tests"

# The next four targets extract a binary from a Debian package without installing
# the package.
.PHONY: etcdctl34
etcdctl34:
	@test -x $(ETCDCTL34) || test/etcdctl34 $(ETCDCTL34) 2>/dev/null || \
		echo 'etcdctl 3.4 is not available; skipping the tests that use it'

.PHONY: etcd34
etcd34:
	@test -x test/.cache/bin/etcd-3.4 || test/etcd34 test/.cache/bin/etcd-3.4 2>/dev/null || \
		echo 'etcd 3.4 is not available; skipping the tests that open its data'

.PHONY: etcd35
etcd35:
	@test -x test/.cache/bin/etcd-3.5 || test/etcd35 test/.cache/bin/etcd-3.5 2>/dev/null || \
		echo 'etcd 3.5 is not available; skipping the tests that use it'

.PHONY: promtool
promtool:
	@test -x test/.cache/bin/promtool || test/promtool test/.cache/bin/promtool 2>/dev/null || \
		echo 'promtool is not available; skipping the check of the alerting rules'

# This package takes the longest, so it starts first.
LONGEST := kvd/internal/daemon

# -short skips the tests that call testkit.Slow. By default, every process would sleep for a second at its exit.
.PHONY: race
race: ## run the unit tests under the race detector, except those marked slow
	GORACE=atexit_sleep_ms=0 $(GOTEST) -race -tags invariants -p 4 -vet=off -gcflags=kvd/...=-dwarf=false -short -timeout 30m \
		$(LONGEST) $(filter-out $(LONGEST),$(shell $(GO) list ./...))

# The reports go to files, because many tests kill kvd or expect it to fail. The race detector needs cgo, with which
# kvd does not set its timer slack.
.PHONY: race-robust
race-robust: build oracle etcdctl34 etcd34 etcd35 previous-release ## run the fault-injection tests against a kvd with the race detector and assertions; needs root
	$(GO) build -buildvcs=false -race -tags invariants -gcflags=kvd/...=-dwarf=false -o test/.cache/race/kvd ./cmd/kvd
	reports=$$(mktemp -d) && chmod 1777 $$reports && cd test || exit 1; status=0; \
	GORACE="log_path=$$reports/race atexit_sleep_ms=0" $(BUILT) KVD_TEST_KVD=$(abspath test/.cache/race/kvd) KVD_MATRIX_PARALLEL=1 \
		$(TEST) -parallel 4 -count=1 -timeout 1h -skip '^TestTimerSlackOfAMember$$' ./robust || status=1; \
	rmdir $$reports 2>/dev/null || { cat $$reports/*; status=1; }; exit $$status

.PHONY: stress
stress: ## run the tests of PKG (for example ./internal/storage/wal) 100 times under the race detector
	$(GOTEST) -race -count=100 -failfast $(PKG)

.PHONY: rejoin-time
rejoin-time: build oracle ## measure how long a wiped member with 100 MB of data takes to vote again
	cd test && $(BUILT) KVD_TEST_REJOIN_MB=100 $(GOTEST) -vet=off -count=1 -v -run '^TestTimeToRejoin$$' ./compat

.PHONY: restore-time
restore-time: build ## measure how long deleted keys take to return from a backup of 1 GiB
	cd test && $(BUILT) KVD_RESTORE_MIB=1024 $(GOTEST) -vet=off -count=1 -timeout 30m -v -run '^TestTimeToRestoreKeys$$' ./robust

.PHONY: fault-matrix
fault-matrix: build oracle previous-release ## compare kvd with etcd and the PREVIOUS kvd under disk, network and CPU faults; CELLS=regexp; needs root and an idle machine
	cd test && $(BUILT) KVD_MATRIX='$(or $(CELLS),.)' \
		$(GOTEST) -vet=off -count=1 -timeout 1h -v -run '^TestFaultMatrix$$' ./robust; \
		status=$$?; cat .cache/robust/fault-matrix.md; exit $$status

GRPCIO := 1.83.1
GRPCIO_ENV := $(abspath test/.cache/grpcio-$(GRPCIO))
.PHONY: client-matrix
client-matrix: build oracle previous-release ## compare how gRPC libraries fare while members of kvd, etcd and the PREVIOUS kvd restart; needs root, micromamba, grpc-java and an idle machine
	test -x $(GRPCIO_ENV)/bin/python || micromamba create -y -p $(GRPCIO_ENV) -c conda-forge python=3.11 grpcio=$(GRPCIO) mypy=2.3.0 ruff=0.16.9
	$(GRPCIO_ENV)/bin/ruff check --no-cache test/clients
	$(GRPCIO_ENV)/bin/mypy --strict --ignore-missing-imports --cache-dir=/dev/null test/clients/testdata
	cd test && $(BUILT) KVD_TEST_GRPC_PYTHON=$(GRPCIO_ENV)/bin/python \
		$(GOTEST) -vet=off -count=1 -timeout 20m -v -run '^TestNoClientDoesWorse' ./clients

# SEED alone runs one seed and prints its timeline.
.PHONY: sim
sim: ## simulate whole clusters: the stored plans or one PLAN; or SEEDS random plans from SEED, or FOR a time; ETCD=compare or mixed
	$(GO) run -tags simulation ./internal/sim/simulate -binary $(BIN)/sim/cluster -seed $(or $(SEED),0) $(if $(VERBOSE),-verbose) \
		-plan '$(or $(PLAN),$(if $(SEED)$(SEEDS)$(FOR)$(GOALS)$(ETCD),,internal/sim/plans))' -etcd '$(ETCD)' \
		$(if $(FOR),-for $(FOR),-seeds $(or $(SEEDS),1)) $(if $(GOALS),-require-goals) $(if $(KEEP_GOING),-keep-going)

.PHONY: sim-test
sim-test: ## test the cluster simulator itself
	$(GOTEST) -count=1 -timeout 1h -tags simulation ./internal/sim/search

# A simulation controls all randomness in its process, so two processes share the seeds.
.PHONY: sim-step
sim-step: ## run SEEDS (200) clusters in the step simulator, starting at SEED (0)
	@seeds=$(or $(SEEDS),200); from=$(or $(SEED),0); half=$$(( (seeds + 1) / 2 )); \
	$(GO) test -c -ldflags '-s -w' -o $(BIN)/sim-step.test ./internal/sim/step || exit 1; status=0; cd internal/sim/step; \
	../../../$(BIN)/sim-step.test -test.run RandomRunsKeepInvariants -test.v -sim.seeds $$half -sim.seed $$from & first=$$!; \
	[ $$seeds -eq $$half ] || ../../../$(BIN)/sim-step.test -test.run RandomRunsKeepInvariants -test.v -sim.seeds $$((seeds - half)) -sim.seed $$((from + half)) || status=1; \
	wait $$first || status=1; exit $$status

.PHONY: mutants
mutants: ## plant MUTANTS (100) random bugs from SEED (0) and report what catches them; see internal/sim/mutation
	$(GO) run -tags simulation ./internal/sim/mutate -seed $(or $(SEED),0) -mutants $(or $(MUTANTS),100) -budget $(or $(BUDGET),5m) \
		$(if $(ONLY),-only $(ONLY)) $(if $(NO_UNIT),-unit=false) $(if $(SURVIVORS),-survivors) $(if $(ALSO),-also $(ALSO)) \
		$(if $(JOBS),-jobs $(JOBS)) $(if $(WORK),-work '$(WORK)')

.PHONY: fuzz
fuzz: ## run each fuzz target on FUZZTIME (5000x) inputs, or FUZZFILES (300x) if it opens files; SEED (1)
	@COUNT=$(or $(FUZZTIME),5000x) COUNT_FILES=$(or $(FUZZFILES),300x) tools/fuzz

.PHONY: explore
explore: build oracle etcdctl34 etcd34 etcd35 previous-release ## run the randomized tests with new seeds for FOR (10m, or "once" for one round), or until one fails
	@$(BUILT) $(ORACLE_ENV) tools/explore $(or $(FOR),10m)

.PHONY: churn
churn: build $(if $(UPGRADE),previous-release) ## run EVENTS (200) random failures against a self-healing cluster; UPGRADE=1 begins with the PREVIOUS kvd; needs root
	cd test && $(BUILT) KVD_CHURN_EVENTS=$(or $(EVENTS),200) KVD_CHURN_UPGRADE=$(UPGRADE) \
		$(GOTEST) -vet=off -count=1 -timeout 24h -v -run '^TestChurn' ./robust

.PHONY: soak
soak: ## inject random faults into five members, then into a single member, for SOAK (10m) each; needs root
	cd test && KVD_TEST_EXPLORE=1 KVD_ROBUST_SOAK=$(or $(SOAK),10m) $(GOTEST) -count=1 -timeout 24h -v -run '^TestSoak' ./robust

# The linter and the generators compile the tests. They use the build tag of "make unit"
# so that all three share the compiled packages.
.PHONY: lint
lint: ## run golangci-lint on both Go modules
	$(GO) tool -modfile=tools/go.mod golangci-lint run --build-tags ci,invariants,packaging,simulation ./...
	cd test && $(GO) tool -modfile=../tools/go.mod golangci-lint run ./...

.PHONY: lint-js
lint-js: ## run ESLint and tsc --checkJs on new JavaScript files; needs Node.js and npm
	tools/lint/javascript

.PHONY: lint-shell
lint-shell: ## run shellcheck on new scripts
	tools/lint/shell

.PHONY: lint-workflows
lint-workflows: ## run actionlint on the GitHub workflows
	$(GO) tool -modfile=tools/actionlint/go.mod actionlint $(wildcard .github/workflows/*.yaml .github/workflows/*.yml)

.PHONY: vulncheck
vulncheck: export GOTOOLCHAIN ?= auto
vulncheck: ## check kvd and kvctl for known vulnerabilities with govulncheck; needs Internet access
	$(GO) tool -modfile=tools/govulncheck/go.mod govulncheck ./cmd/...

.PHONY: generate
generate: ## regenerate the sample configuration and the reference pages
	GOFLAGS="$$GOFLAGS -tags=invariants" $(GO) generate ./...

package image: export VERSION := $(VERSION)
# Packages and benchmarks are built with the toolchain that go.mod names.
package image package-again bench: export GOTOOLCHAIN ?= auto
package image: export SOURCE_DATE_EPOCH ?= $(or $(shell git log -1 --format=%ct 2>/dev/null),0)

# The binaries and generated files from which the packages and the image are made.
.PHONY: release-files
release-files: HOST := $(shell $(GO) env GOHOSTARCH)
release-files:
	@set -e; for arch in $(sort $(ARCHES) $(HOST)); do \
		(set -x; CGO_ENABLED=0 GOARCH=$$arch $(BUILD) -buildmode=pie -o $(DIST)/$$arch/ ./cmd/...); \
	done
	packaging/assemble $(DIST)/$(HOST) $(DIST)/made

.PHONY: package
package: release-files ## build the deb and rpm packages kvd and kvctl for ARCHES (amd64 arm64) into DIST (dist); VERSION overrides the version
	@rm -f $(DIST)/kvd[_-]*.deb $(DIST)/kvd[_-]*.rpm $(DIST)/kvctl_*.deb $(DIST)/kvctl-*.rpm
	@set -e; for arch in $(ARCHES); do for kind in deb rpm; do for config in nfpm nfpm-kvctl; do \
		ARCH=$$arch DIST=$(DIST) $(GO) tool -modfile=tools/nfpm/go.mod nfpm package --config $(DIST)/made/$$config.yaml --packager $$kind --target $(DIST)/; \
	done; done; done

.PHONY: image
image: release-files ## build the container image for ARCHES (amd64 arm64) into DIST (dist), named IMAGE (localhost/kvd)
	@rm -f $(DIST)/kvd-image-*.tar
	$(GO) run -buildvcs=false -tags packaging ./packaging/image -dist $(DIST) -repository $(IMAGE) \
		-version $(VERSION) -etcd-version $(ETCD_VERSION) -commit $(COMMIT) -epoch $(SOURCE_DATE_EPOCH) $(ARCHES)

DOCKER ?= docker
.PHONY: compose-setup
compose-setup: ## build the image, load it into DOCKER (docker), and create the secrets and the backup volume for packaging/containers/compose.yaml
	$(MAKE) image ARCHES=$(ARCH)
	$(DOCKER) load -i $(DIST)/kvd-image-$(VERSION)-$(ARCH).tar
	$(DOCKER) tag $(IMAGE):$(VERSION) localhost/kvd:example
	$(DOCKER) volume inspect containers_backup >/dev/null 2>&1 || $(DOCKER) volume create containers_backup
	packaging/containers/create-secrets

.PHONY: package-again
package-again: export VERSION := $(VERSION)
package-again: export COMMIT := $(COMMIT)
package-again: export SOURCE_DATE_EPOCH ?= $(or $(shell git log -1 --format=%ct 2>/dev/null),0)
package-again: export ARCHES := $(ARCHES)
package-again: export IMAGE := $(IMAGE)
package-again: ## rebuild the packages and the image in another directory and check that they are identical
	packaging/again $(DIST)

.PHONY: repository
repository: ## add the built packages to the apt and dnf repository in REPOSITORY (dist/repository), signed with KEY
	@packaging/repository $(DIST) $(REPOSITORY)

# The packages of the previous release, from which upgrades, and downgrades back, are tested. They are
# built with the current compiler and profile, so shared dependencies are compiled only once.
PREVIOUS_PACKAGES := $(PREVIOUS_KVD:test/.cache/bin/kvd-%=test/.cache/system/packages-%)
$(PREVIOUS_PACKAGES): test/.cache/system/packages-%:
	@$(call require_commit,$(PREVIOUS))
	rm -rf $@.make && mkdir -p $@.make
	$(GIT) archive $(PREVIOUS) | tar -x -C $@.make
	GOTOOLCHAIN=$$($(GO) env GOVERSION) $(MAKE) -C $@.make package VERSION=$$(cat $@.make/VERSION) COMMIT=$* \
		SOURCE_DATE_EPOCH=0 ARCHES=$(ARCH) DIST=dist PGO=$(abspath $(PGO))
	mkdir $@.make/packages && mv $@.make/dist/kvd* $@.make/packages/
	mv -T $@.make/packages $@ && rm -rf $@.make

# With PACKAGED=1, the targets that test the packages or the image use the files that are already in DIST.
.PHONY: test-system test-takeover
test-system: SYSTEM_TESTS := -skip '^TestTakeover'
test-system: ## test the packages in booted Debian containers; needs root, debootstrap and systemd-nspawn
test-takeover: SYSTEM_TESTS := -v -run '^TestTakeover'
test-takeover: etcd35-latest etcd36 ## move etcd clusters to kvd and back in such containers; NIGHTLY=1 compares the pauses with etcd, on an idle machine
test-system test-takeover: system-packages
	cd test && KVD_TEST_PACKAGES=$(abspath $(DIST)) $(GOTEST) -parallel 16 -count=1 -timeout 40m ./system -hosts $(SYSTEM_TESTS)

.PHONY: system-packages
system-packages: $(PREVIOUS_PACKAGES)
	mkdir -p $(DIST) && rm -rf $(DIST)/previous $(DIST)/system
	cp -r $(PREVIOUS_PACKAGES) $(DIST)/previous
ifdef PACKAGED
	mkdir $(DIST)/system && cp $(DIST)/kv*_$(ARCH).deb $(DIST)/kv*.$(if $(filter amd64,$(ARCH)),x86_64,aarch64).rpm $(DIST)/system/
else
	$(MAKE) package ARCHES=$(ARCH) DIST=$(DIST)/system
endif

.PHONY: test-previous
test-previous: build oracle system-packages ## run the examples in the manual of the release at commit PREVIOUS against this build; needs what test-system needs
	@$(call require_commit,$(PREVIOUS))
	GOTEST='$(GOTEST)' $(BUILT) KVD_TEST_PACKAGES=$(abspath $(DIST)) test/previous/run $(PREVIOUS)

.PHONY: test-slips
test-slips: ## run the disaster recovery guide in such containers, with every command typed too early, twice and on the wrong hosts
	KVD_TEST_SLIPS=1 NIGHTLY=1 $(MAKE) test-system SYSTEM_TESTS="-run '^TestEveryRecovery'"

.PHONY: test-selinux
test-selinux: ## run the rpm's units in an emulated machine that enforces SELinux; needs amd64, qemu-system-x86 and what test-system needs
	KVD_TEST_SELINUX=1 $(MAKE) test-system SYSTEM_TESTS="-v -run 'UnderEnforcingSELinux'"

.PHONY: system-needs
system-needs: system-tree $(PREVIOUS_PACKAGES) ## prepare and cache the Debian image and the previous release's packages for "make test-system"; needs root

.PHONY: system-tree
system-tree:
	cd test && KVD_TEST_PACKAGES=$(abspath $(DIST)) $(GOTEST) -count=1 -timeout 1h -run '^TestRootFileSystemsAreBuilt$$' ./system -hosts

.PHONY: test-packages
test-packages: $(if $(PACKAGED),,package) ## test the contents and maintainer scripts of the packages; needs root
	cd test && KVD_TEST_PACKAGES=$(abspath $(DIST)) $(GOTEST) -parallel 4 -count=1 -timeout 30m ./system

.PHONY: test-image
test-image: $(if $(PACKAGED),,image) ## run the container image as kubeadm and etcd-operator do; needs root, runc and skopeo
	cd test && KVD_TEST_IMAGE=$(abspath $(DIST))/kvd-image-$(VERSION).tar $(TEST) -count=1 -timeout 30m ./image

KUBERNETES := 1.34.3
KUBERNETES_ENV := $(abspath test/.cache/kubernetes-$(KUBERNETES))
.PHONY: test-engines
test-engines: SYSTEM_TESTS := -run '^TestEngine'
test-engines: system-packages ## run the examples in packaging/containers under Docker and Kubernetes, and the image under Podman; needs micromamba and what test-system needs
	$(if $(PACKAGED),,$(MAKE) image ARCHES=$(ARCH))
	test -x $(KUBERNETES_ENV)/bin/kubelet || micromamba create -y -p $(KUBERNETES_ENV) -c conda-forge \
		kubernetes-server=$(KUBERNETES) kubernetes-client=$(KUBERNETES) coredns=1.8.4
	cd test && KVD_TEST_PACKAGES=$(abspath $(DIST)) KVD_TEST_KUBERNETES=$(KUBERNETES_ENV) \
		$(GOTEST) -count=1 -timeout 40m -v ./system -hosts $(SYSTEM_TESTS)

.PHONY: bench
# Each server is built as its project releases it.
bench: export BUILDFLAGS := -buildmode=pie
bench: $(if $(BASE),bench-base) $(if $(PEERS),bench-peers) $(if $(APISERVER),test/.cache/peers/kube-apiserver test/.cache/peers/kubecache)
bench: BREADTH := $(filter breadth,$(firstword $(BENCHFLAGS)))
bench: ## benchmark kvd against etcd; BENCHFLAGS=breadth times every RPC and command, BASE=COMMIT adds an earlier kvd, PEERS=1 ZooKeeper and NATS, APISERVER=1 kube-apiserver; see test/bench
	$(MAKE) build
	cd test && CGO_ENABLED=0 $(GO) build -o .cache/bin/etcd-for-bench go.etcd.io/etcd/server/v3
	cd test && for tool in $(if $(BREADTH),etcdctl etcdutl); do \
		CGO_ENABLED=0 $(GO) build -o .cache/bin/$$tool-for-bench go.etcd.io/etcd/$$tool/v3 || exit 1; \
	done
	cd test && $(GO) run ./bench/$(BREADTH) -etcd .cache/bin/etcd-for-bench $(if $(BASE),-base .cache/base/bin/kvd) -kvd ../$(BIN)/kvd \
		$(if $(PEERS),-zookeeper .cache/peers/zookeeper -nats .cache/peers/nats) \
		$(if $(APISERVER),-kube-apiserver .cache/peers/kube-apiserver -kubecache .cache/peers/kubecache) \
		$(if $(BREADTH),-etcdctl .cache/bin/etcdctl-for-bench -etcdutl .cache/bin/etcdutl-for-bench) \
		-kvctl ../$(BIN)/kvctl -out .cache/$(or $(BREADTH),results).json $(if $(BREADTH),$(wordlist 2,$(words $(BENCHFLAGS)),$(BENCHFLAGS)),$(BENCHFLAGS))

.PHONY: bench-peers
bench-peers: test/.cache/peers/zookeeper test/.cache/peers/nats

test/.cache/peers/%: test/%
	GO=$(GO) $< $@

# k8s.io/apiserver needs a newer Go than kvd does. No other target builds this module.
test/.cache/peers/kubecache: $(wildcard tools/kubecache/*)
	CGO_ENABLED=0 GOTOOLCHAIN=go1.27.3 $(GO) build -C tools/kubecache -buildvcs=false -ldflags '-s -w' -o $(abspath $@) .

.PHONY: bench-base
bench-base:
	rm -rf test/.cache/base && mkdir -p test/.cache/base
	git archive $(BASE) | tar -x -C test/.cache/base
	$(MAKE) -C test/.cache/base build BIN=bin COMMIT=$(shell git rev-parse --short=12 $(BASE))

.PHONY: profile
profile: build ## record a new CPU profile for profile-guided optimization
	cd test && $(GO) run ./bench -kvd ../$(BIN)/kvd -rounds 1 -duration 8s -out .cache/profile.json \
		-only put,get,sget,update,range,stream,watch,lease,tlsput,gateway,keepalive,put3,get3,proxyput,proxyget,proxywatch \
		-profile .cache/profiles -pgo ../$(PGO)

.PHONY: check
check: ## run CI without its nightly stages; needs root and changes the host (see ".ci/run --help")
	bash .ci/run

.PHONY: nightly
nightly: ## run the nightly stages of CI, which take hours; needs root and changes the host
	bash .ci/run setup-build setup-test nightly

.PHONY: clean
clean: ## remove build output, except the package repository, which holds older releases
	rm -rf $(BIN)
	[ ! -d $(DIST) ] || find $(DIST) -mindepth 1 -maxdepth 1 ! -name $(notdir $(REPOSITORY)) -exec rm -rf {} +
