# Runs 'make test' on Linux and macOS. Most test servers can be fetched only on Debian. Here, the tests use the
# embedded Valkey, and those that need another server are skipped. .ci/run has the full set.
name: test
on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
      - name: Add the loopback addresses that Linux has
        if: runner.os == 'macOS'
        run: for host in $(seq 2 20); do sudo ifconfig lo0 alias "127.0.0.$host" up; done
      - run: make test
