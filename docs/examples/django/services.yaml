services:
  - name: vip
    kind: address
    address: 192.0.2.10/24
  - name: shop
    kind: command
    before_start: [python, manage.py, migrate, --noinput]
    run: [gunicorn, --bind, "192.0.2.10:8000", --access-logfile, "-", --no-control-socket, shop.wsgi]
    directory: /srv/shop
    env_file: /etc/shop.env
    env: {PATH: "/srv/shop/venv/bin:/usr/bin:/bin"}
    user: shop
    check_tcp: "192.0.2.10:8000"
    stop_timeout: 30s            # as long as gunicorn waits for its requests
