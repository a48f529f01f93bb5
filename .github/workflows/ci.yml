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
        # At night, each stage outside CI has its own runner, disk and time limit.
        target: >-
          ${{ fromJSON(github.event_name == 'schedule'
          && '["test-slow", "test-demo", "test-machines-quick", "sequences", "restores", "chaos", "chaos-storage", "simulate-random", "fuzz",
          "test-chaos", "test-backups", "test-storage", "test-examples", "test-soaks", "test-install", "test-targets",
          "test-future", "test-benchmarks", "test-machines", "simulate"]'
          || '["lint", "test", "test-containers", "test-smoke"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    container:
      image: debian:12
      # Test nodes need namespaces and cgroups, and a file system that can hold overlays.
      options: --privileged --init --cgroupns=host
      volumes: [/tmp, /var]
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git libatomic1 make procps
      - run: sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests build earlier releases
          persist-credentials: false
      - run: git config --system --add safe.directory '*'
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - if: github.event_name == 'schedule'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # Debian 12's GCC does not know C23.
      - run: make ${{ matrix.target }} CC="$PWD/.venv/bin/python -m ziglang cc"
