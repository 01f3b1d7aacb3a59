# The first process of a machine. It begins in the machine's folder; $0 is the password of the account `deploy`.
[ -d etc ] || { mkdir home; cp -a /etc etc; }
mount --bind etc /etc
mount --bind home /home
for folder in /run /var/log /var/spool; do mount -t tmpfs -o mode=755 none "$folder"; done
mkdir -p /run/sshd /var/spool/cron/crontabs
chmod 1733 /var/spool/cron/crontabs
if [ ! -e host_key ]; then
    ssh-keygen -q -t ed25519 -N '' -f host_key
    sed -i '/^root:/s#:/root:#:/home/root:#' /etc/passwd
    mkdir /home/root /home/deploy
    useradd --no-create-home --shell /bin/sh --password "$(openssl passwd -6 "$0")" deploy
    usermod --password '*' root
    chown deploy /home/deploy
    cp ../key.pub /etc/authorized_keys
fi
touch sshd_config
/usr/sbin/sshd -f "$PWD/sshd_config" -h "$PWD/host_key" -o AuthorizedKeysFile=/etc/authorized_keys -o StrictModes=no -o MaxStartups=200
for service in /etc/rc2.d/S*cloudify-worker*; do [ ! -e "$service" ] || "$service" start; done
while sleep 0.5; do
    if [ -e user-data ]; then
        mv user-data user-data.done
        sh user-data.done > user-data.log 2>&1 || cat user-data.log >&2
    fi
done
