services:
  - name: redis
    kind: command
    run: [redis-server, --bind, 127.0.0.1, --dir, /var/lib/redis, --appendonly, "yes"]
    user: redis
    check_tcp: "127.0.0.1:6379"
    data: [/var/lib/redis]                 # needs nefia data accept; for a mere cache, use accept_local_data
  - name: jobs
    kind: command
    run: [/srv/shop/venv/bin/celery, --app, shop, worker]
    directory: /srv/shop
    env_file: /etc/shop.env
    user: shop
    finishes_jobs: true
    ready: [/srv/shop/venv/bin/celery, --app, shop, inspect, ping]
    start_timeout: 1m
    data: [/var/lib/shop]                  # as the shop has it
  - name: beat
    kind: command
    run: [/srv/shop/venv/bin/celery, --app, shop, beat, --schedule, /var/lib/shop/beat]
    directory: /srv/shop
    env_file: /etc/shop.env
    user: shop
    data: [/var/lib/shop]
  - name: node
    kind: command
    run: [npm, start]
    directory: /srv/node
    user: www-data
    check_tcp: "127.0.0.1:3000"
  - name: nginx
    kind: command
    run: [nginx, -g, "daemon off;"]
    stop_signal: QUIT
    accept_local_data: [/var/lib/nginx]    # buffers for large requests
