# Publishes a release on PyPI, once all tests have passed on its commit. CONTRIBUTING.md has the steps.
# PyPI trusts this workflow (docs.pypi.org/trusted-publishers), so there is no password.
# If you start it by hand, it is a rehearsal: it tests and builds, but does not publish.
name: release
on:
  push:
    tags: ["v*.*.*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    with:
      release: true

  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.x"
          check-latest: true
      - name: The tag is the version
        if: github.ref_type == 'tag'
        run: grep -qx "__version__ = \"${GITHUB_REF_NAME#v}\"" clusterboot/__init__.py
      - run: make package
      - run: make pypi
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist

  publish:
    if: github.event_name == 'push'
    needs: [ci, build]
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
