services:
  - name: vip
    kind: address
    address: 192.0.2.10/24
    can_run_http: "http://127.0.0.1:8008/primary"
    can_run_is_role: true
    check_interval: 500ms
  - name: shop
    kind: command
    run: [/srv/shop/venv/bin/gunicorn, --bind, "0.0.0.0:8000", shop.wsgi]
    directory: /srv/shop
    user: shop
    env: {DATABASE_URL: "postgresql:///shop?target_session_attrs=read-write"}
    check_tcp: "127.0.0.1:8000"
