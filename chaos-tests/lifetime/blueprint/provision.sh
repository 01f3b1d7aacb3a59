#!/bin/bash
# Manages the resources of one node instance in the mock cloud. Like Terraform, the script knows their IDs only from a
# state file in the working directory, and it saves the current resource before it obeys SIGTERM.
set -eu
: "${action:?}" "${owner:?}" "${instance:?}" "${password:?}" "${count:?}"

fail() { echo "$*" >&2; exit 1; }

# Sends a request to the cloud, and sets $response.
cloud() { { echo "$owner $instance $*" >&8; read -r response <&8; } 8<> /dev/tcp/10.77.0.1/8000; }

# The operations of a deployment share one state file. The manual rules that out for `spread_operations`, so each
# instance also has its own.
save() { { flock 9; echo "$*" >&9; echo "$*" >> "$instance.state"; } 9>> state; }

# A repeated request with the same idempotency token returns the same ID.
create_resource() (
    trap '' TERM
    cloud create "$1"
    read -r id address <<< "$response"
    sleep 1
    head -c 200K /dev/urandom > "$id.new"
    checksum=$(cksum < "$id.new")
    mv "$id.new" "$id.${checksum% *}"
    save "added $id ${checksum% *}"
    cloud saved "$id"
    if [ -n "$address" ]; then ctx instance runtime-properties ip "$address"; fi
)

verify_resource() (
    expected=$(sed -n "s/^added $1 //p" "$state" | tail -n 1)
    [ -n "$expected" ] || fail "the state file has lost $1"
    [ "$(cksum < "$1.$expected")" = "$expected 204800" ] || fail "the file of $1 is lost or damaged"
)

delete_resource() (
    trap '' TERM
    if grep -qx "removed $1" "$state"; then return; fi
    verify_resource "$1"
    cloud destroy "$1"
    sleep 0.3
    save "removed $1"
)

[ "$password" = "of-$owner" ] || fail "the secret has the wrong value"
is_stopping=false
trap 'is_stopping=true' TERM
cloud begin "$action"
state=state
[ "$response" != spread ] || state=$instance.state
items=
case $action in
    create) items=$(seq "$count") ;;
    delete) if [ -e "$state" ]; then items=$(sed -n "s/^added \($instance-[0-9]*\) .*/\1/p" "$state"); fi ;;
    verify) cloud list all; items=$response ;;
    tick) cloud tick "${label:?}" ;;
esac
for item in $items; do
    if $is_stopping; then exit 1; fi
    case $action in
        create) create_resource "$item" ;;
        delete) delete_resource "$item" ;;
        verify) verify_resource "$item" ;;
    esac
done
