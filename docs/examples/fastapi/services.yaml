services:
  - name: vip
    kind: address
    address: 192.0.2.10/24
  - name: web
    kind: systemd
    unit: nginx.service
    files: [/etc/nginx/sites-available/default]
    accept_local_data: [/var/lib/nginx]    # only buffers, which a failover may lose
    check_tcp: "127.0.0.1:80"
  - name: postgresql
    kind: systemd
    unit: postgresql@15-main               # as pg_lsclusters has it
    files: [/etc/postgresql]
    data: [/var/lib/postgresql]            # on one server
  - name: shop
    kind: command
    run: [/opt/python/bin/python3, -m, uvicorn, "shop:app"]
    migrate: [/opt/python/bin/python3, -m, alembic, upgrade, head]
    validate: [/opt/python/bin/python3, -c, "import shop, receipts"]
    directory: /srv/shop
    files: [/srv/shop]
    user: shop
    env: {PYTHONPATH: /srv/shop/vendor, DATABASE_URL: "postgresql:///shop"}
    queues: [receipts]                     # it may add tasks to this queue
    requires: [postgresql]
    check_http: "http://127.0.0.1:8000/health"
    start_timeout: 30s
  - name: receipts
    kind: command
    run: [/opt/python/bin/python3, receipts.py]
    directory: /srv/shop
    user: shop
    env: {PYTHONPATH: /srv/shop/vendor, DATABASE_URL: "postgresql:///shop"}
    queues: [receipts]
    requires: [postgresql, shop]           # it waits for the shop's migration too
    finishes_jobs: true                    # a deployment lets its running tasks finish
  - name: report
    kind: command
    run: [psql, --no-align, --tuples-only, --command, "SELECT count(*) || ' orders' FROM orders"]
    user: shop
    requires: [postgresql, shop]
    schedule: "30 4 * * *"                 # each night at 4:30
    zone: Europe/Berlin
