services:
  - name: litestream
    kind: command
    before_start: [/usr/local/bin/before-litestream]
    run: [/usr/local/bin/litestream, replicate]
    user: shop
    files: [/etc/litestream.yml, /usr/local/bin/before-litestream, /usr/local/bin/with-litestream]
    shared_data: [/var/nas/replica]
    accept_local_data: [/var/lib/shop-sqlite]
    check: [/usr/local/bin/with-litestream, "true"]
    check_timeout: 10s
    start_timeout: 2m            # for a full copy of the database to the replica
    stop_timeout: 40s
  - name: shop
    kind: command
    before_start: [/usr/local/bin/with-litestream, /srv/shop/venv/bin/python, manage.py, migrate, --noinput]
    run: [/usr/local/bin/with-litestream, /srv/shop/venv/bin/gunicorn, --bind, "0.0.0.0:8000", shop.wsgi]
    directory: /srv/shop
    user: shop
    shared_data: [/var/nas/replica]
    accept_local_data: [/var/lib/shop-sqlite]
    check_tcp: "127.0.0.1:8000"
    stop_timeout: 30s
