#!/bin/bash -e
server=$(ctx source instance id)
mkdir -p backends
echo "server $server $server.internal:8080 check" > "backends/$server.cfg"
ctx logger info "added $server to the load balancer"
