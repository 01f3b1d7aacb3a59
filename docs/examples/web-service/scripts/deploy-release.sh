#!/bin/bash -e
release=$(ctx node properties release)
url="postgresql://app:${database_password:?}@${database_address:?}/app"
# A real script would install the release and restart the service here.
ctx logger info "release $release uses $url"
ctx instance runtime-properties running_release "$release"
