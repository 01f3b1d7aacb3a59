#!/bin/sh -e
step=$(ctx operation name | sed 's/.*\.//')
PATH=$PATH:/usr/sbin
echo "$step $(ctx execution-id) $(ip -o -4 address | grep -o '10\.77\.0\.[0-9]*')" >> "$pool/ledger"
mkdir -p www servers
case $step in
    preconfigure)
        echo "$(curl -sf "$(ctx target instance host-ip):8080") from $(ctx source instance host-ip)" > www/index.html ;;
    start)
        [ -e www/index.html ] || echo "$FRUIT" > www/index.html
        busybox httpd -f -p 8080 -h www &
        echo $! > pid
        ctx instance runtime-properties account "$(id -un)"
        echo serving ;;
    stop)
        # After a reboot the number is that of another process.
        if grep -sqxE 'busybox|haproxy' "/proc/$(cat pid)/comm"; then kill "$(cat pid)"; fi ;;
    establish | unlink)
        server=$(ctx source instance id)
        rm -f "servers/$server"
        [ "$step" = unlink ] || echo "server $server $(ctx source instance host-ip):8080" > "servers/$server"
        { printf 'listen shop\nbind :8080\nmaxconn 20\nbalance roundrobin\n'; cat servers/* || true; } > haproxy.cfg
        haproxy -q -n 20 -D -f haproxy.cfg -p pid -st $(cat pid) ;;
    wait)
        trap 'ctx instance runtime-properties last_words "$(ctx execution-id)"; exit 1' TERM
        touch "$pool/waits-$(ctx execution-id)-$(ctx operation retry-number -j)"
        until [ -e "$pool/go-$(ctx execution-id)" ]; do sleep 0.3 || true; done
        ctx instance runtime-properties waited "$(ctx execution-id)" ;;
esac
