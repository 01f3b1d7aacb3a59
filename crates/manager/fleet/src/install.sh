
fail() { echo "$*" >&2; exit 1; }
has() { command -v "$1" >/dev/null 2>&1; }

download() {
    if has curl; then
        curl --silent --show-error --fail --globoff --noproxy '*' --connect-timeout 5 --speed-time 30 --cacert "$ca" --output "$2" "$1"
    elif wget --help 2>&1 | grep -q -e --ca-certificate; then
        wget --no-verbose --no-proxy --tries 1 --connect-timeout 5 --read-timeout 30 --ca-certificate "$ca" -O "$2" "$1"
    else
        SSL_CERT_FILE=$ca wget -q -Y off -O "$2" "$1"
    fi
}

# A host that has just booted may have no network yet.
download_from_any() {
    for pause in 0 2 5 10 20; do
        sleep "$pause"
        for manager in $managers; do
            download "$manager$1" "$2" && return
        done
    done
    return 1
}

has curl || has wget || fail "this host has neither curl nor wget: install one of them"
[ ! -e "$folder" ] || [ -d "$folder/cloudify/ssl" ] || fail "$folder is there, and is no agent's: choose another agent_config.extra.name"
ca=$folder/cloudify/ssl/cloudify_internal_cert.pem
mkdir -p "$folder/cloudify/ssl"
printf '%s' "$authorities" > "$ca"
set -f
download_from_any "/agent/program/$(uname -m)" "$agent.$$" || {
    rm -f "$agent.$$"
    fail "no manager gives the agent's program for $(uname -m): this host has to reach port $port of $hosts"
}
chmod 755 "$agent.$$"
mv -f "$agent.$$" "$agent"
CONCLAVE_AGENT_TOKEN=$token "$agent" setup --name "$name" --rest-hosts "$hosts" --rest-port "$port" --rest-ca-path "$ca" --agent-dir "$folder"
"$agent" daemons create --name "$name" --user "$user"
"$agent" daemons restart --name "$name" --user "$user"
