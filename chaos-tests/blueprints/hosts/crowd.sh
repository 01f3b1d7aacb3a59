#!/bin/sh -e
mkdir -p begun/$$ running/$$
until [ "$(ls begun | wc -l)" -ge 2 ]; do sleep 0.1; done
# Time for a third one, which must not come.
sleep 1
ctx instance runtime-properties at_once "@$(ls running | wc -l)"
rmdir running/$$
