# Each job runs one suite of .ci/suites with "make ci", so the same command reproduces a failure.
# The scheduled run adds the long steps and new seeds.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: ${{ matrix.suite }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        suite: [static, unit, compat, sim, e2e, packages, hosts, load, explore]
        exclude:
          - suite: ${{ github.event_name != 'schedule' && 'explore' || '' }}
    env:
      LONG: ${{ github.event_name == 'schedule' && '1' || '' }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build the previous release from its commit.
          fetch-depth: 0
      - if: env.LONG
        uses: mamba-org/setup-micromamba@v2
      - run: make -k ci SUITE=${{ matrix.suite }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failures-${{ matrix.suite }}
          path: test/failures
