# Runs 'make test' on Linux and macOS, with the oldest and the newest Python. Most test servers can be fetched
# only on Debian. Here, the tests use the embedded Valkey, and those that need another server are skipped.
# ci.yml runs the full set.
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
        python: ["3.11", "3.x"]
    runs-on: ${{ matrix.os }}
    # The macOS jobs have never run, so they do not fail the workflow yet. See CONTRIBUTING.md.
    continue-on-error: ${{ matrix.os == 'macos-latest' }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
          check-latest: true
      - name: Add the loopback addresses that Linux has
        if: runner.os == 'macOS'
        run: for host in $(seq 2 20); do sudo ifconfig lo0 alias "127.0.0.$host" up; done
      - run: make test
      - run: make readme
