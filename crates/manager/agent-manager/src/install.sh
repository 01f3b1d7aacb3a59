
fail() { echo "$*" >&2; exit 1; }
has() { command -v "$1" >/dev/null 2>&1; }

# BusyBox's wget would call it too, but takes the port for a part of the address that the certificate has to name.
by_openssl() {
    server=${1%%/*}
    host=$(echo "${server%:*}" | tr -d '][')
    case $host in *:*) check=ip ;; *[!0-9.]*) check=hostname ;; *) check=ip ;; esac
    printf 'GET /%s HTTP/1.0\r\n\r\n' "${1#*/}" |
        timeout 300 openssl s_client -quiet -verify_quiet -verify_return_error -CAfile "$ca" "-verify_$check" "$host" -connect "$server" | {
        read -r _ status _ && [ "$status" = 200 ] || return 1
        while read -r line && [ ${#line} -gt 1 ]; do :; done
        cat
    }
}

download() {
    if has curl; then
        curl --silent --show-error --fail --globoff --noproxy '*' --connect-timeout 5 --speed-time 30 --cacert "$ca" --output "$2" "$1"
    elif wget --help 2>&1 | grep -q -e --ca-certificate; then
        wget --no-verbose --no-proxy --tries 1 --connect-timeout 5 --read-timeout 30 --ca-certificate "$ca" -O "$2" "$1"
    elif has openssl; then
        by_openssl "${1#https://}" > "$2"
    else
        said=$(SSL_CERT_FILE=$ca wget -q -Y off -O "$2" "$1" 2>&1) || { echo "$said" >&2; return 1; }
        case $said in *"not implemented"*) rm -f "$2"; fail "this wget checks no certificates: install curl or openssl" ;; esac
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
# Without a token, the script only checks the download.
[ -n "$token" ] || { rm -f "$agent.$$"; exit 0; }
chmod 755 "$agent.$$"
mv -f "$agent.$$" "$agent"
CONCLAVE_AGENT_TOKEN=$token "$agent" setup --name "$name" --rest-hosts "$hosts" --rest-port "$port" --rest-ca-path "$ca" --agent-dir "$folder"
"$agent" daemons create --name "$name" --user "$user"
"$agent" daemons restart --name "$name" --user "$user"
