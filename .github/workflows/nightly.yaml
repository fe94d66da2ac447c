# Runs the tests that CI leaves out. Each stage of ".ci/run nightly" gets its own
# job, because some of them need an idle machine.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "stages=$(.ci/run --list | grep -o '^nightly-[^ ]*' | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  test:
    name: ${{ matrix.stage }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    # See ci.yaml for why the container is privileged.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init
    env:
      GOCACHE: /var/cache/go-build
      GOTOOLCHAIN: auto
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build the previous release from its commit.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: matrix.stage == 'nightly-applications' || matrix.stage == 'nightly-clients'
        uses: mamba-org/setup-micromamba@v2
      # A cache for each nightly stage would displace those of ci.yaml.
      - uses: actions/cache/restore@v4
        with:
          path: |
            /go/pkg/mod
            /var/cache/go-build
            /var/cache/kvd-ci
          key: test-e2e-${{ hashFiles('**/go.sum', 'go.mod', 'Makefile') }}
          restore-keys: test-e2e-
      - run: .ci/prepare-container
      - run: .ci/run setup-build setup-test
      - run: .ci/run ${{ matrix.stage }}
