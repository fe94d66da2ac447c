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

# The reference etcd binaries, at the paths where test/oracle caches them. ORACLE_ENV
# names those that exist, which enables the unit tests that compare kvd with etcd.
ETCD_VERSION := $(shell awk '$$1 == "go.etcd.io/etcd/server/v3" && $$2 ~ /^v/ { print substr($$2, 2) }' test/go.mod)
ORACLE := $(foreach p,etcd etcdctl etcdutl,test/.cache/bin/$(p)-$(ETCD_VERSION))
ORACLE_ENV = $(foreach b,$(shell ls $(abspath $(ORACLE)) 2>/dev/null),KVD_TEST_$(shell echo $(notdir $(b:-$(ETCD_VERSION)=)) | tr a-z A-Z)=$(b))

.DEFAULT_GOAL := build

.PHONY: help
help:
	@awk -F':.*## ' '/^##@ / { printf "\n%s:\n", substr($$0, 5) } /^[a-z-]+:.*## / { printf "  %-14s %s\n", $$1, $$2 }' Makefile

##@ Building and running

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

.PHONY: generate
generate: ## regenerate the sample configuration and the reference pages
	GOFLAGS="$$GOFLAGS -tags=invariants" $(GO) generate ./...

.PHONY: clean
clean: ## remove build output, except the package repository, which holds older releases
	rm -rf $(BIN)
	[ ! -d $(DIST) ] || find $(DIST) -mindepth 1 -maxdepth 1 ! -name $(notdir $(REPOSITORY)) -exec rm -rf {} +

##@ Testing

# This is "go test" with a summary of the failures and skips. In CI, an unexpected skip is a failure too.
GOTEST ?= $(GO) run -tags ci kvd/internal/testkit/gotest/run -allow-skips
# Tests that start processes mostly wait for elections, leases and startup, so more of them run in parallel than there are CPUs.
TEST = $(GOTEST) -p 7 -parallel 8 -vet=off
UNIT = $(ORACLE_ENV) $(TEST) -tags invariants -timeout 30m
# These variables make the tests use the binaries from "make build".
BUILT := KVD_TEST_KVD=$(abspath $(BIN))/kvd KVD_TEST_KVCTL=$(abspath $(BIN))/kvctl

# The tests of cmd/kvd start whole clusters, so they belong to the suite e2e.
UNIT_PACKAGES = $(filter-out kvd/cmd/kvd,$(shell $(GO) list ./...))
# This package takes the longest, so it starts first. It runs all its clusters in one process, which can get
# too little CPU time even for their heartbeats beside the slow tests of six other packages.
LONGEST := kvd/internal/daemon
OTHERS   = $(filter-out $(LONGEST),$(UNIT_PACKAGES))

# FULL=1 adds the unit tests that are marked slow. If the race detector has run the others and listed these in the file
# SLOW_TESTS, only they run. So do the tests of package listen, which has other code under the race detector.
slow_packages = $(filter $(file <$(SLOW_TESTS)),$(1))
slow_tests = $(if $(call slow_packages,$(1)),$(UNIT) -run "^($$(cut -d' ' -f2 $(SLOW_TESTS) | paste -sd'|'))$$" $(call slow_packages,$(1)))

.PHONY: test
test: build oracle ## run the quick unit tests and a short comparison with etcd
	@printf '\n== 1 of 2: comparing the responses of kvd and etcd\n'
	@cd test && $(BUILT) KVD_COMPAT_OPS=2000 $(TEST) -count=1 -run '^TestEveryAnswerMatchesEtcd$$' ./compat
	@printf '\n== 2 of 2: running the unit tests\n'
ifndef FULL
	@$(UNIT) -short $(LONGEST) $(OTHERS)
	@printf '\nThe quick tests have passed. Before you submit a change, run "make check".\n'
else ifeq ($(if $(LONG),,$(wildcard $(SLOW_TESTS))),)
	@$(UNIT) $(LONGEST)
	@$(UNIT) $(OTHERS)
else
	@$(call slow_tests,$(LONGEST))
	@$(call slow_tests,$(OTHERS))
	@$(UNIT) ./internal/transport/listen
endif

# "make -k" continues after a step has failed.
CI_OPTIONS := $(if $(findstring k,$(firstword -$(MAKEFLAGS))),--keep-going)

.PHONY: check
check: ## run the suites static, unit, compat and sim, or SUITE; needs no privileges
	@.ci/run --unprivileged $(CI_OPTIONS) $(or $(SUITE),static unit compat sim)

.PHONY: ci
ci: ## run all suites in .ci/suites, or SUITE, in a container or else as root; LONG=1 adds the long steps and variants
	@.ci/container $(CI_OPTIONS) $(SUITE)

.PHONY: explore
explore: ## try new seeds, fuzzing and mutants in the same way, and store each failure in test/failures
	@.ci/container $(CI_OPTIONS) $(or $(SUITE),explore)

##@ Tools for developers

