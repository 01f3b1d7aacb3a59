#!/bin/bash -e
server=$(ctx source instance id)
rm -f "backends/$server.cfg"
ctx logger info "removed $server from the load balancer"
