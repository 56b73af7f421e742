# Runs in the guest: the job's output goes to the second serial port, followed by its exit status.
export PATH=/opt/venv/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8
export NEFIA_TEST_GUEST=1 PYTHONUNBUFFERED=1 SYSTEMD_PAGER=
cd /opt/src
stty -F /dev/ttyS1 raw
{
    mount -t tmpfs tmpfs /tmp
    mount --mkdir -t cgroup -o freezer freezer /run/freezer
    # Tests that look for wireguard-go would skip without it. A fallback to this one fails.
    ln -s /bin/false /usr/local/bin/wireguard-go
    modprobe wireguard && bash job
    printf '\nguest-exit-status %s\n' $?
} < /dev/null 2>&1 | cat > /dev/ttyS1
