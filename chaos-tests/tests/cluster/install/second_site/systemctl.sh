#!/bin/sh
# A stand-in for systemd, which knows only the manager's unit.
enabled=/etc/conclave/enabled
is_active() { [ -e /run/conclave.pid ] && [ -e "/proc/$(cat /run/conclave.pid)" ]; }

case "$*" in
    "show --value --property LoadState conclave.service") echo loaded ;;
    "show --value --property UnitFileState conclave.service") if [ -e $enabled ]; then echo enabled; fi ;;
    "show --value --property ActiveState conclave.service") if is_active; then echo active; fi ;;
    show*) ;;
    "enable --now conclave"*)
        touch $enabled
        is_active && exit
        setsid conclave manager >> /home/manager.log 2>&1 < /dev/null &
        echo $! > /run/conclave.pid
        ;;
    "disable --now conclave"*)
        rm -f $enabled
        is_active && kill "$(cat /run/conclave.pid)"
        while is_active; do sleep 0.2; done
        ;;
    *) exit 1 ;;
esac
