# Every job calls stages of .ci/run, so a failure can be reproduced locally with
# the same command. ".ci/run --list" describes the stages.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  lint:
    # This image includes npm and the pinned version of shellcheck.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with:
          go-version-file: go.mod
          cache-dependency-path: "**/go.sum"
      - run: .ci/run --keep-going generate lint lint-scripts

  test:
    name: ${{ matrix.stages }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        stages:
          - race test proxy
          - sim
          - e2e
          - system-images package package-scripts image previous system takeover
          - neighbours
    # The tests use Debian 12's packages. They also create network namespaces,
    # mounts, cgroups and nested containers, which requires a privileged container.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init
    env:
      GOCACHE: /var/cache/go-build
      GOTOOLCHAIN: auto
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build packages from earlier commits.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/cache@v4
        with:
          path: |
            /go/pkg/mod
            /var/cache/go-build
            /var/cache/kvd-ci
          key: test-${{ matrix.stages }}-${{ hashFiles('**/go.sum', 'go.mod', 'Makefile') }}
          restore-keys: test-${{ matrix.stages }}-
      - run: .ci/prepare-container
      - run: .ci/run setup-build setup-test
      - run: .ci/run --keep-going ${{ matrix.stages }}
