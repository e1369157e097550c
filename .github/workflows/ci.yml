# Runs .ci/run: one turn for each change, and everything for a release (release.yml).
# The network tests need root and network namespaces, and the test servers come from Debian's packages. So the
# jobs run in a privileged Debian container. These workflows pass actionlint, but have not yet run on GitHub.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      release:
        description: Run all turns, and test more server versions.
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(inputs.release && '["CLUSTERBOOT_TEST_TURN=all .ci/run", "make more-versions"]' || '[".ci/run"]') }}
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      # For actionlint and the newest Python.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update --quiet=2
          apt-get install --yes --quiet=2 --no-install-recommends redis-tools
      - run: ${{ matrix.command }}