.PHONY: stress
stress: ## run the tests of PKG (for example ./internal/storage/wal) 100 times under the race detector
	$(GO) test -race -count=100 -failfast $(PKG)

# SEED alone runs one seed and prints its timeline.
.PHONY: sim
sim: ## simulate whole clusters: the stored plans or one PLAN; or SEEDS random plans from SEED, or FOR a time; ETCD=compare or mixed
	$(GO) run -tags simulation ./internal/sim/simulate -binary $(BIN)/sim/cluster -seed $(or $(SEED),0) $(if $(VERBOSE),-verbose) \
		-plan '$(or $(PLAN),$(if $(SEED)$(SEEDS)$(FOR)$(GOALS)$(ETCD),,internal/sim/plans))' -etcd '$(ETCD)' \
		$(if $(FOR),-for $(FOR),-seeds $(or $(SEEDS),1)) $(if $(GOALS),-require-goals) $(if $(KEEP_GOING),-keep-going) \
		$(if $(FAILURES),-failures '$(FAILURES)')

# A simulation controls all randomness in its process, so two processes share the seeds.
.PHONY: sim-step
sim-step: ## run SEEDS (200) clusters in the step simulator, starting at SEED (0)
	@seeds=$(or $(SEEDS),200); from=$(or $(SEED),0); half=$$(( (seeds + 1) / 2 )); \
	$(GO) test -c -ldflags '-s -w' -o $(BIN)/sim-step.test ./internal/sim/step || exit 1; status=0; cd internal/sim/step; \
	../../../$(BIN)/sim-step.test -test.run RandomRunsKeepInvariants -sim.seeds $$half -sim.seed $$from & first=$$!; \
	[ $$seeds -eq $$half ] || ../../../$(BIN)/sim-step.test -test.run RandomRunsKeepInvariants -sim.seeds $$((seeds - half)) -sim.seed $$((from + half)) || status=1; \
	wait $$first || status=1; exit $$status

.PHONY: mutants
mutants: ## plant MUTANTS (100) random bugs from SEED (0) and report what catches them; see internal/sim/mutation
	$(GO) run -tags simulation ./internal/sim/mutate -seed $(or $(SEED),0) -mutants $(or $(MUTANTS),100) -budget $(or $(BUDGET),5m) \
		$(if $(ONLY),-only $(ONLY)) $(if $(NO_UNIT),-unit=false) $(if $(SURVIVORS),-survivors) $(if $(ALSO),-also $(ALSO)) \
		$(if $(JOBS),-jobs $(JOBS)) $(if $(WORK),-work '$(WORK)')

.PHONY: bench
# Each server is built as its project releases it.
bench: export BUILDFLAGS := -buildmode=pie
bench: $(if $(BASE),bench-base) $(if $(PEERS),bench-peers) $(if $(APISERVER),test/.cache/peers/kube-apiserver test/.cache/peers/kubecache)
bench: BREADTH := $(filter breadth,$(firstword $(BENCHFLAGS)))
bench: ## benchmark kvd against etcd; BENCHFLAGS=breadth times every RPC and command, BASE=COMMIT adds an earlier kvd, PEERS=1 ZooKeeper and NATS, APISERVER=1 kube-apiserver; see test/bench
	$(MAKE) build
	CGO_ENABLED=0 $(GO) build -C tools/etcd37 -o ../../test/.cache/bin/etcd-for-bench go.etcd.io/etcd/server/v3
	for tool in $(if $(BREADTH),etcdctl etcdutl); do \
		CGO_ENABLED=0 $(GO) build -C tools/etcd37 -o ../../test/.cache/bin/$$tool-for-bench go.etcd.io/etcd/$$tool/v3 || exit 1; \
	done
	cd test && $(GO) run ./bench/$(BREADTH) -etcd .cache/bin/etcd-for-bench $(if $(BASE),-base .cache/base/bin/kvd) -kvd ../$(BIN)/kvd \
		$(if $(PEERS),-zookeeper .cache/peers/zookeeper -nats .cache/peers/nats) \
		$(if $(APISERVER),-kube-apiserver .cache/peers/kube-apiserver -kubecache .cache/peers/kubecache) \
		$(if $(BREADTH),-etcdctl .cache/bin/etcdctl-for-bench -etcdutl .cache/bin/etcdutl-for-bench) \
		-kvctl ../$(BIN)/kvctl -out .cache/$(or $(BREADTH),results).json $(if $(BREADTH),$(wordlist 2,$(words $(BENCHFLAGS)),$(BENCHFLAGS)),$(BENCHFLAGS))

.PHONY: profile
profile: build ## record a new CPU profile for profile-guided optimization
	cd test && $(GO) run ./bench -kvd ../$(BIN)/kvd -rounds 1 -duration 8s -out .cache/profile.json \
		-only put,get,sget,update,range,stream,watch,lease,tlsput,gateway,keepalive,put3,get3,proxyput,proxyget,proxywatch \
		-profile .cache/profiles -pgo ../$(PGO)

