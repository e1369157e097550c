#!/bin/sh
# Creates DIR/env, with the newest Python that can be had, the wheel, and the packages that the tests need.
# usage: newest-python.sh DIR
set -eu
directory=$PWD/$1

# Start over, because a newer Python may have been released.
rm -rf "$directory"
if command -v micromamba >/dev/null; then
    micromamba create --yes --quiet --prefix "$directory/python" --override-channels --channel conda-forge python
    python=$directory/python/bin/python3
else
    python=python3
    for minor in $(seq 12 30); do
        if "python3.$minor" -c '' 2>/dev/null; then
            python=python3.$minor
        fi
    done
    echo "!!! NOT TESTED: any Python newer than those on PATH. This needs micromamba." >&2
fi
"$python" --version
"$python" -m venv "$directory/env"

pip() { "$directory/env/bin/python" -m pip --quiet --disable-pip-version-check "$@"; }
pip install 'pip>=25.1'
pip wheel --no-deps --wheel-dir "$directory" .
pip install "$directory"/clusterboot-*.whl --group dev
