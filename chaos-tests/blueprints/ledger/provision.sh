#!/bin/bash
# Creates or deletes the resources of one kind in a mock cloud. Like Terraform, the script knows their IDs only from a
# state file in the working directory, and it saves the current resource before it obeys SIGTERM.
#
# The ledger is the cloud's entire state. Each change is one appended line, so a killed script cannot corrupt it.
set -eu
: "${action:?}" "${kind:?}" "${ledger:?}"

record() { echo "$action $kind $*" >> "$ledger"; }

# Prints the ID of a new resource. A repeated request with the same idempotency token returns the same ID.
cloud_create() {
    local token=$1 id
    id=$(sed -n "s/^create $kind created \(.*\) $token\$/\1/p" "$ledger")
    if [ -z "$id" ]; then
        id=$kind-$RANDOM-$RANDOM
        record created "$id" "$token"
    fi
    echo "$id"
}

cloud_destroy() {
    if grep -q " destroyed $1\$" "$ledger"; then record not-found "$1"; else record destroyed "$1"; fi
}

# The operations of a deployment share one state file.
save() { { flock 9; echo "$*" >&9; } 9>> state; }

create_resource() (
    trap '' TERM
    id=$(cloud_create "$1")
    sleep 1
    save "added $id"
    record saved "$id"
)

delete_resource() (
    trap '' TERM
    if grep -qx "removed $1" state; then return; fi
    cloud_destroy "$1"
    sleep 0.5
    save "removed $1"
)

is_stopping=false
trap 'is_stopping=true' TERM
record started "$$"
items=
if [ "$action" = create ]; then
    items=$(seq "${count:?}")
elif [ -e state ]; then
    items=$(sed -n "s/^added \($kind-.*\)/\1/p" state)
fi
for item in $items; do
    if $is_stopping; then exit 1; fi
    if [ "$action" = create ]; then create_resource "$item"; else delete_resource "$item"; fi
done
