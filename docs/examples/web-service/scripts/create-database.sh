#!/bin/bash -e
# A real script would create the database here, unless it already exists.
ctx instance runtime-properties address "db.$(ctx deployment id).internal:5432"
