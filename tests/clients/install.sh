#!/usr/bin/env bash
# Installs the client of one language with its package manager, and builds the programs that use it:
#   install.sh DIRECTORY java|python|node
# The versions are pinned in the language's directory.
set -euo pipefail
mkdir -p "$1"
directory=$(realpath "$1")
cd "$(dirname "$0")"

case $2 in
java)
    mvn --quiet --file java/pom.xml -DbuildDirectory="$directory/java" package dependency:copy-dependencies
    ;;
python)
    [ -x "$directory/python/bin/python" ] || python3 -m venv "$directory/python"
    "$directory/python/bin/pip" install --quiet --disable-pip-version-check -r python/requirements.txt
    ;;
node)
    mkdir -p "$directory/node"
    cp node/package.json node/*.js "$directory/node/"
    npm install --prefix "$directory/node" --silent --no-audit --no-fund
    ;;
*)
    echo "unknown language: $2" >&2
    exit 2
    ;;
esac
