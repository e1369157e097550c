# Publishes a release on PyPI. To make one: set the version in clusterboot/__init__.py, write its heading in
# CHANGELOG.md, and push a tag such as v1.0.0. PyPI trusts this workflow (docs.pypi.org/trusted-publishers), so
# there is no password. Then move the tag that users of the action name: git tag -f v1 && git push -f origin v1
name: release
on:
  push:
    tags: ["v*.*.*"]

jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.x"
          check-latest: true
      - uses: actions/setup-node@v4
        with:
          node-version: "20"
      - name: The tag is the version
        run: grep -qx "__version__ = \"${GITHUB_REF_NAME#v}\"" clusterboot/__init__.py
      - run: make clients
      - run: make readme
      - run: make package
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist

  publish:
    needs: build
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
