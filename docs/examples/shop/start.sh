#!/bin/bash -e
sleep 5  # A real script would install and start the service here.
address="$(ctx node id).example:$(ctx node properties port)"
ctx instance runtime-properties address "$address"
ctx logger info "listening on $address"