##@ Packages and releases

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

.PHONY: repository
repository: ## add the built packages to the apt and dnf repository in REPOSITORY (dist/repository), signed with KEY
	@packaging/repository $(DIST) $(REPOSITORY)

.PHONY: vulncheck
vulncheck: export GOTOOLCHAIN ?= auto
vulncheck: ## check kvd and kvctl for known vulnerabilities with govulncheck; needs Internet access
	$(GO) tool -modfile=tools/govulncheck/go.mod govulncheck ./cmd/...

# The remaining targets prepare what the steps in .ci/suites and the benchmark need.

.PHONY: oracle
oracle: $(ORACLE)

test/.cache/bin/etcd-$(ETCD_VERSION):    PACKAGE := server
test/.cache/bin/etcdctl-$(ETCD_VERSION): PACKAGE := etcdctl
test/.cache/bin/etcdutl-$(ETCD_VERSION): PACKAGE := etcdutl
# Each etcd has a module of its own, so that it is built with the libraries of its release, and not with kvd's newer ones.
$(ORACLE):
	@mkdir -p $(@D)
	$(GO) build -C tools/etcd37 -buildvcs=false -ldflags '-s -w' -o $(abspath $@).make go.etcd.io/etcd/$(PACKAGE)/v3
	@mv $@.make $@

older_etcd = test/.cache/bin/etcd-$(shell awk '$$1 == "go.etcd.io/etcd/server/v3" && $$2 ~ /^v/ { print substr($$2, 2) }' tools/$(1)/go.mod)
ETCD35 := $(call older_etcd,etcd35)
ETCD36 := $(call older_etcd,etcd36)

# The scripts in test extract a program from a Debian package, without installing the package.
.PHONY: other-etcds
other-etcds: $(ETCD35) $(ETCD36)
	@for program in etcdctl-3.4 etcd-3.4 etcd-3.5 promtool; do \
		test -x test/.cache/bin/$$program || test/$$(echo $$program | tr -d .-) test/.cache/bin/$$program || \
			echo "$$program is not available, so the tests that need it will be skipped"; \
	done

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

# The packages that booted hosts install.
.PHONY: host-packages
host-packages: $(PREVIOUS_PACKAGES)
	rm -rf $(DIST)/previous $(DIST)/system
	cp -r $(PREVIOUS_PACKAGES) $(DIST)/previous
	mkdir $(DIST)/system && cp $(DIST)/kv*_$(ARCH).deb $(DIST)/kv*.$(if $(filter amd64,$(ARCH)),x86_64,aarch64).rpm $(DIST)/system/

.PHONY: previous-manual
previous-manual:
	@$(call require_commit,$(PREVIOUS))
	$(BUILT) KVD_TEST_PACKAGES=$(abspath $(DIST)) test/previous/run $(PREVIOUS)

.PHONY: package-again
package-again: export VERSION := $(VERSION)
package-again: export COMMIT := $(COMMIT)
package-again: export SOURCE_DATE_EPOCH ?= $(or $(shell git log -1 --format=%ct 2>/dev/null),0)
package-again: export ARCHES := $(ARCHES)
package-again: export IMAGE := $(IMAGE)
package-again:
	packaging/again $(DIST)

# conda DIRECTORY,PACKAGES installs packages from conda-forge into test/.cache, unless the same ones are already there.
conda = grep -qsxF '$(2)' test/.cache/$(1)/.packages || { rm -rf test/.cache/$(1) && \
	micromamba create -y -p $(abspath test/.cache/$(1)) -c conda-forge $(2) && echo '$(2)' >test/.cache/$(1)/.packages; }

.PHONY: applications
applications:
	$(call conda,applications/coredns,coredns=1.8.4)
	test -d test/.cache/applications/node || npm install --ignore-scripts --prefix test/.cache/applications/node etcd3@1.1.2

.PHONY: grpcio
grpcio:
	$(call conda,grpcio,python=3.11 grpcio=1.83.1 mypy=2.3.0 ruff=0.16.9)

.PHONY: kubernetes
kubernetes:
	$(call conda,kubernetes,kubernetes-server=1.34.3 kubernetes-client=1.34.3 coredns=1.8.4)

.PHONY: bench-peers
bench-peers: test/.cache/peers/zookeeper test/.cache/peers/nats

test/.cache/peers/%: test/%
	GO=$(GO) $< $@

test/.cache/peers/kubecache: $(wildcard tools/kubecache/*)
	CGO_ENABLED=0 $(GO) build -C tools/kubecache -buildvcs=false -ldflags '-s -w' -o $(abspath $@) .

.PHONY: bench-base
bench-base:
	rm -rf test/.cache/base && mkdir -p test/.cache/base
	git archive $(BASE) | tar -x -C test/.cache/base
	$(MAKE) -C test/.cache/base build BIN=bin COMMIT=$(shell git rev-parse --short=12 $(BASE))
