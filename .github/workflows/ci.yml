name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  make:
    strategy:
      fail-fast: false
      matrix:
        target: ${{ fromJSON(github.event_name == 'schedule' && '["nightly"]' || '["lint", "test", "test-slow", "test-demo", "test-machines-quick"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    container:
      image: debian:12
      # Test nodes need namespaces and cgroups, and a file system that can hold overlays.
      options: --privileged --init --cgroupns=host
      volumes: [/tmp, /var]
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make procps
      - run: sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build earlier releases
          persist-credentials: false
      - run: git config --system --add safe.directory '*'
      - run: make ${{ matrix.target }}
