#!/bin/sh
# build.sh CLONE copies the code to dist/, and adds its libraries and the nefia in CLONE.
set -eu
umask 022
rm -rf dist
cp -r src dist
/opt/python/bin/python3 -m pip install --quiet --no-compile --target dist/vendor -r requirements.txt "$1"
