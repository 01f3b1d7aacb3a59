#!/bin/sh -e
eval "${command:?}"
