#!/bin/sh
until [ -e "${pool:?}/gate" ]; do sleep 0.5; done
exit 1
